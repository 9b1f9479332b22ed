{{- $domain := include "kvstore.peerDomain" . }}
{{- $peers := list }}
{{- range $id := untilStep 1 (int (add1 .Values.replicas)) 1 }}
  {{- $peers = append $peers (printf "%d=%s-%d.%s:2380" $id $.Release.Name $id $domain) }}
{{- end }}
# A new cluster forms only if no node in this list has any data. The list is in a ConfigMap rather than in the pod
# template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "kvstore.labels" . | nindent 4 }}
data:
  peers: {{ join "," $peers | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  ordinals: { start: 1 } # a pod's number is its node id
  serviceName: {{ .Release.Name }}-peers
  # Start all pods at once, because no pod becomes ready without a quorum. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "kvstore.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "kvstore.nodeLabels" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "kvstore.pod" . | nindent 6 }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      topologySpreadConstraints: {{ toJson .Values.topologySpreadConstraints }}
      affinity:
        podAntiAffinity:
          {{- $selector := dict "matchLabels" (include "kvstore.nodeLabels" . | fromYaml) }}
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" $selector }}
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - { weight: 100, podAffinityTerm: {{ toJson $term }} }
          {{- end }}
      {{- if .Values.restoreFrom }}
      initContainers:
        - name: restore
          {{- include "kvstore.container" . | nindent 10 }}
          command: [kv-admin, restore]
          args:
            - "/backups/{{ .Values.restoreFrom }}"
            - --data-dir=/var/lib/kvstore
            - --skip-existing
            {{- if .Values.restoreIdentitySecret }}
            - --identity=/etc/kvstore/restore/identity
            {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/kvstore }
            - { name: tmp, mountPath: /tmp }
            - { name: backups, mountPath: /backups, readOnly: true }
            {{- if .Values.restoreIdentitySecret }}
            - { name: restore-identity, mountPath: /etc/kvstore/restore, readOnly: true }
            {{- end }}
      {{- end }}
      containers:
        - name: kvstore
          {{- include "kvstore.container" . | nindent 10 }}
          command: [kv-server]
          args:
            - --auto-join
            {{- if .Values.requireInit }}
            - --require-init
            {{- end }}
            - --data-dir=/var/lib/kvstore
            # Listen on all addresses, because the pod's own DNS name may not resolve yet.
            - --listen-client=0.0.0.0:2379
            - --listen-peer=0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if .Values.tls.enabled }}
            - --certs-dir=/etc/kvstore/node
            - --cert-file=/etc/kvstore/node/tls.crt
            - --key-file=/etc/kvstore/node/tls.key
            - --peer-cert-file=/etc/kvstore/node/tls.crt
            - --peer-key-file=/etc/kvstore/node/tls.key
            # A shared CA may also sign the certificates of unrelated servers, so a peer must have a certificate for
            # node 1's host name. All nodes use the same certificate, which is valid for that name.
            - --peer-cert-allowed-hostname={{ .Release.Name }}-1.{{ $domain }}
            - --client-cert-auth={{ .Values.tls.requireClientCertificate }}
            {{- else }}
            - --insecure
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: KV_ID
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            - name: KV_PEERS
              valueFrom:
                configMapKeyRef: { name: {{ .Release.Name }}-peers, key: peers }
            - name: KV_REQUIRE_INIT # see founded.yaml
              valueFrom:
                configMapKeyRef: { name: {{ .Release.Name }}-founded, key: founded, optional: true }
            # For `kubectl exec POD -- kv-client`.
            - { name: KV_ENDPOINTS, value: "{{ .Release.Name }}-$(KV_ID).{{ $domain }}:2379" }
            {{- if .Values.tls.enabled }}
            {{- include "kvstore.rootEnv" . | nindent 12 }}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          envFrom: {{ toJson .Values.extraEnvFrom }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          startupProbe: # allows 30 minutes for loading a large database
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          livenessProbe: # passes even without a quorum, because restarting the pod would not restore the quorum
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 15
            timeoutSeconds: 10
            failureThreshold: 20
          readinessProbe: # passes once the node votes and has caught up
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/kvstore }
            - { name: tmp, mountPath: /tmp }
            {{- if .Values.tls.enabled }}
            - { name: node-tls, mountPath: /etc/kvstore/node, readOnly: true }
            - { name: root-tls, mountPath: /etc/kvstore/root, readOnly: true }
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        {{- if .Values.tls.enabled }}
        - name: node-tls
          secret:
            secretName: {{ .Values.tls.nodeSecret | default (print .Release.Name "-node") }}
            defaultMode: 0440
        {{- include "kvstore.rootVolume" . | nindent 8 }}
        {{- end }}
        {{- if .Values.restoreFrom }}
        {{- include "kvstore.backupVolume" . | nindent 8 }}
        {{- with .Values.restoreIdentitySecret }}
        - name: restore-identity
          secret: { secretName: {{ quote . }}, defaultMode: 0440 }
        {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvstore.nodeLabels" . | nindent 6 }}
