{{- include "torchfs.checkFixed" . }}
{{- include "torchfs.driver.checkMounts" . }}
{{- /* A rollback renders no template, so a Job repeats these checks. It runs with the values of the rollback's target. */}}
{{- $events := include "torchfs.seesCluster" . | empty | ternary "pre-rollback,pre-upgrade" "pre-rollback" }}
{{- $accountEvents := include "torchfs.cluster.shrinkEvents" . }}
{{- $account := dict "root" . "component" "hooks" "hook" (printf "%s,%s" $accountEvents ($accountEvents | replace "pre-" "post-")) }}
{{- $_ := set $account "Role" `- {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [list]}
- {apiGroups: [""], resources: [configmaps], verbs: [get]}
- {apiGroups: [apps], resources: [statefulsets], verbs: [get]}` }}
{{- if .Values.driver.enabled }}
{{- $_ := set $account "ClusterRole" `- {apiGroups: [storage.k8s.io], resources: [csidrivers, storageclasses], verbs: [get]}` }}
{{- end }}
{{ include "torchfs.driver.account" $account }}
---
{{- $check := dict "root" . "component" "check" }}
{{- $placement := ternary .Values.store .Values.driver.controller .Values.cluster.enabled }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "torchfs.driver.metadata" $check | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "torchfs.driver.selector" $check | nindent 8 }}
    spec:
      serviceAccountName: {{ include "torchfs.driver.name" $account }}
      restartPolicy: Never
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson $placement.nodeSelector }}
      tolerations: {{ toJson $placement.tolerations }}
      containers:
        - name: fixed
          {{- include "torchfs.driver.image" . | nindent 10 }}
          {{- include "torchfs.driver.unprivileged" . | nindent 10 }}
          command: [torchfs-csi, check-fixed]
          env:
            - name: FIXED_VALUES
              value: {{ (include "torchfs.fixedValues" . | fromYaml).values | default list | toJson | replace "$" "$$" | quote }}
          resources: {{ toJson .Values.driver.controller.resources }}
        {{- $flags := list }}
        {{- if .Values.driver.enabled }}
        {{- $flags = list (printf "--state-dir=%s" (clean .Values.driver.stateDir)) }}
        {{- if not .Values.cluster.enabled }}
        {{- $flags = append $flags (printf "--removed-nodes=app.kubernetes.io/instance=%s,app.kubernetes.io/component=meta" .Release.Name) }}
        {{- end }}
        {{- end }}
        - {{ include "torchfs.driver.checkUnusedContainer" . | indent 10 | trim }}
          args: {{ toJson $flags | replace "$" "$$" }}
