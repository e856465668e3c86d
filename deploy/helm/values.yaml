# The values of the chart, with their defaults. See deploy/manual/kubernetes.md.

# standalone, group or cluster. It cannot change after the installation.
mode: standalone
# The name of all objects. The default is that of the release, with -eagledb unless it has that word.
fullnameOverride: ""

image:
  repository: eagledb
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

group:
  # The master name for Sentinel clients.
  name: main
  nodes: 3
cluster:
  primaries: 3
  replicasPerPrimary: 1
# Adds an admission policy by which only `kubectl scale` removes nodes. Use it with `helm template`
# and Argo CD, which cannot see how many nodes run. It needs cluster-wide rights.
scaleDownPolicy: false

auth:
  # A Secret that you create. The default is the name of the objects.
  existingSecret: ""
  passwordKey: password
  # The secret that the nodes of a group or cluster share.
  clusterSecretKey: secret

tls:
  # A Secret with tls.crt, tls.key and ca.crt. With it, clients and nodes must use TLS.
  existingSecret: ""
  # Whether clients need a certificate.
  authClients: false

backup:
  # s3://BUCKET/PREFIX, or file:///PATH on one of extraVolumes.
  url: ""
  # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID.
  existingSecret: ""

# Directives of eagledb.conf. A list gives one line for each item. The default of maxmemory is 80%
# of the memory limit, which leaves room for connections and commits.
config:
  maxmemory-policy: noeviction
  shutdown-timeout: 60

# Requests default to the limits. With whole CPUs and the kubelet's static CPU policy, each shard
# then has its own CPU.
resources:
  limits: {cpu: "2", memory: 4Gi}

# Kubernetes allows no later change of these.
persistence:
  size: 20Gi
  # The default is that of the Kubernetes cluster.
  storageClass: ""
  # Volumes without a CSI driver need ReadWriteOnce.
  accessMode: ReadWriteOncePod

spread:
  # Spreads the nodes over zones, and not only over machines.
  zones: false
  # With DoNotSchedule, a pod waits until the spread can be even.
  whenUnsatisfiable: ScheduleAnyway

# A drain evicts one node at a time, and never a standalone server.
podDisruptionBudget:
  enabled: true

networkPolicy:
  enabled: true
  # Who may connect as a client.
  clients:
    - podSelector: {}
  # Who may connect to the admin port, which has no password.
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 10s
  labels: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# These have the meaning that they have in a pod.
serviceAccountName: ""
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
podLabels: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
