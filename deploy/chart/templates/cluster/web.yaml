{{- if and .Values.cluster.enabled .Values.web.enabled }}
{{- $web := dict "root" . "component" "web" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "torchfs.cluster.metadata" $web | nindent 2 }}
spec:
  selector:
    {{- include "torchfs.cluster.selector" $web | nindent 4 }}
  ports: [{name: http, port: 8080, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "torchfs.cluster.metadata" $web | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "torchfs.cluster.selector" $web | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "torchfs.cluster.selector" $web | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: web
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      {{- include "torchfs.cluster.podSettings" $web | nindent 6 }}
      initContainers:
        - {{ include "torchfs.cluster.adminContainer" (dict "root" . "component" "connect" "script" "connect") | indent 10 | trim }}
      containers:
        - name: web
          {{- include "torchfs.cluster.containerSettings" . | nindent 10 }}
          command: [torchfs, web, "--listen=[::]:8080", --key-file=/secrets/web/key]
          ports: [{name: http, containerPort: 8080}]
          # Also ready while the cluster is down, because the page then says so.
          readinessProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 6
          resources: {{ toJson .Values.web.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: key, mountPath: /secrets/web, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "admin-secret" "name" (include "torchfs.adminSecretName" .)) | indent 10 | trim }}
        - {{ include "torchfs.cluster.secretVolume" (dict "key" "key" "name" (include "torchfs.webSecretName" .)) | indent 10 | trim }}
{{- end }}
