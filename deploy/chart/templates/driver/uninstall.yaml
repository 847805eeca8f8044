{{- if .Values.driver.enabled }}
{{- $check := dict "root" . "component" "uninstall" }}
{{ include "torchfs.driver.account" (merge (dict "Role" `- {apiGroups: [""], resources: [pods], verbs: [list]}`) $check) }}
---
# Refuses to uninstall while volumes are mounted: without the driver, their pods could not end.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "torchfs.driver.metadata" $check | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels:
        {{- include "torchfs.driver.selector" $check | nindent 8 }}
    spec:
      serviceAccountName: {{ include "torchfs.driver.name" $check }}
      restartPolicy: Never
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.driver.controller.nodeSelector }}
      tolerations: {{ toJson .Values.driver.controller.tolerations }}
      containers:
        - {{ include "torchfs.driver.checkUnusedContainer" . | indent 10 | trim }}
{{- end }}
