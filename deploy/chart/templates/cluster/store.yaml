{{- if .Values.cluster.enabled }}
{{- $store := dict "root" . "component" "store" "port" 7200 }}
{{- $name := printf "%s-store" (include "torchfs.fullname" .) }}
{{- include "torchfs.cluster.serviceAndBudget" $store }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "torchfs.cluster.metadata" $store | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.store.replicas }}
  # A node is ready when its stripes are fully redundant, which needs the others. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: {{ ternary .Values.store.replicas 0 .Values.store.holdUpgrade }}
  selector:
    matchLabels:
      {{- include "torchfs.cluster.selector" $store | nindent 6 }}
  template:
    metadata:
      {{- include "torchfs.cluster.nodePodMetadata" $store | nindent 6 }}
    spec:
      {{- include "torchfs.cluster.podSettings" $store | nindent 6 }}
      {{- include "torchfs.cluster.spread" $store | nindent 6 }}
      terminationGracePeriodSeconds: 60
      containers:
        - name: store
          {{- include "torchfs.cluster.containerSettings" . | nindent 10 }}
          command:
            - torchfs
            - store
            - --meta={{ include "torchfs.metaAddresses" . }}
            - --store-secret=/secrets/store/store-secret
            - --listen=[::]:7200
            - --advertise=$(POD_NAME).{{ $name }}.{{ include "torchfs.serviceDomain" . }}:7200
            - --domain=host=$(NODE_NAME)
            # The node must own its directory, and root owns the volume.
            - --data=/data/store
            - --capacity={{ .Values.store.size }}B
            - --metrics=[::]:9100
            {{- range .Values.store.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: torchfs, containerPort: 7200}
            - {name: metrics, containerPort: 9100}
          {{- include "torchfs.cluster.nodeProbes" . | nindent 10 }}
          resources: {{ toJson .Values.store.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: store-secret, mountPath: /secrets/store, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "store-secret" "name" (include "torchfs.storeSecretName" .)) | indent 10 | trim }}
  volumeClaimTemplates:
    - {{ include "torchfs.cluster.claimTemplate" $store | indent 6 | trim }}
{{- end }}
