# `helm test` stores an object through the Service, reads it back, and deletes it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "zs3.name" . }}-test
  labels: {{ include "zs3.podLabels" (list $ "zs3-test") }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  {{- include "zs3.pod" . | nindent 2 }}
  containers:
    - name: test
      {{- include "zs3.container" . | nindent 6 }}
      env:
        {{- include "zs3.adminVariables" . | nindent 8 }}
      command: [bash, -euo, pipefail, -c]
      args:
        - |
          s3() {
            curl --silent --show-error --fail-with-body --retry 5 --retry-connrefused \
              --aws-sigv4 aws:amz:us-east-1:s3 --user "$ROOT_USER:$ROOT_PASSWORD" "$@"
          }
          bucket={{ include "zs3.endpoint" . }}/helm-test-$RANDOM$RANDOM
          seq 10000 > /dev/shm/sent
          s3 --request PUT "$bucket"
          trap 's3 --request DELETE "$bucket/object" "$bucket"' EXIT
          s3 --upload-file /dev/shm/sent "$bucket/object"
          s3 "$bucket/object" | cmp - /dev/shm/sent
