{{- if gt (int .Values.replicas) 1 }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "zs3.name" . }}-nodes
  labels: {{ include "zs3.labels" . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Nodes must find each other before they can be ready.
  selector: {{ include "zs3.labels" . }}
  ports: [{name: s3, port: 9000}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "zs3.name" . }}
  labels: {{ include "zs3.labels" . }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ include "zs3.labels" . }}}
{{- end }}
