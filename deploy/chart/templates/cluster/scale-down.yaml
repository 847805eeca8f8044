{{- if .Values.cluster.enabled }}
{{- $events := include "torchfs.cluster.shrinkEvents" . }}
{{- range $action, $hook := dict "drain" $events "remove" ($events | replace "pre-" "post-") }}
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
      {{- include "torchfs.cluster.podSettings" (dict "root" $ "component" "store" "isHook" true) | nindent 6 }}
      serviceAccountName: {{ include "torchfs.fullname" $ }}-hooks
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      containers:
        {{- $script := $.Files.Get "files/scale-down.sh" }}
        - {{ include "torchfs.cluster.adminContainer" (dict "root" $ "component" $action "script" $script) | indent 10 | trim }}
          args: [scale-down, {{ $action }}, {{ include "torchfs.fullname" $ }}-store, {{ quote $.Values.store.replicas }}]
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "admin-secret" "name" (include "torchfs.adminSecretName" $) "isOptional" true) | indent 10 | trim }}
{{- end }}
{{- end }}
