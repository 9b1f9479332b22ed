{{- /* Refuses settings and upgrades that would break the cluster. Renders nothing. */}}
{{- $replicas := int .Values.replicas }}
{{- /* Kubernetes limits a CronJob's name to 52 characters, and the backup CronJob's name is the release name plus "-backup". */}}
{{- if gt (len .Release.Name) 45 }}
  {{- fail "the release name must have at most 45 characters" }}
{{- end }}
{{- if and .Values.restoreFrom (ne $replicas 1) }}
  {{- fail "restoreFrom needs replicas=1; clear restoreFrom when you scale up" }}
{{- end }}
{{- if ne (empty .Values.tls.nodeSecret) (empty .Values.tls.rootSecret) }}
  {{- fail "set both tls.nodeSecret and tls.rootSecret, or neither" }}
{{- end }}
{{- /*
`--set` drops a list entry whose value is empty, so an empty list must not admit everyone. The exception is the default
values of chart 1.0.0, which `--reuse-values` brings along. They have empty lists, and no `disableRbac`.
*/}}
{{- range $name := list "clientsFrom" "metricsFrom" }}
  {{- if and $.Values.networkPolicy.enabled (hasKey $.Values "disableRbac") (empty (get $.Values.networkPolicy $name)) }}
    {{- fail (printf "networkPolicy.%s is an empty list, perhaps because the value in its entry is empty; list who may connect, or set networkPolicy.%s=anyone" $name $name) }}
  {{- end }}
{{- end }}
{{- /*
Fail if none of the pods has a volume yet, but higher-numbered volumes exist. An example is replicas=1 when only the
claims of pods 2 and 3 remain. The empty pods would create a new cluster, and scaling up later would bring the old
cluster back beside it.
*/}}
{{- $claimed := list }}
{{- range $id := untilStep 1 (int (add $replicas 5)) 1 }}{{/* look four ids beyond `replicas`, enough to find an old cluster of five */}}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $.Release.Name $id) }}
    {{- $claimed = append $claimed $id }}
  {{- end }}
{{- end }}
{{- if and $claimed (gt (first $claimed) $replicas) }}
  {{- fail (printf "with replicas=%d a new cluster would start beside the earlier one whose data is in the claim data-%s-%d; to bring the earlier cluster back, set replicas to its previous value. Its claims may hold the last copy of its data, so delete them only if you want to discard that cluster, and then delete the claims of all its nodes" $replicas .Release.Name (first $claimed)) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- if ne $.Values.tls.enabled (has "--certs-dir=/etc/kvstore/node" (first .spec.template.spec.containers).args) }}
    {{- fail "tls.enabled cannot change in a rolling update; uninstall, which keeps the data, and install again" }}
  {{- end }}
  {{- /* Refuse to scale down if that would delete a ready pod. The pod of a removed member is not ready. A pod's number is its node id. */}}
  {{- range $id := untilStep (int .spec.replicas) $replicas -1 }}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name $id) }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") }}
        {{- fail (printf "node %d is still a member; run 'kv-client member remove %d' and wait until its pod is not ready" $id $id) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
