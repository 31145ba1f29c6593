{{- with include "zs3.monitorSecretName" . }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "zs3.name" $ }}
  labels: {{ merge dict ($.Values.metrics.serviceMonitor.labels | default dict) (include "zs3.labels" $ | fromYaml) | toJson }}
spec:
  jobLabel: app.kubernetes.io/name # The rules in tools/extensions/alerts.yml expect the job zs3.
  selector: {matchLabels: {{ include "zs3.serviceLabels" $ }}}
  endpoints:
    - port: s3
      path: /_zs3/metrics
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
{{- end }}
