{{- if .Values.driver.enabled }}
{{- $mount := dict "root" . "component" "mount" }}
{{- if dig "disruptionBudget" true .Values.driver.mount }}
---
# Refuses to evict a mount that serves. The driver deletes its pod after the last pod that uses it, and the drain goes on.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "torchfs.driver.metadata" $mount | nindent 2 }}
spec:
  # Pods whose owner has no number of replicas permit only this form.
  minAvailable: 1000000
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "torchfs.driver.selector" $mount | nindent 6 }}
{{- end }}
{{- if hasPrefix "system-" .Values.driver.priorityClassName }}
---
# GKE admits critical pods outside of kube-system only with such a quota.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "torchfs.driver.metadata" (dict "root" . "component" "critical") | nindent 2 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [{{ quote .Values.driver.priorityClassName }}]}]
{{- end }}
{{- end }}
