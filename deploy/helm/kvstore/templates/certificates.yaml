{{- if and .Values.tls.enabled (not .Values.tls.nodeSecret) }}
{{- /* The CA is created once. Every upgrade issues new certificates, which running nodes reload. */}}
{{- $name := .Release.Name }}
{{- $ca := "" }}
{{- with lookup "v1" "Secret" .Release.Namespace (print $name "-ca") }}
  {{- $ca = buildCustomCert (index .data "tls.crt") (index .data "tls.key") }}
{{- else }}
  {{- if .Release.IsUpgrade }}
    {{- fail (printf "cannot read the Secret %s-ca, and a new CA would lock out every client; for a dry run, use --dry-run=server" $name) }}
  {{- end }}
  {{- $ca = genCAWithKey (print $name " CA") 3650 (genPrivateKey "ecdsa") }}
{{- end }}

{{- /* The wildcard covers nodes that are added later. Client certificates contain no host names, so a client cannot pose as a node. */}}
{{- $service := print $name "." .Release.Namespace }}
{{- $hosts := list (print "*." (include "kvstore.peerDomain" .)) (include "kvstore.clientHost" .) }}
{{- $hosts = concat $hosts (list $name $service (print $service ".svc") "localhost") .Values.tls.extraHosts }}
{{- $days := int .Values.tls.days }}
{{- $node := genSignedCertWithKey "kvstore node" (list "127.0.0.1" "::1") $hosts $days $ca (genPrivateKey "ecdsa") }}
{{- $certificates := dict "ca" $ca "node" $node }}
{{- range append .Values.tls.users "root" }}
  {{- $_ := set $certificates (print "client-" .) (genSignedCertWithKey . nil nil $days $ca (genPrivateKey "ecdsa")) }}
{{- end }}

{{- range $suffix, $certificate := $certificates }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-{{ $suffix }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
  {{- if eq $suffix "ca" }}
  annotations: { helm.sh/resource-policy: keep }
  {{- end }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
{{- end }}
{{- end }}
