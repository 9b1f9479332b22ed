{{- define "kvstore.labels" -}}
app.kubernetes.io/name: kvstore
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes, and not the backup pods. */}}
{{- define "kvstore.nodeLabels" -}}
{{ include "kvstore.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "kvstore.clientHost" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Each node's DNS name is its pod's name in this domain. */}}
{{- define "kvstore.peerDomain" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Settings of every pod. */}}
{{- define "kvstore.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false # otherwise a Service named kv would add KV_* variables to the environment
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ .Values.image.pullSecrets | default list | toJson }}
nodeSelector: {{ .Values.nodeSelector | default dict | toJson }}
tolerations: {{ .Values.tolerations | default list | toJson }}
{{- end }}

{{/* For the Jobs that a deployment may wait for. The sidecar of a service mesh would keep them from finishing. */}}
{{- define "kvstore.jobPodMetadata" -}}
labels:
  {{- include "kvstore.labels" . | nindent 2 }}
  sidecar.istio.io/inject: "false"
annotations: { linkerd.io/inject: disabled }
{{- end }}

{{/* Settings of every container. */}}
{{- define "kvstore.container" -}}
{{- $repository := required "set image.repository to an image built from deploy/Dockerfile" .Values.image.repository -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
{{- /* Helm reads a numeric tag such as 20260301 from stored values as a float, which would print with an exponent. */ -}}
image: "{{ $repository }}:{{ kindIs "string" $tag | ternary $tag (int64 $tag) }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Makes kv-client and kv-admin act as the user root. */}}
{{- define "kvstore.rootEnv" -}}
- { name: KV_CACERT, value: /etc/kvstore/root/ca.crt }
- { name: KV_CERT, value: /etc/kvstore/root/tls.crt }
- { name: KV_KEY, value: /etc/kvstore/root/tls.key }
{{- end }}

{{- define "kvstore.rootVolume" -}}
- name: root-tls
  secret:
    secretName: {{ .Values.tls.rootSecret | default (print .Release.Name "-client-root") }}
    defaultMode: 0440
{{- end }}

{{- define "kvstore.backupVolume" -}}
- name: backups
  persistentVolumeClaim:
    claimName: {{ .Values.backup.existingClaim | default (print .Release.Name "-backups") }}
{{- end }}
