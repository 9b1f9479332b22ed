{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "kvstore.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 2380 }]
      from:
        - podSelector:
            matchLabels: {{- include "kvstore.nodeLabels" . | nindent 14 }}
    - ports: [{ port: 2379 }]
      {{- with .Values.networkPolicy.clientsFrom }}
      from: {{ append . (dict "podSelector" (dict "matchLabels" (include "kvstore.labels" $ | fromYaml))) | toJson }}
      {{- end }}
    - ports: [{ port: 2381 }]
      from: {{ toJson .Values.networkPolicy.metricsFrom }}
{{- end }}
