{{- if and .Values.cluster.enabled (include "torchfs.cluster.priorityClassName" .) }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "torchfs.cluster.priorityClassName" . | quote }}
  labels:
    {{- include "torchfs.labels" . | nindent 4 }}
# The highest one outside of the system's classes. Preemption ignores disruption budgets.
value: 1000000000
description: Metadata and storage nodes of TorchFS. A job that displaced them would wait for its own files.
{{- end }}
