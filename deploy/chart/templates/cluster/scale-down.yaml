{{- $pods := include "torchfs.cluster.removedStorePods" . | trim }}
{{- if and .Values.cluster.enabled $pods }}
{{- range $action, $hook := dict "drain" "pre-upgrade" "remove" "post-upgrade" }}
{{- $job := dict "root" $ "component" $action }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "torchfs.cluster.metadata" $job | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 2
  activeDeadlineSeconds: {{ eq $action "drain" | ternary 86400 900 }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "torchfs.cluster.selector" $job | nindent 8 }}
    spec:
      {{- include "torchfs.cluster.podSettings" (dict "root" $ "component" "store") | nindent 6 }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      initContainers:
        - {{ include "torchfs.cluster.connectContainer" $ | indent 10 | trim }}
      containers:
        - name: {{ $action }}
          {{- include "torchfs.cluster.containerSettings" $ | nindent 10 }}
          {{- /* Kubernetes would expand `$(`, and turns `$$` into `$`. */}}
          command: {{ concat (list "sh" "-c" ($.Files.Get "files/scale-down.sh" | replace "$" "$$") "scale-down" $action) (splitList " " $pods) | toJson }}
          resources: {{ toJson $.Values.web.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "admin-secret" "name" (include "torchfs.adminSecretName" $)) | indent 10 | trim }}
{{- end }}
{{- end }}
