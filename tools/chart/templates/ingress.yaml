{{- with .Values.ingress }}
{{- if and .host (ne (toJson .enabled) "false") }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "zs3.name" $ }}
  labels: {{ include "zs3.labels" $ }}
  annotations: {{ toJson .annotations }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- if .tlsSecret }}
  tls: [{hosts: [{{ quote .host }}], secretName: {{ quote .tlsSecret }}}]
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ include "zs3.name" $ }}, port: {name: s3}}}
{{- end }}
{{- end }}
