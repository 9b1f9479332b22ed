# See docs/guides/kubernetes.md.

# Three nodes tolerate one failure, and five tolerate two. Remove members before you lower this.
replicas: 3

image:
  repository: "" # required: build deploy/Dockerfile and push it to your registry
  tag: "" # by default the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: [] # such as [{name: registry-login}]

# Further flags of kv-server, such as [--election-timeout-ms=2000].
extraArgs: []

# Each node's volume. Leave room for three times the data, since each snapshot is a full copy of the database.
# These settings cannot be changed after installation.
storage:
  size: 32Gi
  className: "" # by default the cluster's default class

tls:
  enabled: true # cannot be changed after installation
  requireClientCertificate: true # if false, enable authentication, or anyone can connect
  users: [] # each gets a client certificate in the Secret RELEASE-client-USER, as root always does
  extraHosts: [] # further DNS names at which clients reach the nodes
  days: 1825 # every `helm upgrade` renews the certificates; the CA lasts ten years
  # To bring your own certificates, name two Secrets with the keys ca.crt, tls.crt and tls.key.
  nodeSecret: ""
  rootSecret: ""

backup:
  enabled: true
  schedule: "17 */6 * * *"
  keep: 8
  size: 80Gi # must have room for one more backup than `keep`
  className: ""
  existingClaim: "" # use this PersistentVolumeClaim instead of creating one
  shell: false # run the pod RELEASE-backup-shell, for `kubectl cp` to and from /backups

# A file on the backup volume from which to create the cluster. Needs replicas: 1 and an empty data volume.
restoreFrom: ""

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

antiAffinity:
  required: true # if false, nodes may share a machine, as they must in kind or minikube
  topologyKey: kubernetes.io/hostname

# A node uses about one core. A CPU limit would delay its heartbeats.
resources:
  requests: { cpu: 500m, memory: 512Mi }

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }

podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
clusterDomain: cluster.local
