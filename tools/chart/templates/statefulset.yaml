{{- include "zs3.check" . }}
{{- if not (and .Values.restoreFrom .Values.persistence.existingClaim) }}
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
    {{- if .Values.restoreFrom }}
    zs3/restoring: "true"
    {{- end }}
    {{- if $isCluster }}
    zs3/cluster-secret: {{ include "zs3.secretName" . | quote }}
    {{- end }}
    {{- if or $isCluster (include "zs3.isShared" .) }}
    zs3/pod-checksum: {{ include "zs3.serverPod" . | sha256sum | quote }}
    {{- end }}
spec:
  serviceName: {{ $name }}{{ if $isCluster }}-nodes{{ end }}
  podManagementPolicy: Parallel # A node isn't ready until a majority runs.
  selector: {matchLabels: {{ include "zs3.labels" . }}}
  {{- if .Values.restoreFrom }}
  # During a restore, the StatefulSet only creates the first claim. A claim in the manifests would
  # leave them after the restore, and no annotation keeps `kubectl apply --prune` from deleting it.
  replicas: 1
  updateStrategy: {type: OnDelete} # so that `helm --wait` doesn't wait for a pod
  template:
    metadata:
      labels: {{ include "zs3.podLabels" (list $ "zs3") }}
    spec:
      # This class doesn't exist, so Kubernetes creates the claim but no pod. It would replace a pod
      # only once a cluster's other nodes are ready, and those nodes wait for the restored node.
      runtimeClassName: no-server-runs-during-a-restore
      {{- include "zs3.pod" . | nindent 6 }}
      containers:
        - name: placeholder
          {{- include "zs3.container" . | nindent 10 }}
          args: [sleep, infinity]
  {{- else }}
  replicas: {{ max (int .Values.replicas) (int .Values.servers) }}
  template:
    {{- include "zs3.serverPod" . | nindent 4 }}
  {{- end }}
  {{- if and $storage.enabled (not $storage.existingClaim) }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        {{- include "zs3.claimSpec" . | nindent 8 }}
  {{- end }}
{{- end }}
