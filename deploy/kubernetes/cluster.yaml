# A cluster of three primaries, each with a replica. See deploy/manual/kubernetes.md.
#   kubectl create secret generic eagledb-cluster --from-literal=password=...
#   kubectl apply --filename deploy/kubernetes/cluster.yaml
# generate.sh writes this file from the chart in deploy/helm.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: eagledb-cluster}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports: [{port: redis}]
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports: [{port: admin}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-cluster}
      ports: [{port: redis}, {port: nodes}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-cluster-roles}
      ports: [{port: redis}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  # A drain evicts one node at a time, and waits until it is ready again.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-cluster}
---
# Each configuration has its own object, which outlives an upgrade. So a pod that the upgrade has not
# reached restarts as it was.
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagledb-cluster-80ca7b282e
  labels: {app.kubernetes.io/name: eagledb-cluster}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false, argocd.argoproj.io/compare-options: IgnoreExtraneous}
immutable: true
data:
  eagledb.conf: |
    admin-bind * -::*
    cluster-enabled yes
    cluster-join eagledb-cluster-0.eagledb-cluster-nodes:6379 eagledb-cluster-1.eagledb-cluster-nodes:6379
    dir /data
    cluster-node-timeout 5000
    cluster-rebalance auto
    cluster-replicas 1
    maxmemory 3276mb
    maxmemory-policy noeviction
    shards 2
    shutdown-timeout 60
---
apiVersion: v1
kind: Service
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: eagledb-cluster}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
# Gives each pod a host name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: eagledb-cluster-nodes
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: eagledb-cluster}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    - {name: nodes, port: 16379, targetPort: nodes}
    - {name: admin, port: 9121, targetPort: admin}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
  annotations: {eagledb/mode: cluster}
spec:
  serviceName: eagledb-cluster-nodes
  replicas: 6
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-cluster}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eagledb-cluster
      annotations:
        prometheus.io/path: /metrics
        prometheus.io/port: "9121"
        prometheus.io/scrape: "true"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      # For shutdown-timeout, the handover to a replica, and the last writes.
      terminationGracePeriodSeconds: 150
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: eagledb-cluster
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-cluster}
      containers:
        - name: eagledb
          image: "eagledb:0.5.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [/etc/eagledb/eagledb.conf]
          env:
            - name: EAGLE_CONF_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: "eagledb-cluster", key: "password"}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # Copies of the volumes in another namespace or release cannot pass for this one.
            - name: EAGLE_CONF_DEPLOYMENT_NAME
              value: $(POD_NAMESPACE)/eagledb-cluster
            - name: EAGLE_CONF_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: "eagledb-cluster", key: "secret", optional: true}
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # A pod's address changes. By this name, a pod without its volume replaces its old node.
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_HOSTNAME
              value: $(POD_NAME).eagledb-cluster-nodes.$(POD_NAMESPACE).svc
            # Voters and replicas are spread over zones and machines.
            - name: EAGLE_CONF_CLUSTER_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            - name: EAGLE_CONF_CLUSTER_MACHINE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_HUMAN_NODENAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: nodes, containerPort: 16379}
            - {name: admin, containerPort: 9121}
          resources:
            limits:
              cpu: "2"
              memory: 4Gi
          # /live succeeds while the data loads, which may take long.
          startupProbe:
            httpGet: {path: /live, port: admin}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # A full server stays ready, so that clients can delete keys. A replica must be in sync.
          readinessProbe:
            httpGet: {path: /serving, port: admin}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/eagledb, readOnly: true}
      volumes:
        - name: config
          configMap: {name: eagledb-cluster-80ca7b282e}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
