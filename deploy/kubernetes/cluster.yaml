# A cluster on Kubernetes: three primaries, each with a replica. Its pods meet the restricted Pod Security
# Standard. First its secrets, which are in no file:
#   kubectl create secret generic eagledb-cluster --from-literal=password=... --from-literal=secret=...
# Then: kubectl apply --filename deploy/kubernetes/cluster.yaml
# The nodes find each other. The Job gives them slots and roles, once. A new image or configuration is rolled out
# node by node: a replica takes over before its primary stops, and the next node waits until this one is in sync.
# To grow: kubectl scale statefulset eagledb-cluster --replicas=8
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
data:
  eagledb.conf: |
    dir /data
    shards 2
    maxmemory 3276mb
    maxmemory-policy noeviction
    admin-bind * -::*
    shutdown-timeout 60
    cluster-enabled yes
    cluster-node-timeout 5000
    # A pod that is added takes its share of the slots, and the next one is its replica.
    cluster-rebalance auto
    cluster-join eagledb-cluster-0.eagledb-cluster-nodes:6379 eagledb-cluster-1.eagledb-cluster-nodes:6379
---
# Clients ask any node for the others.
apiVersion: v1
kind: Service
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  selector: {app.kubernetes.io/name: eagledb-cluster}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
# By which nodes find each other, also before they are ready.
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
spec:
  serviceName: eagledb-cluster-nodes
  replicas: 6
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-cluster}
  template:
    metadata:
      labels: {app.kubernetes.io/name: eagledb-cluster}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9121"
        prometheus.io/path: /metrics
    spec:
      terminationGracePeriodSeconds: 150
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Spread over machines, because a majority must live. The Job also parts primaries from their replicas.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-cluster}
      containers:
        - name: eagledb
          image: eagledb:0.1.0
          args: ["/etc/eagledb/eagledb.conf"]
          env:
            - name: EAGLE_CONF_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: eagledb-cluster, key: password}
            - name: EAGLE_CONF_MASTERAUTH
              valueFrom:
                secretKeyRef: {name: eagledb-cluster, key: password}
            - name: EAGLE_CONF_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: eagledb-cluster, key: secret}
            # A pod that comes again has another address, and tells the others.
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            # Each pod has an address of its own, so only this tells which pods share a machine. Voters and new replicas
            # are spread by it. For availability zones, use metadata.labels['topology.kubernetes.io/zone'] if your
            # pods get that label, and the same topologyKey above.
            - name: EAGLE_CONF_CLUSTER_ZONE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            # The Job asks for it.
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_HUMAN_NODENAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: nodes, containerPort: 16379}
            - {name: admin, containerPort: 9121}
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          startupProbe:
            httpGet: {path: /live, port: admin}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # A replica is ready when it is in sync. A rollout waits for that before it stops the next node.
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
          configMap: {name: eagledb-cluster}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
---
# Gives the first three nodes a third of the slots each, and each of them a replica on another machine if it can. It is
# tried again until all that is so, and changes nothing that is so already.
apiVersion: batch/v1
kind: Job
metadata:
  name: eagledb-cluster-roles
  labels: {app.kubernetes.io/name: eagledb-cluster-roles}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {app.kubernetes.io/name: eagledb-cluster-slots}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: roles
          image: eagledb:0.1.0
          env:
            - name: REDISCLI_AUTH
              valueFrom:
                secretKeyRef: {name: eagledb-cluster, key: password}
          command: [sh, -euc]
          args:
            - |
              say() { node=$1; shift; redis-cli -h "eagledb-cluster-$node.eagledb-cluster-nodes" "$@"; }
              is_whole() {
                say 0 CLUSTER INFO | grep -q cluster_slots_assigned:16384 &&
                  [ "$(say 0 CLUSTER NODES | grep -c slave)" -ge 3 ]
              }
              machine() { say "$1" CONFIG GET cluster-announce-human-nodename | tail -n 1; }
              is_whole && exit 0
              say 5 CLUSTER INFO | grep -q cluster_known_nodes:6
              # What an earlier try has done is refused.
              for order in "3 4 5" "4 5 3" "5 3 4" "3 5 4" "5 4 3" "4 3 5"; do
                set -- $order
                if [ "$(machine "$1")" != "$(machine 0)" ] && [ "$(machine "$2")" != "$(machine 1)" ] &&
                  [ "$(machine "$3")" != "$(machine 2)" ]; then break; fi
              done
              say "$1" CLUSTER REPLICATE "$(say 0 CLUSTER MYID)"
              say "$2" CLUSTER REPLICATE "$(say 1 CLUSTER MYID)"
              say "$3" CLUSTER REPLICATE "$(say 2 CLUSTER MYID)"
              # Last: when all slots have owners, a node without a role takes one by itself.
              say 0 CLUSTER ADDSLOTSRANGE 0 5460
              say 1 CLUSTER ADDSLOTSRANGE 5461 10922
              say 2 CLUSTER ADDSLOTSRANGE 10923 16383
              for _ in 1 2 3 4 5; do is_whole && exit 0; sleep 1; done
              exit 1
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
# A drain evicts one node at a time, and waits until its successor is in sync.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eagledb-cluster
  labels: {app.kubernetes.io/name: eagledb-cluster}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-cluster}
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
        - podSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-cluster}
      ports: [{port: nodes}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: admin}]
