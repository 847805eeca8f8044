{{- if .Values.cluster.enabled }}
{{- range $role, $key := dict "admin" "admin-secret" "store" "store-secret" "web" "key" }}
{{- if not (index $.Values.secrets $role) }}
{{- if not (include "torchfs.seesCluster" $) }}
{{- fail (printf "secrets.%s is empty, and this rendering cannot read the generated Secrets, so applying it would replace them: name your own in secrets.admin, secrets.store and secrets.web, or use --dry-run=server" $role) }}
{{- end }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s" (include "torchfs.fullname" $) $role) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "torchfs.cluster.metadata" (dict "root" $ "component" $role) | nindent 2 }}
  annotations:
    # Like the volumes, it remains for the next install.
    helm.sh/resource-policy: keep
data:
  {{ $key }}: {{ dig "data" $key (randAlphaNum 43 | b64enc) $existing | quote }}
{{- end }}
{{- end }}
{{- end }}
