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
{{- with .hook }}
annotations:
  helm.sh/hook: {{ . }}
  helm.sh/hook-weight: "-2"
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- end }}

{{- define "torchfs.driver.metadata" -}}
{{ include "torchfs.driver.clusterMetadata" . }}
namespace: {{ .root.Release.Namespace | quote }}
{{- end }}

{{/* A service account. Also takes `Role` and `ClusterRole`: its rules in the release's namespace, and everywhere.
With `hook`, it exists only during these events. */}}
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

{{- define "torchfs.driver.checkUnusedContainer" -}}
name: unused
{{ include "torchfs.driver.image" . }}
{{ include "torchfs.driver.unprivileged" . }}
command:
  - torchfs-csi
  - check-unused
  - --selector=app.kubernetes.io/instance={{ .Release.Name }},app.kubernetes.io/component=mount
resources: {{ toJson .Values.driver.controller.resources }}
{{- end }}

{{/* Refuses an upgrade after which no driver could end the present mounts, or no cluster would answer them. */}}
{{- define "torchfs.driver.checkMounts" -}}
{{- $prefix := printf "%s/mounts/" (clean .Values.driver.stateDir) -}}
{{- $meta := printf "%s-meta" (include "torchfs.fullname" .) -}}
{{- $owner := lookup "apps/v1" "StatefulSet" .Release.Namespace $meta | dig "metadata" "labels" "app.kubernetes.io/instance" "" -}}
{{- $removesCluster := and (not .Values.cluster.enabled) (eq $owner .Release.Name) -}}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- if and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (eq (get $labels "app.kubernetes.io/component") "mount") -}}
{{- $value := not $.Values.driver.enabled | ternary "driver.enabled" ($removesCluster | ternary "cluster.enabled" "driver.stateDir") -}}
{{- if or $removesCluster (not (and $.Values.driver.enabled (hasPrefix $prefix (last (first .spec.containers).command)))) -}}
{{- fail (printf "nothing was changed, because pods still use TorchFS volumes, such as %s on %s. Delete these pods before you change %s" (get .metadata.annotations "csi.torchfs.io/path") .spec.nodeName $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* Otherwise the install would wait for pods that are never created. */}}
{{- define "torchfs.driver.checkPodSecurity" -}}
{{- $label := "pod-security.kubernetes.io/enforce" -}}
{{- $level := lookup "v1" "Namespace" "" .Release.Namespace | dig "metadata" "labels" $label "privileged" -}}
{{- if ne $level "privileged" -}}
{{- fail (printf "the namespace enforces the Pod Security Standard %s, and the driver is privileged: run `kubectl label --overwrite namespace %s %s=privileged`" $level .Release.Namespace $label) -}}
{{- end -}}
{{- end }}

{{- define "torchfs.driver.lifecycleModes" -}}
[Persistent{{ if .Values.driver.inlineVolumes }}, Ephemeral{{ end }}]
{{- end }}

{{- define "torchfs.driver.limitFlags" -}}
{{- with .Values.driver.mount -}}
- --memory={{ .memory }}
- --max-memory={{ .maxMemory }}
- --cache-size={{ .cacheSize }}
- --max-cache-size={{ .maxCacheSize }}
{{- end }}
{{- end }}

{{/* The driver adds the name, the node, the command, the memory limit, its volume and the keeper. */}}
{{- define "torchfs.driver.mountPod" -}}
{{- $mount := dict "root" . "component" "mount" -}}
{{- $values := .Values.driver.mount -}}
{{- $reserves := dig "reserveCpu" false $values -}}
metadata:
  generateName: {{ include "torchfs.driver.name" $mount }}-
  labels:
    {{- include "torchfs.driver.selector" $mount | nindent 4 }}
  annotations:
    # The pod ends with its workloads, so it is no reason to keep a node.
    cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    cluster-autoscaler.kubernetes.io/daemonset-pod: "true"
    cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    prometheus.io/scrape: "true"
    prometheus.io/port: "9100"
spec:
  # The mount needs to see the programs that use it: docs/mount/posix.md.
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
        - {name: TORCHFS_CACHE_KEEP_FREE, value: {{ dig "keepFree" "20%" $values | quote }}}
        - {name: MOUNT_METRICS, value: "[::]:9100"}
        {{- if not $reserves }}
        - {name: MOUNT_CPU, value: {{ dig "cpu" 1 $values | quote }}}
        - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
        {{- end }}
      ports: [{name: metrics, containerPort: 9100}]
      readinessProbe:
        httpGet: {path: /ready, port: metrics}
        timeoutSeconds: 5
      {{- if $reserves }}
      resources: {requests: {cpu: {{ dig "cpu" 1 $values | quote }}}}
      {{- else }}
      volumeMounts: [{name: cgroups, mountPath: /node/cgroup}]
  volumes: [{name: cgroups, hostPath: {path: /sys/fs/cgroup, type: Directory}}]
      {{- end }}
{{- end }}
