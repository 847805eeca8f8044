{{/* The prefix of all names. It leaves room for the suffixes that Kubernetes gives to pods and revisions. */}}
{{- define "torchfs.fullname" -}}
{{- ternary .Release.Name (printf "%s-torchfs" .Release.Name) (contains "torchfs" .Release.Name) | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{- define "torchfs.selectorLabels" -}}
app.kubernetes.io/name: torchfs
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "torchfs.labels" -}}
{{ include "torchfs.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "torchfs.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* What follows the name of a Service in its full DNS name. */}}
{{- define "torchfs.serviceDomain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "torchfs.metaAddresses" -}}
{{- if .Values.cluster.enabled -}}
{{- $name := printf "%s-meta" (include "torchfs.fullname" .) -}}
{{- range $ordinal := until (int .Values.meta.replicas) -}}
{{ if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}.{{ include "torchfs.serviceDomain" $ }}:7100
{{- end -}}
{{- else -}}
{{ required "cluster.enabled=false needs external.meta, the addresses of the metadata nodes" .Values.external.meta }}
{{- end -}}
{{- end }}

{{- define "torchfs.adminSecretName" -}}
{{- if .Values.cluster.enabled -}}
{{ .Values.secrets.admin | default (printf "%s-admin" (include "torchfs.fullname" .)) }}
{{- else -}}
{{ required "cluster.enabled=false needs external.secretName, a Secret with an administrator's access" .Values.external.secretName }}
{{- end -}}
{{- end }}

{{- define "torchfs.storeSecretName" -}}
{{ .Values.secrets.store | default (printf "%s-store" (include "torchfs.fullname" .)) }}
{{- end }}

{{- define "torchfs.webSecretName" -}}
{{ .Values.secrets.web | default (printf "%s-web" (include "torchfs.fullname" .)) }}
{{- end }}
