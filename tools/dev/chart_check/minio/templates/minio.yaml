{{- $name := print .Release.Name "-minio" }}
{{- $labels := dict "app.kubernetes.io/name" "minio" "app.kubernetes.io/instance" .Release.Name | toJson }}
apiVersion: v1
kind: Secret
metadata: {name: {{ $name }}, labels: {{ $labels }}}
stringData: {rootUser: old-admin, rootPassword: {{ randAlphaNum 20 | quote }}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  selector: {{ $labels }}
  ports:
    - {name: minio-api, port: 9000, targetPort: minio-api}
    - {name: minio-console, port: 9001}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, labels: {{ $labels }}}
spec:
  selector: {matchLabels: {{ $labels }}}
  template:
    metadata: {labels: {{ $labels }}}
    spec:
      enableServiceLinks: false
      securityContext:
        {runAsUser: 1001, fsGroup: 1001, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: minio
          image: {{ quote .Values.image }}
          # The check copies the real MinIO into the pod, so that it needs no second image.
          command: [tini, -g, --, bash, -c]
          args: ["until [ -e /work/minio ]; do sleep 0.2; done; exec /work/minio server /export"]
          env:
            - {name: HOME, value: /work}
            - {name: MINIO_UPDATE, value: "off"}
            - name: MINIO_ROOT_USER
              valueFrom: {secretKeyRef: {name: {{ $name }}, key: rootUser}}
            - name: MINIO_ROOT_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $name }}, key: rootPassword}}
          ports: [{name: minio-api, containerPort: 9000}]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /export}, {name: work, mountPath: /work}]
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: {{ $name }}}}
        - {name: work, emptyDir: {}}
