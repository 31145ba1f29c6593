{{/*
`helm upgrade --reuse-values` keeps the installed chart's defaults, so a value that the installed chart
lacks can be missing. That is why the templates say (.Values.service).type.
*/}}

{{/* The name of the StatefulSet, the Service and the Secret. As a subchart, .Chart.Name is the alias. */}}
{{- define "zs3.name" -}}
{{- $name := .Values.nameOverride | default .Chart.Name -}}
{{- $full := contains $name .Release.Name | ternary .Release.Name (print .Release.Name "-" $name) -}}
{{- .Values.fullnameOverride | default $full | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* A CronJob's name can have at most 52 characters. */}}
{{- define "zs3.backupName" -}}
{{ include "zs3.name" . | trunc 45 | trimSuffix "-" }}-backup
{{- end }}

{{- define "zs3.endpoint" -}}
http://{{ include "zs3.name" . }}.{{ .Release.Namespace }}.svc:9000
{{- end }}

{{/*
By convention, the instance would be the release's name. But these labels are the StatefulSet's
selector, which can't change, and Argo CD gives a chart no way to look up the installed selector.
*/}}
{{- define "zs3.labels" -}}
{app.kubernetes.io/name: zs3, app.kubernetes.io/instance: {{ include "zs3.name" . | quote }}}
{{- end }}

{{/* They tell the clients' Service from the nodes' Service, so that Prometheus scrapes each pod once. */}}
{{- define "zs3.serviceLabels" -}}
{{ set (include "zs3.labels" . | fromYaml) "app.kubernetes.io/component" "s3" | toJson }}
{{- end }}

{{- define "zs3.firstPodLabels" -}}
{{ set (include "zs3.labels" . | fromYaml) "statefulset.kubernetes.io/pod-name" (print (include "zs3.name" .) "-0") | toJson }}
{{- end }}

{{/* Not empty if several standalone servers share one claim. */}}
{{- define "zs3.isShared" -}}
{{ if gt (int .Values.servers) 1 }}yes{{ end }}
{{- end }}

{{/* Takes (list $ NAME). Only pods with the name zs3 get requests, and count as nodes. */}}
{{- define "zs3.podLabels" -}}
{{- $labels := set (include "zs3.labels" (first .) | fromYaml) "app.kubernetes.io/name" (last .) -}}
{{ merge $labels ((first .).Values.podLabels | default dict) | toJson }}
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

{{/* The Secret with Prometheus's credentials, or "" if there is no ServiceMonitor. */}}
{{- define "zs3.monitorSecretName" -}}
{{- $monitor := (.Values.metrics).serviceMonitor | default dict -}}
{{- if $monitor.enabled -}}
{{ tpl ($monitor.existingSecret | default "") . | default (print (include "zs3.name" .) "-monitor") }}
{{- end -}}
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
{{ with .subPath }}the directory {{ . }} of {{ end }}the claim {{ .existingClaim }}
{{- else if .enabled -}}
claims of {{ .size }} in {{ empty .storageClass | ternary "the default class" (print "the class " .storageClass) }}
{{- else -}}
a temporary directory
{{- end -}}
{{- end -}}
{{- end }}

{{/* The claim of the first server, which backups read and a restore fills. */}}
{{- define "zs3.firstClaim" -}}
{{ .Values.persistence.existingClaim | default (printf "data-%s-0" (include "zs3.name" .)) }}
{{- end }}

{{/* It must not depend on the number of servers, or changing that number would hide the data. */}}
{{- define "zs3.dataMount" -}}
{name: data, mountPath: /data{{ with .Values.persistence.subPath }}, subPath: {{ quote . }}{{ end }}}
{{- end }}

{{/*
Create the subPath as the server's user, because the kubelet would create it as root. Only a pod can
see that it would hide existing data, as after `helm uninstall` or with Argo CD.
*/}}
{{- define "zs3.prepareSubPath" -}}
initContainers:
  - name: sub-path
    {{- include "zs3.container" . | nindent 4 }}
    workingDir: /data
    env: [{name: SUB_PATH, value: {{ quote .Values.persistence.subPath }}}]
    command: [bash, -euc]
    args:
      - |
        has_data() { [[ -d $1/.locks && (-d $1/.tmp || -d $1/.meta) || -d $1/.zs3 || -d $1/.minio.sys ]]; }
        if has_data . && ! has_data "$SUB_PATH"; then
          echo "The data is in the volume's root, so zs3 would start empty in $SUB_PATH." \
            "Delete the StatefulSet, which keeps the data, and remove persistence.subPath." >&2
          exit 1
        fi
        mkdir -p "$SUB_PATH"
    terminationMessagePolicy: FallbackToLogsOnError # for `kubectl describe pod`
    volumeMounts: [{name: data, mountPath: /data}]
{{- end }}

{{- define "zs3.claimSpec" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ .Values.persistence.size }}}}
{{- with .Values.persistence.storageClass }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* What all pods share. */}}
{{- define "zs3.pod" -}}
{{- $pullSecrets := list }}
{{- $global := (.Values.global).imagePullSecrets | default list }}
{{- range concat (.Values.image.pullSecrets | default list) (kindIs "slice" $global | ternary $global (list $global)) }}
{{- $pullSecrets = append $pullSecrets (kindIs "string" . | ternary (dict "name" .) .) }}
{{- end -}}
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ uniq $pullSecrets | toJson }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* What their containers share. */}}
{{- define "zs3.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
resources: {{ toJson .Values.resources }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "zs3.adminVariables" -}}
- name: ROOT_USER
  valueFrom:
    secretKeyRef: {name: {{ include "zs3.secretName" . | quote }}, key: {{ quote .Values.auth.rootUserSecretKey }}}
- name: ROOT_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ include "zs3.secretName" . | quote }}, key: {{ quote .Values.auth.rootPasswordSecretKey }}}
{{- end }}
