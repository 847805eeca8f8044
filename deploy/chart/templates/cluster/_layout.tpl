{{/* The data of the ConfigMap in layout.yaml before this install or upgrade, as JSON. Without access to Kubernetes it is empty. */}}
{{- define "torchfs.cluster.earlierLayout" -}}
{{ lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-layout" (include "torchfs.fullname" .)) | dig "data" dict | toJson }}
{{- end }}

{{/* The number of storage pods so far, or 0. It includes those that `kubectl scale` has added, but not those that a failed
upgrade has only recorded. */}}
{{- define "torchfs.cluster.earlierStoreReplicas" -}}
{{- $name := printf "%s-store" (include "torchfs.fullname" .) -}}
{{- $count := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int -}}
{{- range untilStep $count (include "torchfs.cluster.earlierLayout" . | fromJson | dig "storeReplicas" 0 | int) 1 -}}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) -}}
{{- $count = add1 . -}}
{{- end -}}
{{- end -}}
{{ $count }}
{{- end }}

{{/* The names of the storage pods that this upgrade removes, separated by spaces. */}}
{{- define "torchfs.cluster.removedStorePods" -}}
{{- range untilStep (int .Values.store.replicas) (include "torchfs.cluster.earlierStoreReplicas" . | int) 1 -}}
{{ include "torchfs.fullname" $ }}-store-{{ . }}{{ " " }}
{{- end -}}
{{- end }}

{{/* When Helm looks for storage pods to drain. An upgrade that is known to remove none needs no Job. */}}
{{- define "torchfs.cluster.shrinkEvents" -}}
pre-rollback
{{- if or (not (include "torchfs.seesCluster" .)) (include "torchfs.cluster.removedStorePods" .) }},pre-upgrade{{ end -}}
{{- end }}

{{/* Refuses values that do not fit each other or the stored data. */}}
{{- define "torchfs.cluster.checkLayout" -}}
{{- $name := include "torchfs.fullname" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $code := .Values.cluster.erasureCode -}}
{{- $stores := int .Values.store.replicas -}}
{{- $shards := add (splitList "+" $code | first) (splitList "+" $code | last) -}}
{{- if lt $stores $shards -}}
{{- fail (printf "store.replicas is %d, but the erasure code %s needs at least %d storage nodes" $stores $code $shards) -}}
{{- end -}}
{{- $unavailable := dig "maxUnavailable" 1 .Values.store | int -}}
{{- if gt $unavailable (splitList "+" $code | last | max 1) -}}
{{- fail (printf "store.maxUnavailable is %d, but files with the erasure code %s are unreadable without that many storage nodes" $unavailable $code) -}}
{{- end -}}

{{- if eq .Values.meta.spread "required" -}}
{{- $taken := dict -}}
{{- range until (int .Values.meta.replicas) -}}
{{- with lookup "v1" "Pod" $namespace (printf "%s-meta-%d" $name .) | dig "spec" "nodeName" "" -}}
{{- if hasKey $taken . -}}
{{- fail (printf "meta.spread is required, but two metadata pods run on the node %s, and one might not start again: set meta.spread=preferred, or move one first" .) -}}
{{- end -}}
{{- $_ := set $taken . true -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- with include "torchfs.cluster.earlierLayout" . | fromJson -}}
{{- if ne (int .metaReplicas) (int $.Values.meta.replicas) -}}
{{- fail (printf "meta.replicas is %d, but this cluster has %s metadata nodes, and the chart cannot change their number" (int $.Values.meta.replicas) .metaReplicas) -}}
{{- end -}}
{{- if ne .erasureCode $code -}}
{{- fail (printf "cluster.erasureCode is %s, but this cluster was created with %s: keep that value, and use `torchfs policy set` for new files" $code .erasureCode) -}}
{{- end -}}
{{- $earlierStores := include "torchfs.cluster.earlierStoreReplicas" $ | int -}}
{{- if and $.Release.IsInstall (lt $stores $earlierStores) -}}
{{- fail (printf "store.replicas is %d, but the volumes of %d storage nodes have data: install with store.replicas=%d, then scale down with an upgrade" $stores $earlierStores $earlierStores) -}}
{{- end -}}
{{- range untilStep $earlierStores $stores 1 -}}
{{- $pod := printf "%s-store-%d" $name . -}}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s" $pod) -}}
{{- fail (printf "the claim data-%s is left from an earlier storage node. If `torchfs node ls` no longer lists %s, run `kubectl -n %s delete pvc data-%s`. If it does, files need that volume: first run `kubectl -n %s scale statefulset %s-store --replicas=%d`" $pod $pod $namespace $pod $namespace $name (add1 .)) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- range $component := list "meta" "store" -}}
{{- $size := (index $.Values $component).size -}}
{{- $earlierSize := include "torchfs.cluster.earlierLayout" $ | fromJson | dig (printf "%sSize" $component) $size -}}
{{- if and $.Release.IsInstall (ne $size $earlierSize) -}}
{{- fail (printf "%s.size is %s, but the volumes of the earlier install have %s: install with that size" $component $size $earlierSize) -}}
{{- end -}}
{{- with lookup "apps/v1" "StatefulSet" $namespace (printf "%s-%s" $name $component) -}}
{{- if ne $size $earlierSize -}}
{{- fail (printf "%s.size is %s, but the volumes have %s, and Kubernetes cannot change that in a StatefulSet: enlarge each claim, run `kubectl -n %s delete statefulset %s --cascade=orphan`, and upgrade again" $component $size $earlierSize $namespace .metadata.name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
