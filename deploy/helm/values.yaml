# The values of the chart, with their defaults. See deploy/manual/kubernetes.md.

# standalone, group or cluster. It cannot change after the installation.
mode: standalone
# The name of all objects. The default is that of the release, with -eagledb unless it has that word.
fullnameOverride: ""
# Labels for all objects and pods.
commonLabels: {}

image:
  repository: eagledb
  # The default is the chart's appVersion.
  tag: ""
  # sha256:..., which takes precedence over the tag.
  digest: ""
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

# The Service for clients. networkPolicy.clients must allow those from outside.
service:
  type: ClusterIP
  annotations: {}

auth:
  # A Secret that you create. The default is the name of the objects.
  existingSecret: ""
  passwordKey: password
  # If the Secret has this key, a node of a group or cluster needs it to join, and not the password.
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

# What pods with empty volumes load if no other pod has data. The first that exists applies.
restore:
  # The latest data of backup.url.
  ifEmpty: false
  # Another backup, which is only read, and optionally a time in it. This implies ifEmpty.
  url: ""
  until: ""
  # The path of a dump.rdb on one of extraVolumes. Remove it after the first start.
  snapshot: ""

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
  # The default is ReadWriteOncePod, and before Kubernetes 1.32 ReadWriteOnce. Volumes without a CSI
  # driver need ReadWriteOnce.
  accessMode: ""
  # A claim for a standalone server, in place of the above.
  existingClaim: ""

spread:
  # Pods prefer different zones in any case. This makes it a constraint, for which all machines
  # need a zone.
  zones: false
  # With DoNotSchedule, a pod waits until the spread can be even.
  whenUnsatisfiable: ScheduleAnyway

# A drain evicts one node at a time.
podDisruptionBudget:
  enabled: true

networkPolicy:
  enabled: true
  # Who may connect as a client.
  clients:
    - podSelector: {}
  # Who may connect to the admin port, whose metrics need no password.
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
