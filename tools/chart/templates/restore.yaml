{{- if .Values.restoreFrom }}
# This pod takes the place of the servers, and waits for `kubectl exec ... zs3 restore-backup`.
# Its data claim comes from statefulset.yaml.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "zs3.name" . }}-restore
  labels: {{ include "zs3.podLabels" (list $ "zs3-restore") }}
spec:
  {{- include "zs3.pod" . | nindent 2 }}
  {{- with .Values.affinity }}
  affinity: {{ toJson . }} # A local volume stays on the machine of its first pod.
  {{- end }}
  {{- if .Values.persistence.subPath }}
  {{- include "zs3.prepareSubPath" . | nindent 2 }}
  {{- end }}
  containers:
    - name: restore
      {{- include "zs3.container" . | nindent 6 }}
      args:
        - sh
        - -c
        # The mark keeps the servers from starting on a volume that nobody has restored.
        - ls -A /data | grep -qvx lost+found || touch /data/.unfinished-restore; exec sleep infinity
      volumeMounts:
        - {{ include "zs3.dataMount" . }}
        - {name: zs3-backups, mountPath: /backups, readOnly: true}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: {{ include "zs3.firstClaim" . | quote }}}}
    - {name: zs3-backups, persistentVolumeClaim: {claimName: {{ quote .Values.restoreFrom }}, readOnly: true}}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
