{{/* The name of the StatefulSet, the Service and the Secret. As a subchart, .Chart.Name is the alias. */}}
{{- define "zs3.name" -}}
{{- $name := .Values.nameOverride | default .Chart.Name -}}
{{- $full := contains $name .Release.Name | ternary .Release.Name (print .Release.Name "-" $name) -}}
{{- .Values.fullnameOverride | default $full | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "zs3.endpoint" -}}
http://{{ include "zs3.name" . }}.{{ .Release.Namespace }}.svc:9000
{{- end }}

{{- define "zs3.labels" -}}
{app.kubernetes.io/name: zs3, app.kubernetes.io/instance: {{ include "zs3.name" . | quote }}}
{{- end }}

{{- define "zs3.secretName" -}}
{{ tpl .Values.auth.existingSecret . | default (include "zs3.name" .) }}
{{- end }}

{{/* The Secret of an application's key. Takes (list $ KEY). */}}
{{- define "zs3.keySecretName" -}}
{{- $top := first . -}}
{{- $own := get (get $top.Values.keys (last .)) "existingSecret" -}}
{{ tpl $own $top | default (print (include "zs3.name" $top) "-key-" (last .)) }}
{{- end }}

{{/* The value that a Secret has now, or "". Takes (list $ SECRET KEY). */}}
{{- define "zs3.stored" -}}
{{- lookup "v1" "Secret" (first .).Release.Namespace (index . 1) | dig "data" (last .) "" | b64dec -}}
{{- end }}

{{/*
The value that a Secret has now, or a new random value. Takes (list $ SECRET KEY).
The new value is remembered, so that the pods' checksum sees the same value as the Secret.
*/}}
{{- define "zs3.storedOrRandom" -}}
{{- $values := (first .).Values -}}
{{- $place := rest . | join "/" -}}
{{- if not (hasKey $values $place) -}}
{{- $_ := set $values $place (include "zs3.stored" . | default (randAlphaNum 40)) -}}
{{- end -}}
{{- get $values $place -}}
{{- end }}

{{/* Where the data is, in words. An upgrade must not change it. */}}
{{- define "zs3.storage" -}}
{{- with .Values.persistence -}}
{{- if .existingClaim -}}
the claim {{ .existingClaim }}
{{- else if .enabled -}}
claims of {{ .size }} in {{ empty .storageClass | ternary "the default class" (print "the class " .storageClass) }}
{{- else -}}
a temporary directory
{{- end -}}
{{- end -}}
{{- end }}

{{/* What the server's pods and the test's pod share. */}}
{{- define "zs3.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* What their containers share. It ends with the list of variables, which the caller can extend. */}}
{{- define "zs3.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - name: ROOT_USER
    valueFrom:
      secretKeyRef: {name: {{ include "zs3.secretName" . | quote }}, key: {{ quote .Values.auth.rootUserSecretKey }}}
  - name: ROOT_PASSWORD
    valueFrom:
      secretKeyRef: {name: {{ include "zs3.secretName" . | quote }}, key: {{ quote .Values.auth.rootPasswordSecretKey }}}
{{- end }}

{{/* The server's other variables. Kubernetes replaces each $(NAME) with an earlier variable. */}}
{{- define "zs3.variables" -}}
{{- $acl := list "admin:$(ROOT_USER):$(ROOT_PASSWORD)" }}
{{- $buckets := .Values.buckets | default list }}
{{- range $key, $options := .Values.keys }}
{{- if $options }}
{{- $variable := print "KEY_" (len $acl) }}
{{- $role := printf "%s@%s" ($options.role | default "writer") (join "+" $options.buckets) }}
{{- $acl = append $acl (printf "%s:%s:$(%s)" $role $key $variable) }}
{{- $buckets = concat $buckets $options.buckets }}
- name: {{ $variable }}
  valueFrom:
    secretKeyRef: {name: {{ include "zs3.keySecretName" (list $ $key) | quote }}, key: AWS_SECRET_ACCESS_KEY}
{{- end }}
{{- end }}
- {name: ZS3_ACL, value: {{ join "," $acl | quote }}}
{{- with $buckets }}
- {name: ZS3_BUCKET, value: {{ uniq . | join "," | quote }}}
{{- end }}
{{- if gt (int .Values.replicas) 1 }}
- name: POD
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: ZS3_CLUSTER_SECRET
  valueFrom: {secretKeyRef: {name: {{ include "zs3.secretName" . | quote }}, key: cluster-secret}}
{{- end }}
{{- range $variable, $value := .Values.env }}
{{- if kindIs "map" $value }}
- {name: {{ quote $variable }}, valueFrom: {{ toJson $value }}}
{{- else if kindIs "string" $value }}
- {name: {{ quote $variable }}, value: {{ replace "$" "$$" $value | toJson }}}
{{- else if not (kindIs "invalid" $value) }}
- {name: {{ quote $variable }}, value: {{ toJson $value | quote }}}
{{- end }}
{{- end }}
{{- end }}
