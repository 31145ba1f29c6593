{{- include "zs3.check" . }}
{{- $name := include "zs3.name" . }}
{{- $isCluster := gt (int .Values.replicas) 1 }}
{{- $storage := .Values.persistence }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "zs3.labels" . }}
  annotations: # for the checks of the next upgrade
    zs3/chart: {{ print .Release.Name "/" .Chart.Name | quote }}
    zs3/storage: {{ include "zs3.storage" . | quote }}
    {{- if $isCluster }}
    zs3/cluster-secret: {{ include "zs3.secretName" . | quote }}
    {{- end }}
spec:
  serviceName: {{ $name }}{{ if $isCluster }}-nodes{{ end }}
  replicas: {{ int .Values.replicas }}
  podManagementPolicy: Parallel # A node isn't ready until a majority runs.
  selector: {matchLabels: {{ include "zs3.labels" . }}}
  template:
    metadata:
      labels: {{ include "zs3.labels" . }}
      annotations:
        # A new password or secret key restarts the pods, so that the old value stops working.
        checksum/secrets: {{ include (print .Template.BasePath "/secrets.yaml") . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "zs3.pod" . | nindent 6 }}
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else if $isCluster }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {{ include "zs3.labels" . }}}
      {{- end }}
      terminationGracePeriodSeconds: 35
      containers:
        - name: zs3
          {{- include "zs3.container" . | nindent 10 }}
            {{- include "zs3.variables" . | trim | nindent 12 }}
          {{- if $isCluster }}
          {{- $domain := printf "%s-nodes.%s.svc:9000" $name .Release.Namespace }}
          args:
            - --distributed
            - --data-dir=/data
            - --advertise=$(POD).{{ $domain }}
            # Always the first three nodes, so that adding a node restarts no other node.
            - --bootstrap={{ $name }}-0.{{ $domain }},{{ $name }}-1.{{ $domain }},{{ $name }}-2.{{ $domain }}
          {{- else }}
          args: [server, /data] # with users, Object Lock, STS and metrics, as MinIO has
          {{- end }}
          ports: [{name: s3, containerPort: 9000}]
          startupProbe:
            httpGet: {path: /minio/health/live, port: s3}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 600
          # Once a node is ready, Kubernetes lets the next node go. So it must have its blocks.
          readinessProbe:
            httpGet: {path: "/_zs3/ready?replicated=true", port: s3}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /minio/health/live, port: s3}
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            # The Service sends clients for a moment after Kubernetes has begun to stop the pod.
            preStop: {exec: {command: [sleep, "5"]}}
          volumeMounts: [{name: data, mountPath: /data}]
      {{- if $storage.existingClaim }}
      volumes: [{name: data, persistentVolumeClaim: {claimName: {{ quote $storage.existingClaim }}}}]
      {{- else if not $storage.enabled }}
      volumes: [{name: data, emptyDir: {}}]
      {{- else }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $storage.size }}}}
        {{- with $storage.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
      {{- end }}
