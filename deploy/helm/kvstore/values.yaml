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
# Additions to the nodes' pods, in the syntax of a pod specification.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# The Service for clients. List the names of a load balancer in tls.extraHosts.
service:
  type: ClusterIP
  annotations: {}
  labels: {}
  nodePort: null # by default Kubernetes picks one
  extraSpec: {} # such as {loadBalancerSourceRanges: [192.0.2.0/24], externalTrafficPolicy: Local}

# Only nodes may connect to the peer port. Takes effect if the cluster's network plugin enforces policies.
networkPolicy:
  enabled: true
  # Who may connect to the other ports, such as [{podSelector: {matchLabels: {app: shop}}}]. Empty means anyone.
  clientsFrom: [] # the release's own pods always may
  metricsFrom: []

# Each node's volume needs 5 times the quota plus 256 MiB. The quota is 8 GiB by default (--quota-backend-bytes).
# These settings cannot be changed after installation.
storage:
  size: 44Gi # the file system keeps some for itself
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
  size: 180Gi # must hold one more backup than `keep`; that of a full, busy store can take 2.5 times the quota
  className: ""
  existingClaim: "" # use this PersistentVolumeClaim instead of creating one
  shell: false # run the pod RELEASE-backup-shell, for `kubectl cp` to and from /backups

# Continuous backup; see docs/guides/point-in-time.md.
archive:
  url: "" # such as s3://bucket/prefix; empty disables the archiver
  secret: "" # a Secret with environment variables, such as AWS_ACCESS_KEY_ID or KV_USER
  keepHours: null # how far back a restore must be possible; null keeps what the archive has recorded, and a new one gets 48
  drillHours: 0 # time between trial restores, which need a node's memory and disk space; 0 disables them

# A file on the backup volume from which to create the cluster. Needs replicas: 1 and an empty data volume.
restoreFrom: ""

# Needs the Prometheus Operator. With archive.url, this also adds a PodMonitor for the archiver.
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
podLabels: {}
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
clusterDomain: cluster.local
