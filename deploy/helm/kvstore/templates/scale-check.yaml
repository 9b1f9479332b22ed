{{- /*
`helm rollback` and Argo CD cannot look at the pods as checks.yaml does. This hook refuses there to delete the pod of a
member. `kubectl apply` runs it as an ordinary Job, which changes nothing.
*/}}
{{- define "kvstore.scaleCheckPod" -}}
metadata: {{- include "kvstore.jobPodMetadata" . | nindent 2 }}
spec:
  {{- include "kvstore.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: check
      {{- include "kvstore.container" . | nindent 6 }}
      command: [python3, -c, {{ .Files.Get "files/check_replicas.py" | toJson }}]
      args: [{{ quote .Release.Name }}, {{ include "kvstore.peerDomain" . | quote }}, {{ quote .Values.replicas }}]
      resources:
        requests: { cpu: 10m, memory: 32Mi }
        limits: { cpu: 500m, memory: 128Mi } # a ResourceQuota may require limits
{{- end }}
{{- $pod := include "kvstore.scaleCheckPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-scale-check-{{ sha256sum $pod | trunc 5 }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    argocd.argoproj.io/hook: PreSync
    argocd.argoproj.io/hook-delete-policy: BeforeHookCreation,HookSucceeded
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template: {{- $pod | nindent 4 }}
