{{- $name := include "zs3.name" . }}
{{- with .Values.auth }}
{{- if not .existingSecret }}
{{- $user := .rootUser | default (include "zs3.stored" (list $ $name .rootUserSecretKey)) }}
{{- $password := .rootPassword | default (include "zs3.storedOrRandom" (list $ $name .rootPasswordSecretKey)) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "zs3.labels" $ }}
  annotations: {helm.sh/resource-policy: keep} # The volumes outlive the release too.
data:
  {{ quote .rootUserSecretKey }}: {{ $user | default "admin" | b64enc | quote }}
  {{ quote .rootPasswordSecretKey }}: {{ $password | b64enc | quote }}
  {{- if and $.Values.restoreFrom (gt (int $.Values.replicas) 1) }}
  {{- /* A restore creates a new cluster, which rejects the old secret. No node runs meanwhile. */}}
  cluster-secret: {{ randAlphaNum 40 | b64enc | quote }}
  {{- else }}
  cluster-secret: {{ include "zs3.storedOrRandom" (list $ $name "cluster-secret") | b64enc | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- range $key, $options := .Values.keys }}
{{- if and $options (not $options.existingSecret) }}
{{- $secret := include "zs3.keySecretName" (list $ $key) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{ include "zs3.labels" $ }}
data:
  AWS_ENDPOINT_URL: {{ include "zs3.endpoint" $ | b64enc | quote }}
  AWS_REGION: {{ b64enc "us-east-1" | quote }}
  AWS_DEFAULT_REGION: {{ b64enc "us-east-1" | quote }}
  AWS_ACCESS_KEY_ID: {{ b64enc $key | quote }}
  AWS_SECRET_ACCESS_KEY: {{ include "zs3.storedOrRandom" (list $ $secret "AWS_SECRET_ACCESS_KEY") | b64enc | quote }}
{{- end }}
{{- end }}
{{- with include "zs3.monitorSecretName" . }}
{{- if not $.Values.metrics.serviceMonitor.existingSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  labels: {{ include "zs3.labels" $ }}
data:
  {{- /* No name in `keys` can have a dot. */}}
  username: {{ b64enc "zs3.monitor" | quote }}
  password: {{ include "zs3.storedOrRandom" (list $ . "password") | b64enc | quote }}
{{- end }}
{{- end }}
