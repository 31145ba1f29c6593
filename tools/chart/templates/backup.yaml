{{- if and (.Values.backup).schedule (not .Values.restoreFrom) }}
{{- $name := include "zs3.name" . }}
# Backups have their own pod, so the server can't write to them, and runs even if their volume fails.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "zs3.backupName" . }}
  labels: {{ include "zs3.labels" . }}
  annotations: {zs3/backup-claim: {{ quote .Values.backup.existingClaim }}} # for the checks of other releases
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{ include "zs3.labels" . }}
    spec:
      backoffLimit: 0 # The exit status 1 comes with a backup, so each retry would add a backup.
      {{- with .Values.backup.activeDeadlineSeconds }}
      activeDeadlineSeconds: {{ int . }}
      {{- end }}
      template:
        metadata:
          labels: {{ include "zs3.podLabels" (list $ "zs3-backup") }}
        spec:
          restartPolicy: Never
          {{- include "zs3.pod" . | nindent 10 }}
          {{- $neighbor := include "zs3.firstPodLabels" . }}
          {{- if include "zs3.isShared" . }}
          {{- $neighbor = include "zs3.labels" . }}
          # Any server's machine can mount the data volume, so backups continue without the first server.
          {{- else }}
          # Only on the same machine can two pods share the data volume, and see each other's file locks.
          {{- end }}
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector: {matchLabels: {{ $neighbor }}}
          containers:
            - name: backup
              {{- include "zs3.container" . | nindent 14 }}
              args:
                - backup
                - /backups
                - --data-dir=/data
              {{- range $period, $count := pick .Values.backup "keepDaily" "keepWeekly" "keepMonthly" }}
                - --{{ kebabcase $period }}={{ int $count }}
              {{- end }}
              {{- if gt (int .Values.replicas) 1 }}
                - --host={{ $name }}-0.{{ $name }}-nodes.{{ .Release.Namespace }}.svc
              env:
                {{- include "zs3.adminVariables" . | nindent 16 }}
                - {name: ZS3_ACL, value: "admin:$(ROOT_USER):$(ROOT_PASSWORD)"}
              {{- end }}
              terminationMessagePolicy: FallbackToLogsOnError # for `kubectl describe pod`
              volumeMounts:
                - {{ include "zs3.dataMount" . }} # `zs3 status` finds the result there.
                - {name: zs3-backups, mountPath: /backups}
                {{- range .Values.extraVolumeMounts }}
                - {{ toJson . }}
                {{- end }}
          volumes:
            - {name: data, persistentVolumeClaim: {claimName: {{ include "zs3.firstClaim" . | quote }}}}
            - {name: zs3-backups, persistentVolumeClaim: {claimName: {{ quote .Values.backup.existingClaim }}}}
            {{- range .Values.extraVolumes }}
            - {{ toJson . }}
            {{- end }}
{{- end }}