---
# The template of a Job is immutable, so its hash is part of the name.
apiVersion: batch/v1
kind: Job
metadata:
  name: eagledb-cluster-roles-979da51d
  labels: {app.kubernetes.io/name: eagledb-cluster-roles}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {app.kubernetes.io/name: eagledb-cluster-roles}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      restartPolicy: OnFailure
      containers:
        - name: roles
          image: "eagledb:0.5.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            limits: {cpu: 250m, memory: 64Mi}
          command: [bash, -euo, pipefail, -c]
          args:
            - |
              # Makes the first PRIMARIES of the NODES pods of the StatefulSet NAME primaries, and the others
              # their replicas. It can be repeated after a failure, and leaves a finished cluster alone.
              cli() { timeout 30 redis-cli ${TLS_OPTIONS-} -h "$NAME-$1.$NAME-nodes" "${@:2}"; }
              info() { cli "$1" CLUSTER INFO | tr -d '\r' | sed -n "s/^cluster_$2://p"; }
              setting() { cli "$1" CONFIG GET "$2" | tail -n 1; }
              fail() { echo "$*" >&2; exit 1; }
              has_slots=0
              for ((node = 0; node < NODES; node++)); do
                slots=$(info $node slots_assigned)
                [[ $slots != 16384 ]] || exit 0
                [[ $slots == 0 ]] || has_slots=1
                [[ $(info $node known_nodes) -ge $NODES ]] || fail "$NAME-$node does not know all nodes yet"
                zone[node]=$(setting $node cluster-zone)
                machine[node]=$(setting $node cluster-announce-human-nodename)
                primary[node]=$((node % PRIMARIES))
              done
              # Counts the zones and machines that these nodes share with others of their replication groups.
              count_conflicts() {
                conflicts=0
                for node; do
                  for ((other = 0; other < NODES; other++)); do
                    ((other != node && primary[other] == primary[node])) || continue
                    [[ ${zone[other]} != "${zone[node]}" ]] || ((++conflicts))
                    [[ ${machine[other]} != "${machine[node]}" ]] || ((++conflicts))
                  done
                done
              }
              swap() { local first=${primary[$1]}; primary[$1]=${primary[$2]} primary[$2]=$first; }
              # Two replicas swap their primaries as long as that removes a conflict.
              has_improved=1
              while ((has_improved)); do
                has_improved=0
                for ((a = PRIMARIES; a < NODES; a++)); do
                  for ((b = a + 1; b < NODES; b++)); do
                    count_conflicts $a $b
                    before=$conflicts
                    swap $a $b
                    count_conflicts $a $b
                    if ((conflicts < before)); then has_improved=1; else swap $a $b; fi
                  done
                done
              done
              # Once there are slots, a replica may have keys, which it would drop for those of another primary.
              for ((node = PRIMARIES; node < NODES && !has_slots; node++)); do
                reply=$(cli $node CLUSTER REPLICATE "$(cli "${primary[node]}" CLUSTER MYID)")
                [[ $reply == OK ]] || fail "$NAME-$node: $reply"
              done
              # Slots come last: once all have owners, a node without a role takes one by itself. A range that
              # an earlier attempt has assigned is refused.
              for ((node = 0; node < PRIMARIES; node++)); do
                cli $node CLUSTER ADDSLOTSRANGE $((16384 * node / PRIMARIES)) $((16384 * (node + 1) / PRIMARIES - 1))
              done
              [[ $(info $((PRIMARIES - 1)) slots_assigned) == 16384 ]] || fail "some slots have no owner yet"
          env:
            - {name: NAME, value: eagledb-cluster}
            - {name: NODES, value: "6"}
            - {name: PRIMARIES, value: "3"}
            - name: REDISCLI_AUTH
              valueFrom:
                secretKeyRef: {name: "eagledb-cluster", key: "password"}
---
# Refuses a manifest with fewer replicas than the StatefulSet has. `kubectl scale` uses a
# subresource, which the policy does not match.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  matchConstraints:
    objectSelector:
      matchLabels: {app.kubernetes.io/name: eagledb-cluster}
    resourceRules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [statefulsets], operations: [UPDATE]}
  validations:
    - expression: object.spec.replicas >= oldObject.spec.replicas
      messageExpression: >-
        'this could remove a primary together with its replicas: set replicas to ' +
        string(oldObject.spec.replicas) + ', or let the last nodes leave and use kubectl scale'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  policyName: eagledb-cluster
  validationActions: [Deny]
