{{/* What the parts of the driver share. Arguments in a dict: `root` is the chart's context, `component` the part. */}}

{{- define "torchfs.driver.selector" -}}
{{ include "torchfs.selectorLabels" .root }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- define "torchfs.driver.name" -}}
{{ include "torchfs.fullname" .root }}-{{ .component }}
{{- end }}

{{- define "torchfs.driver.clusterMetadata" -}}
name: {{ include "torchfs.driver.name" . }}
labels:
  {{- include "torchfs.labels" .root | nindent 2 }}
  app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- define "torchfs.driver.metadata" -}}
{{ include "torchfs.driver.clusterMetadata" . }}
namespace: {{ .root.Release.Namespace | quote }}
{{- end }}

{{/* A service account. Also takes `Role` and `ClusterRole`: its rules in the release's namespace, and everywhere. */}}
{{- define "torchfs.driver.account" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "torchfs.driver.metadata" . | nindent 2 }}
{{- range $kind, $rules := pick . "Role" "ClusterRole" }}
{{- $metadata := include (eq $kind "Role" | ternary "torchfs.driver.metadata" "torchfs.driver.clusterMetadata") $ }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  {{- $metadata | nindent 2 }}
rules:
  {{- $rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ include "torchfs.driver.name" $ }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "torchfs.driver.name" $ }}, namespace: {{ quote $.root.Release.Namespace }}}
{{- end }}
{{- end }}

{{/* The following take the chart's context. */}}
{{- define "torchfs.driver.image" -}}
image: {{ include "torchfs.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "torchfs.driver.unprivileged" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "torchfs.driver.limitFlags" -}}
{{- with .Values.driver.mount -}}
- --memory={{ .memory }}
- --max-memory={{ .maxMemory }}
- --cache-size={{ .cacheSize }}
- --max-cache-size={{ .maxCacheSize }}
{{- end }}
{{- end }}

{{/* The driver adds the name, the node, the command, the memory limit and the volume. */}}
{{- define "torchfs.driver.mountPod" -}}
{{- $mount := dict "root" . "component" "mount" -}}
metadata:
  generateName: {{ include "torchfs.driver.name" $mount }}-
  labels:
    {{- include "torchfs.driver.selector" $mount | nindent 4 }}
  annotations:
    # The pod ends with its workloads, so it is no reason to keep a node.
    cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
spec:
  # The mount needs to see the programs that use it: docs/semantics.md.
  hostPID: true
  automountServiceAccountToken: false
  enableServiceLinks: false
  imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
  priorityClassName: {{ quote .Values.driver.priorityClassName }}
  terminationGracePeriodSeconds: {{ int .Values.driver.mount.terminationGracePeriodSeconds }}
  tolerations: [{operator: Exists}]
  containers:
    - name: mount
      {{- include "torchfs.driver.image" . | nindent 6 }}
      securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
      env:
        - {name: TORCHFS_META, value: {{ include "torchfs.metaAddresses" . | quote }}}
{{- end }}
