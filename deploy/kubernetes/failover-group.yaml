# A failover group on Kubernetes: a primary and two replicas, for applications without a cluster client. Its pods meet
# the restricted Pod Security Standard. First its secrets, which are in no file:
#   kubectl create secret generic eagledb-group --from-literal=password=... --from-literal=secret=...
# Then: kubectl apply --filename deploy/kubernetes/failover-group.yaml
# Applications connect to eagledb-group:6379, as to a single server. A new image or configuration is rolled out
# node by node: a replica takes over before its primary stops, and the next node waits until this one is in sync.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
data:
  eagledb.conf: |
    dir /data
    shards 2
    maxmemory 3276mb
    maxmemory-policy noeviction
    admin-bind * -::*
    shutdown-timeout 60
    failover-group main
    primary-port 6380
    sentinel-port 26379
    cluster-node-timeout 5000
    cluster-join eagledb-group-0.eagledb-group-nodes:6379 eagledb-group-1.eagledb-group-nodes:6379 eagledb-group-2.eagledb-group-nodes:6379
---
# Every pod leads to the primary, so nothing has to change its labels after a failover.
apiVersion: v1
kind: Service
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  selector: {app.kubernetes.io/name: eagledb-group}
  ports:
    - {name: redis, port: 6379, targetPort: primary}
    - {name: sentinel, port: 26379, targetPort: sentinel}
---
# By which nodes find each other, also before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: eagledb-group-nodes
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: eagledb-group}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    - {name: nodes, port: 16379, targetPort: nodes}
    - {name: admin, port: 9121, targetPort: admin}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  serviceName: eagledb-group-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-group}
  template:
    metadata:
      labels: {app.kubernetes.io/name: eagledb-group}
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
      # Spread over machines, because a majority must live.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-group}
      containers:
        - name: eagledb
          image: eagledb:0.1.0
          args: ["/etc/eagledb/eagledb.conf"]
          env:
            - name: EAGLE_CONF_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: eagledb-group, key: password}
            - name: EAGLE_CONF_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: eagledb-group, key: secret}
            # A pod that comes again has another address, and tells the others.
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            # Tells which pods share a machine, for the warning that its loss would stop the group.
            - name: EAGLE_CONF_CLUSTER_ZONE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: primary, containerPort: 6380}
            - {name: sentinel, containerPort: 26379}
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
          configMap: {name: eagledb-group}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
---
# A drain evicts one node at a time, and waits until its successor is in sync.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-group}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: eagledb-group}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports: [{port: redis}, {port: primary}, {port: sentinel}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-group}
      ports: [{port: nodes}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: admin}]
