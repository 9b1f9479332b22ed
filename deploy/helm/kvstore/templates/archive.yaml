{{- if (.Values.archive).url }}
{{- if and .Values.archive.encryptTo (float64 .Values.archive.drillHours) }}
  {{- fail "a trial restore needs the private key, which the archiver does not have; with archive.encryptTo, set archive.drillHours=0" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-archive
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  strategy: { type: Recreate } # a new archiver would be refused while the old archiver still runs
  selector:
    matchLabels:
      {{- include "kvstore.labels" . | nindent 6 }}
      app.kubernetes.io/component: archive
  template:
    metadata:
      labels:
        {{- include "kvstore.labels" . | nindent 8 }}
        app.kubernetes.io/component: archive
    spec:
      {{- include "kvstore.pod" . | nindent 6 }}
      containers:
        - name: archive
          {{- include "kvstore.container" . | nindent 10 }}
          command: [kv-admin, archive]
          args:
            - "{{ include "kvstore.clientHost" . }}:2379"
            - {{ quote .Values.archive.url }}
            {{- if not (kindIs "invalid" .Values.archive.keepHours) }}
            - --keep-hours={{ .Values.archive.keepHours }}
            {{- end }}
            - --drill-hours={{ .Values.archive.drillHours | default 0 }}
            {{- range .Values.archive.encryptTo }}
            - {{ print "--encrypt-to=" . | quote }}
            {{- end }}
            - --metrics-port=2382
          ports:
            - { name: metrics, containerPort: 2382 }
          {{- with .Values.archive.secret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          {{- if .Values.tls.enabled }}
          env: {{- include "kvstore.rootEnv" . | nindent 12 }}
          {{- end }}
          resources:
            requests: { cpu: 100m, memory: 256Mi }
          volumeMounts:
            - { name: scratch, mountPath: /tmp } # for a backup before its upload, and for trial restores
            {{- if .Values.tls.enabled }}
            - { name: root-tls, mountPath: /etc/kvstore/root, readOnly: true }
            {{- end }}
      volumes:
        - { name: scratch, emptyDir: {} }
        {{- if .Values.tls.enabled }}
        {{- include "kvstore.rootVolume" . | nindent 8 }}
        {{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}-archive
  labels: {{ merge (include "kvstore.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels:
      {{- include "kvstore.labels" . | nindent 6 }}
      app.kubernetes.io/component: archive
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        # The job name must not contain "kvstore", because the rules in alerts.yml would treat the archiver as a node.
        - { targetLabel: job, replacement: kv-archive }
        # Keep the same labels when the pod is replaced. KvstoreArchiveWindowShrank compares a series with its own past,
        # so it would otherwise miss a gap that arises between two pods.
        - { targetLabel: instance, replacement: {{ .Release.Name }}-archive }
        - { action: labeldrop, regex: pod }
{{- end }}
{{- end }}
