apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "kvstore.labels" . | fromYaml) .Values.service.labels | toJson }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.extraSpec }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  selector: {{- include "kvstore.nodeLabels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379{{ with .Values.service.nodePort }}, nodePort: {{ . }}{{ end }} }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "kvstore.nodeLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other to become ready
  selector: {{- include "kvstore.nodeLabels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379 }
    - { name: peer, port: 2380 }
    - { name: metrics, port: 2381 }
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "kvstore.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "kvstore.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        # Give each cluster its own job name. Name each instance after its pod, because a pod's IP address can change.
        - { targetLabel: job, replacement: kvstore-{{ .Release.Namespace }}-{{ .Release.Name }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
