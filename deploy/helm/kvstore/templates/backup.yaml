{{- if .Values.backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  suspend: {{ not (empty .Values.restoreFrom) }} # a backup run could delete the file that is being restored
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600 # a stuck job would block all later backups
      template:
        metadata:
          labels: {{- include "kvstore.labels" . | nindent 12 }}
        spec:
          {{- include "kvstore.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "kvstore.container" . | nindent 14 }}
              command: [kv-admin, backup]
              args:
                - "{{ include "kvstore.clientHost" . }}:2379"
                - /backups
                - --keep={{ .Values.backup.keep }}
                {{- range .Values.backup.encryptTo }}
                - {{ print "--encrypt-to=" . | quote }}
                {{- end }}
              env:
                {{- if .Values.tls.enabled }}
                {{- include "kvstore.rootEnv" . | nindent 16 }}
                {{- else }}
                - name: KV_USER # as NAME:PASSWORD; needed once authentication is enabled
                  valueFrom:
                    secretKeyRef: { name: {{ .Release.Name }}-backup-login, key: user, optional: true }
                {{- end }}
              resources:
                requests: { cpu: 100m, memory: 128Mi }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                {{- if .Values.tls.enabled }}
                - { name: root-tls, mountPath: /etc/kvstore/root, readOnly: true }
                {{- end }}
          volumes:
            {{- include "kvstore.backupVolume" . | nindent 12 }}
            {{- if .Values.tls.enabled }}
            {{- include "kvstore.rootVolume" . | nindent 12 }}
            {{- end }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backups
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: { storage: {{ .Values.backup.size }} }
{{- if and .Release.IsInstall (not .Values.restoreFrom) }}
---
# This Job exists to get the backup claim bound. Most storage classes bind a claim only when a pod uses it, and
# `helm install --wait` waits until all claims are bound.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-backup-volume
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  template:
    spec:
      {{- include "kvstore.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          {{- include "kvstore.container" . | nindent 10 }}
          command: [test, -w, /backups]
          volumeMounts:
            - { name: backups, mountPath: /backups }
      volumes: {{- include "kvstore.backupVolume" . | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}
{{- if .Values.backup.shell }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-backup-shell
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  {{- include "kvstore.pod" . | nindent 2 }}
  terminationGracePeriodSeconds: 1
  containers:
    - name: shell
      {{- include "kvstore.container" . | nindent 6 }}
      command: [sleep, infinity]
      volumeMounts:
        - { name: backups, mountPath: /backups }
  volumes: {{- include "kvstore.backupVolume" . | nindent 4 }}
{{- end }}
