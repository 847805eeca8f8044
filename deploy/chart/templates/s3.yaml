{{- if .Values.s3.enabled }}
{{- $s3 := dict "root" . "component" "s3" }}
{{- $directory := required "s3.enabled needs s3.directory, whose subdirectories are the buckets" .Values.s3.directory }}
{{- $keys := required "s3.enabled needs s3.keysSecret, a Secret with the access keys" .Values.s3.keysSecret }}
{{- $token := required "s3.enabled needs s3.tokenSecret, a Secret with a token of the cluster" .Values.s3.tokenSecret }}
{{- if not (or .Values.s3.tlsSecret .Values.s3.insecure) }}
{{- fail "s3.enabled needs s3.tlsSecret, or s3.insecure=true for plain HTTP" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  {{- include "torchfs.cluster.metadata" $s3 | nindent 2 }}
spec:
  selector:
    {{- include "torchfs.cluster.selector" $s3 | nindent 4 }}
  ports: [{name: s3, port: 9000, targetPort: s3}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "torchfs.cluster.metadata" $s3 | nindent 2 }}
spec:
  maxUnavailable: 1
  # A gateway that cannot start must not hold a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "torchfs.cluster.selector" $s3 | nindent 6 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "torchfs.cluster.metadata" $s3 | nindent 2 }}
spec:
  replicas: {{ .Values.s3.replicas }}
  selector:
    matchLabels:
      {{- include "torchfs.cluster.selector" $s3 | nindent 6 }}
  template:
    metadata:
      {{- include "torchfs.cluster.nodePodMetadata" $s3 | nindent 6 }}
    spec:
      {{- include "torchfs.cluster.podSettings" $s3 | nindent 6 }}
      {{- include "torchfs.cluster.spread" $s3 | nindent 6 }}
      # Requests get 20 seconds to finish.
      terminationGracePeriodSeconds: 40
      initContainers:
        - name: connect
          {{- include "torchfs.cluster.containerSettings" . | nindent 10 }}
          command: [sh, -c, 'exec torchfs connect - </secrets/token/token']
          resources: {{ toJson .Values.s3.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /secrets/token, readOnly: true}
      containers:
        - name: s3
          {{- include "torchfs.cluster.containerSettings" . | nindent 10 }}
          command:
            - torchfs
            - s3
            - {{ quote $directory }}
            - --keys=/secrets/s3/keys
            - --listen=[::]:9000
            - --metrics=[::]:9100
            - --memory={{ .Values.s3.memory }}
            {{- range .Values.s3.domains }}
            - {{ printf "--domain=%s" . | quote }}
            {{- end }}
            {{- if .Values.s3.tlsSecret }}
            - --tls-cert=/secrets/tls/tls.crt
            - --tls-key=/secrets/tls/tls.key
            {{- else }}
            - --insecure
            {{- end }}
          ports: [{name: s3, containerPort: 9000}, {name: metrics, containerPort: 9100}]
          {{- include "torchfs.cluster.nodeProbes" . | nindent 10 }}
          resources: {{ toJson .Values.s3.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: keys, mountPath: /secrets/s3, readOnly: true}
            {{- if .Values.s3.tlsSecret }}
            - {name: tls, mountPath: /secrets/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "token" "name" $token) | indent 10 | trim }}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "keys" "name" $keys) | indent 10 | trim }}
        {{- with .Values.s3.tlsSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 288}} # 0440
        {{- end }}
{{- end }}
