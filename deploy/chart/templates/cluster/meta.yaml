{{- if .Values.cluster.enabled }}
{{- $meta := dict "root" . "component" "meta" "port" 7100 }}
{{- $peers := list }}
{{- range $ordinal, $address := splitList "," (include "torchfs.metaAddresses" .) }}
{{- $peers = append $peers (printf "%d=%s" (add1 $ordinal) $address) }}
{{- end }}
{{- include "torchfs.cluster.serviceAndBudget" $meta }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "torchfs.cluster.metadata" $meta | nindent 2 }}
spec:
  serviceName: {{ include "torchfs.fullname" . }}-meta
  replicas: {{ .Values.meta.replicas }}
  # No node becomes ready alone. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "torchfs.cluster.selector" $meta | nindent 6 }}
  template:
    metadata:
      {{- include "torchfs.cluster.nodePodMetadata" $meta | nindent 6 }}
    spec:
      {{- include "torchfs.cluster.podSettings" $meta | nindent 6 }}
      {{- include "torchfs.cluster.spread" $meta | nindent 6 }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: meta
          {{- include "torchfs.cluster.containerSettings" . | nindent 10 }}
          command:
            - torchfs
            - meta
            - --id=auto
            - --listen=[::]:7100
            - --peers={{ join "," $peers }}
            # The node must own its directory, and root owns the volume.
            - --data=/data/meta
            - --ec={{ .Values.cluster.erasureCode }}
            - --admin-secret=/secrets/admin/admin-secret
            - --store-secret=/secrets/store/store-secret
            - --metrics=[::]:9100
            {{- range .Values.meta.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: torchfs, containerPort: 7100}
            - {name: metrics, containerPort: 9100}
          {{- include "torchfs.cluster.nodeProbes" . | nindent 10 }}
          resources: {{ toJson .Values.meta.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: admin-secret, mountPath: /secrets/admin, readOnly: true}
            - {name: store-secret, mountPath: /secrets/store, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "admin-secret" "name" (include "torchfs.adminSecretName" .)) | indent 10 | trim }}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "store-secret" "name" (include "torchfs.storeSecretName" .)) | indent 10 | trim }}
  volumeClaimTemplates:
    - {{ include "torchfs.cluster.claimTemplate" $meta | indent 6 | trim }}
{{- end }}
