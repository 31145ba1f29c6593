{{- if include "zs3.isShared" . }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "zs3.name" . }}
  labels: {{ include "zs3.labels" . }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow # A server has no data of its own, and a new pod gets a new mount.
  selector: {matchLabels: {{ include "zs3.labels" . }}}
{{- end }}
