{{- define "torchfs.driver.nodeRules" -}}
- {apiGroups: [""], resources: [pods], verbs: [get, create, delete]}
{{- end }}
{{- define "torchfs.driver.nodeClusterRules" -}}
# A mount pod names its node as its owner.
- {apiGroups: [""], resources: [nodes], verbs: [get]}
# After the loss of a mount, its pods get events, and no more rights than they have asked for.
- {apiGroups: [""], resources: [pods], verbs: [list]}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [get]}
- {apiGroups: [""], resources: [events], verbs: [create]}
{{- end }}

{{- if .Values.driver.enabled }}
{{- include "torchfs.driver.checkPodSecurity" . }}
{{- $node := dict "root" . "component" "driver" }}
{{- $values := .Values.driver }}
{{- $rules := dict "Role" (include "torchfs.driver.nodeRules" .) "ClusterRole" (include "torchfs.driver.nodeClusterRules" .) }}
{{ include "torchfs.driver.account" (merge $rules $node) }}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.torchfs.io
  labels:
    {{- include "torchfs.labels" . | nindent 4 }}
spec:
  attachRequired: false
  # Otherwise the start of a pod would change the group of every file.
  fsGroupPolicy: None
  volumeLifecycleModes: {{ include "torchfs.driver.lifecycleModes" . }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "torchfs.driver.metadata" $node | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "torchfs.driver.selector" $node | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 25%}
  template:
    metadata:
      labels:
        {{- include "torchfs.driver.selector" $node | nindent 8 }}
      annotations:
        # Pods with volumes cannot end without it.
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    spec:
      serviceAccountName: {{ include "torchfs.driver.name" $node }}
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      priorityClassName: {{ quote $values.priorityClassName }}
      nodeSelector: {{ toJson $values.node.nodeSelector }}
      tolerations: {{ toJson $values.node.tolerations }}
      containers:
        - name: driver
          {{- include "torchfs.driver.image" . | nindent 10 }}
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
          command:
            - torchfs-csi
            - node
            - --registry-dir=/registry
            - {{ printf "--state-dir=%s" (clean $values.stateDir) | quote }}
            - --max-mounts={{ int $values.mount.maxPerNode }}
            {{- include "torchfs.driver.limitFlags" . | nindent 12 }}
          env:
            - {name: TORCHFS_META, value: {{ include "torchfs.metaAddresses" . | quote }}}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - name: MOUNT_POD
              value: {{ include "torchfs.driver.mountPod" . | fromYaml | toJson | quote }}
          resources: {{ toJson $values.node.resources }}
          volumeMounts:
            - {name: registry, mountPath: /registry}
            - {name: pods, mountPath: {{ printf "%s/pods" $values.kubeletDir | clean | quote }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: {{ clean $values.stateDir | quote }}, mountPropagation: Bidirectional}
      volumes:
        - {name: registry, hostPath: {path: {{ printf "%s/plugins_registry" $values.kubeletDir | clean | quote }}, type: Directory}}
        - {name: pods, hostPath: {path: {{ printf "%s/pods" $values.kubeletDir | clean | quote }}, type: Directory}}
        - {name: state, hostPath: {path: {{ clean $values.stateDir | quote }}, type: DirectoryOrCreate}}
{{- end }}
