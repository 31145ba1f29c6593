apiVersion: v1
kind: Service
metadata:
  name: {{ include "zs3.name" . }}
  labels: {{ include "zs3.labels" . }}
spec:
  selector: {{ include "zs3.labels" . }}
  ports: [{name: s3, port: 9000, targetPort: s3}]
