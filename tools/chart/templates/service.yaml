apiVersion: v1
kind: Service
metadata:
  name: {{ include "zs3.name" . }}
  labels: {{ include "zs3.serviceLabels" . }}
  annotations: {{ (.Values.service).annotations | default dict | toJson }}
spec:
  {{- with (.Values.service).type }}
  type: {{ . }}
  {{- end }}
  {{- if or (gt (int .Values.replicas) 1) (include "zs3.isShared" .) }}
  selector: {{ include "zs3.labels" . }}
  {{- else }}
  # After `kubectl scale`, each further pod would be a separate server.
  selector: {{ include "zs3.firstPodLabels" . }}
  {{- end }}
  ports: [{name: s3, port: 9000, targetPort: s3}]
