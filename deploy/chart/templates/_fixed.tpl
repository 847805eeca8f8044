{{/* Not empty if `lookup` works. It does not in `helm template`, and so not in Argo CD. */}}
{{- define "torchfs.seesCluster" -}}
{{- if lookup "v1" "ConfigMap" .Release.Namespace "" }}yes{{ end -}}
{{- end }}

{{/* The values that cannot change while their object exists, as the YAML list `values`. `torchfs.checkFixed` compares them
before an upgrade, and `torchfs-csi check-fixed` where no template can. Those with `lookup` are for both. */}}
{{- define "torchfs.fixedValues" -}}
{{- $name := include "torchfs.fullname" . -}}
{{- $namespace := .Release.Namespace -}}
values:
{{- if .Values.cluster.enabled }}
{{- $layout := printf "/api/v1/namespaces/%s/configmaps/%s-layout" $namespace $name }}
  - {name: meta.replicas, object: {{ $layout }}, field: /data/metaReplicas, wanted: {{ quote .Values.meta.replicas }}, remedy: keep that value}
  - {name: cluster.erasureCode, object: {{ $layout }}, field: /data/erasureCode, wanted: {{ quote .Values.cluster.erasureCode }}, remedy: keep that value}
{{- range $component := list "meta" "store" }}
{{- $values := index $.Values $component }}
{{- $set := printf "%s-%s" $name $component }}
  - name: {{ $component }}.size
    object: /apis/apps/v1/namespaces/{{ $namespace }}/statefulsets/{{ $set }}
    field: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
    wanted: {{ $values.size }}
    remedy: keep that value, or to enlarge the claims, first run `kubectl -n {{ $namespace }} delete statefulset {{ $set }} --cascade=orphan`
  - name: {{ $component }}.storageClass
    object: /apis/apps/v1/namespaces/{{ $namespace }}/statefulsets/{{ $set }}
    lookup: [apps/v1, StatefulSet, {{ quote $namespace }}, {{ $set }}]
    field: /spec/volumeClaimTemplates/0/spec/storageClassName
    wanted: {{ $values.storageClass | default nil | toJson }}
    remedy: to change it for new claims, first run `kubectl -n {{ $namespace }} delete statefulset {{ $set }} --cascade=orphan`
{{- end }}
{{- end }}
{{- if .Values.driver.enabled }}
  - name: driver.inlineVolumes
    object: /apis/storage.k8s.io/v1/csidrivers/csi.torchfs.io
    lookup: [storage.k8s.io/v1, CSIDriver, "", csi.torchfs.io]
    field: /spec/volumeLifecycleModes
    wanted: {{ include "torchfs.driver.lifecycleModes" . }}
    remedy: first run `kubectl delete csidriver csi.torchfs.io`, while no pod uses a volume
{{- $class := .Values.driver.storageClass }}
{{- if $class.create }}
{{- $parameters := dict }}
{{- range $key, $value := $class.parameters }}{{ $_ := set $parameters $key (toString $value) }}{{ end }}
{{- range $field, $wanted := dict "parameters" ($parameters | default nil) "reclaimPolicy" $class.reclaimPolicy }}
  - name: driver.storageClass.{{ $field }}
    object: /apis/storage.k8s.io/v1/storageclasses/{{ $class.name }}
    lookup: [storage.k8s.io/v1, StorageClass, "", {{ quote $class.name }}]
    field: /{{ $field }}
    wanted: {{ toJson $wanted }}
    remedy: first run `kubectl delete storageclass {{ $class.name }}`. Existing volumes keep their settings
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "torchfs.checkFixed" -}}
{{- range $value := (include "torchfs.fixedValues" . | fromYaml).values -}}
{{- with $value.lookup -}}
{{- with $present := lookup (index . 0) (index . 1) (index . 2) (index . 3) -}}
{{- range splitList "/" $value.field | rest -}}
{{- $present = index $present (eq . "0" | ternary 0 .) -}}
{{- end -}}
{{- if ne (toJson $present) (toJson $value.wanted) -}}
{{- fail (printf "nothing was changed, because %s cannot go from %s to %s: %s" $value.name (toJson $present) (toJson $value.wanted) $value.remedy) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
