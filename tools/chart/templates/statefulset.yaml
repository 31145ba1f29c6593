{{- include "zs3.check" . }}
{{- if not .Values.restoreFrom }}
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
    zs3/pod-checksum: {{ include "zs3.serverPod" . | sha256sum | quote }}
    {{- end }}
spec:
  serviceName: {{ $name }}{{ if $isCluster }}-nodes{{ end }}
  replicas: {{ int .Values.replicas }}
  podManagementPolicy: Parallel # A node isn't ready until a majority runs.
  selector: {matchLabels: {{ include "zs3.labels" . }}}
  template:
    {{- include "zs3.serverPod" . | nindent 4 }}
  {{- if and $storage.enabled (not $storage.existingClaim) }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        {{- include "zs3.claimSpec" . | nindent 8 }}
  {{- end }}
{{- end }}
