{{- if .Values.cluster.enabled }}
{{- include "torchfs.cluster.checkLayout" . -}}
# The values on which the stored data depends. Upgrades and later installs compare theirs with them.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "torchfs.cluster.metadata" (dict "root" . "component" "layout") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  erasureCode: {{ quote .Values.cluster.erasureCode }}
  metaReplicas: {{ quote .Values.meta.replicas }}
  metaSize: {{ quote .Values.meta.size }}
  storeReplicas: {{ quote .Values.store.replicas }}
  storeSize: {{ quote .Values.store.size }}
{{- end }}
