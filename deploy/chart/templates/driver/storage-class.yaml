{{- if and .Values.driver.enabled .Values.driver.storageClass.create }}
{{- $class := .Values.driver.storageClass }}
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $class.name }}
  labels:
    {{- include "torchfs.labels" . | nindent 4 }}
provisioner: csi.torchfs.io
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy }}
mountOptions: {{ toJson $class.mountOptions }}
{{- with $class.parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ quote $key }}: {{ quote $value }}
  {{- end }}
{{- end }}
{{- end }}
