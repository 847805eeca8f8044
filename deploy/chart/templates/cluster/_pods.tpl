{{/* What the pods of the cluster share. Arguments in a dict: `root` is the chart's context, `component` a block of its values. */}}

{{- define "torchfs.cluster.selector" -}}
{{ include "torchfs.selectorLabels" .root }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- define "torchfs.cluster.metadata" -}}
name: {{ include "torchfs.fullname" .root }}-{{ .component }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- include "torchfs.labels" .root | nindent 2 }}
  app.kubernetes.io/component: {{ .component }}
{{- end }}

{{/* Pods have no label with a version, so that only a real change restarts them. */}}
{{- define "torchfs.cluster.nodePodMetadata" -}}
labels:
  {{- include "torchfs.cluster.selector" . | nindent 2 }}
annotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "9100"
  cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp
{{- end }}

{{/* Takes the chart's context. The class belongs to no namespace, so its name contains that of the release. */}}
{{- define "torchfs.cluster.priorityClassName" -}}
{{- if dig "priorityClass" true .Values.cluster }}{{ include "torchfs.fullname" . }}.{{ .Release.Namespace }}{{ end -}}
{{- end }}

{{/* With `isHook`, the pod may ask the API server. It may start before the chart's PriorityClass exists. */}}
{{- define "torchfs.cluster.podSettings" -}}
{{- $values := index .root.Values .component -}}
automountServiceAccountToken: {{ .isHook | default false }}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise each start would visit every shard, and open the private directories to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson .root.Values.image.pullSecrets }}
nodeSelector: {{ toJson $values.nodeSelector }}
tolerations: {{ toJson $values.tolerations }}
{{- $isNode := and (ne .component "web") (not .isHook) }}
{{- with $values.priorityClassName | default (ternary (include "torchfs.cluster.priorityClassName" .root) "" $isNode) }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "torchfs.cluster.spread" -}}
{{- if eq (index .root.Values .component).spread "required" -}}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "torchfs.cluster.selector" . | nindent 12 }}
{{- else -}}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "torchfs.cluster.selector" . | nindent 8 }}
{{- end }}
{{- end }}

{{/* Takes the chart's context. The pod needs a volume at /tmp. */}}
{{- define "torchfs.cluster.containerSettings" -}}
image: {{ include "torchfs.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: HOME, value: /tmp}
  - {name: TORCHFS_CREDENTIALS, value: /tmp/credentials}
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
{{- end }}

{{/* /live answers while a node waits for others or recovers, so liveness ends only a process that hangs. */}}
{{- define "torchfs.cluster.nodeProbes" -}}
livenessProbe:
  httpGet: {path: /live, port: metrics}
  periodSeconds: 20
  timeoutSeconds: 15
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /ready, port: metrics}
  periodSeconds: 3
  timeoutSeconds: 3
{{- end }}

{{/* Takes the chart's context. The shell function `connect` stores an administrator's credentials in the volume `tmp`. Exit
code 6 means that the cluster does not answer yet. */}}
{{- define "torchfs.cluster.connectFunction" -}}
connect() {
    attempts=1
    until torchfs connect --meta {{ include "torchfs.metaAddresses" . | squote }} --admin-secret /secrets/admin/admin-secret; do
        status=$?
        [ $status = 6 ] && [ $attempts -lt 30 ] || exit $status
        attempts=$((attempts + 1))
        sleep 2
    done
}
{{- end }}

{{/* Also takes `script`. Kubernetes would expand `$(`, and turns `$$` into `$`. */}}
{{- define "torchfs.cluster.adminContainer" -}}
name: {{ .component }}
{{ include "torchfs.cluster.containerSettings" .root }}
command: [sh, -c, {{ printf "%s\n%s" (include "torchfs.cluster.connectFunction" .root) .script | replace "$" "$$" | toJson }}]
resources: {{ toJson .root.Values.web.resources }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: admin-secret, mountPath: /secrets/admin, readOnly: true}
{{- end }}

{{- define "torchfs.cluster.secretVolume" -}}
name: {{ .key }}
secret:
  secretName: {{ .name | quote }}
  {{- if .isOptional }}
  optional: true
  {{- end }}
  defaultMode: 288 # 0440
  items: [{key: {{ .key }}, path: {{ .key }}}]
{{- end }}

{{- define "torchfs.cluster.claimTemplate" -}}
{{- $values := index .root.Values .component -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ $values.size }}}}
  {{- with $values.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- end }}

{{/* The Service that gives the pods their DNS names, and their disruption budget. Also takes `port`. */}}
{{- define "torchfs.cluster.serviceAndBudget" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "torchfs.cluster.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "torchfs.cluster.selector" . | nindent 4 }}
  ports: [{name: torchfs, port: {{ .port }}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "torchfs.cluster.metadata" . | nindent 2 }}
spec:
  maxUnavailable: {{ dig "maxUnavailable" 1 (index .root.Values .component) }}
  selector:
    matchLabels:
      {{- include "torchfs.cluster.selector" . | nindent 6 }}
{{- end }}
