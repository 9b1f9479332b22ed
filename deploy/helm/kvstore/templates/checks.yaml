{{- /* Refuses settings and upgrades that would break the cluster. Renders nothing. */}}
{{- $replicas := int .Values.replicas }}
{{- /* Kubernetes limits a CronJob's name to 52 characters, and ours is the release name plus "-backup". */}}
{{- if gt (len .Release.Name) 45 }}
  {{- fail "the release name must have at most 45 characters" }}
{{- end }}
{{- if and .Values.restoreFrom (ne $replicas 1) }}
  {{- fail "restoreFrom needs replicas=1; clear it when you scale up" }}
{{- end }}
{{- if ne (empty .Values.tls.nodeSecret) (empty .Values.tls.rootSecret) }}
  {{- fail "set both tls.nodeSecret and tls.rootSecret, or neither" }}
{{- end }}
{{- /* Pods that all start empty found a new cluster, and scaling up would bring the old one back beside it. */}}
{{- $claimed := list }}
{{- range $id := untilStep 1 (int (add $replicas 5)) 1 }}{{/* four more pods cover a cluster of five */}}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $.Release.Name $id) }}
    {{- $claimed = append $claimed $id }}
  {{- end }}
{{- end }}
{{- if and $claimed (gt (first $claimed) $replicas) }}
  {{- fail (printf "with replicas=%d a new cluster would start beside the earlier one whose data is in the claim data-%s-%d; set replicas as it was to bring it back. Those claims may hold the last copy of its data: delete them, for all its nodes, only to discard it" $replicas .Release.Name (first $claimed)) }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  {{- if eq $.Values.tls.enabled (has "--insecure" (first .spec.template.spec.containers).args) }}
    {{- fail "tls.enabled cannot change in a rolling update; uninstall, which keeps the data, and install again" }}
  {{- end }}
  {{- /* Scaling down may delete only the pods of removed members, which are not ready. A pod's number is its node id. */}}
  {{- range $id := untilStep (int .spec.replicas) $replicas -1 }}
    {{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Release.Name $id) }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") }}
        {{- fail (printf "node %d is still a member; run 'kv-client member remove %d' and wait until its pod is not ready" $id $id) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
