{{- /*
Records outside the volumes that the cluster exists. From then on the nodes run with --require-init, so that pods whose
volumes are all empty form no new cluster.

A Job writes the record through the Kubernetes API, because `lookup` and hooks do not work with every deployment tool.
*/}}
{{- $name := print .Release.Name "-founded" }}
{{- define "kvstore.foundedPod" -}}
metadata: {{- include "kvstore.jobPodMetadata" . | nindent 2 }}
spec:
  {{- omit (include "kvstore.pod" . | fromYaml) "automountServiceAccountToken" | toYaml | nindent 2 }}
  serviceAccountName: {{ .Release.Name }}-founded
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
    - name: record
      {{- include "kvstore.container" . | nindent 6 }}
      command: [python3, -c, {{ .Files.Get "files/record_founding.py" | toJson }}]
      args: [{{ quote .Release.Namespace }}, {{ quote .Release.Name }}]
      resources:
        requests: { cpu: 10m, memory: 32Mi }
        limits: { cpu: 500m, memory: 128Mi } # a ResourceQuota may require limits
{{- end }}
# The chart gives this ConfigMap no data, so upgrades and rollbacks leave the key that the Job adds.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
{{- if not .Values.disableRbac }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ quote .Release.Name }}], verbs: [get] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
{{- $pod := include "kvstore.foundedPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  # The pod of a Job cannot be changed, so each version of the pod gets a Job of its own.
  name: {{ $name }}-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  backoffLimit: 1000 # evictions count as failures
  template: {{- $pod | nindent 4 }}
{{- end }}
