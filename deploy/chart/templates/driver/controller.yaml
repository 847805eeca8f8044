{{- define "torchfs.driver.controllerRules" -}}
- {apiGroups: [""], resources: [secrets], verbs: [get, list, create, patch, delete]}
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, patch]}
{{- end }}
{{- define "torchfs.driver.controllerClusterRules" -}}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, watch]}
- {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [list, watch, create, patch, delete]}
- {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [get]}
- {apiGroups: [""], resources: [events], verbs: [create]}
{{- end }}

{{- if .Values.driver.enabled }}
{{- $controller := dict "root" . "component" "controller" }}
{{- $values := .Values.driver.controller }}
{{- $rules := dict "Role" (include "torchfs.driver.controllerRules" .) "ClusterRole" (include "torchfs.driver.controllerClusterRules" .) }}
{{ include "torchfs.driver.account" (merge $rules $controller) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "torchfs.driver.metadata" $controller | nindent 2 }}
spec:
  # Only the holder of the Lease acts.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "torchfs.driver.selector" $controller | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "torchfs.driver.selector" $controller | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      serviceAccountName: {{ include "torchfs.driver.name" $controller }}
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      priorityClassName: {{ quote .Values.driver.priorityClassName }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      securityContext: {fsGroup: 65532}
      containers:
        - name: controller
          {{- include "torchfs.driver.image" . | nindent 10 }}
          {{- include "torchfs.driver.unprivileged" . | nindent 10 }}
          command:
            - torchfs-csi
            - controller
            - --admin-dir=/secrets/admin
            - --saved-credentials={{ include "torchfs.driver.name" $controller }}
            {{- include "torchfs.driver.limitFlags" . | nindent 12 }}
          env:
            - {name: HOME, value: /tmp}
            - {name: TORCHFS_CREDENTIALS, value: /tmp/credentials}
            - {name: TORCHFS_META, value: {{ include "torchfs.metaAddresses" . | quote }}}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: admin, mountPath: /secrets/admin, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: admin
          secret:
            secretName: {{ include "torchfs.adminSecretName" . | quote }}
            defaultMode: 288 # 0440
{{- end }}
