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
    {{- $release := dict "podSelector" (dict "matchLabels" (include "kvstore.labels" . | fromYaml)) }}
    {{- range $port, $sources := dict "2379" .Values.networkPolicy.clientsFrom "2381" .Values.networkPolicy.metricsFrom }}
    - ports: [{ port: {{ $port }} }]
      {{- if and $sources (kindIs "slice" $sources) }}
      from: {{ append $sources $release | toJson }}
      {{- end }}
    {{- end }}
{{- end }}
