# EagleDB on Kubernetes. First its password, which is in no file: kubectl create secret generic eagledb --from-literal=password=...
# Then: kubectl apply --filename deploy/kubernetes/eagledb.yaml
# One server with a volume of its own. cluster.yaml has several, with replicas.
# The pod meets the restricted Pod Security Standard. To allow io_uring, see patches/io-uring.yaml.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
data:
  eagledb.conf: |
    dir /data
    # The requests below are what this is made for: two CPUs, 4 GiB. A fifth is for connections and commits.
    shards 2
    maxmemory 3276mb
    maxmemory-policy noeviction
    # Metrics and probes, for the kubelet and Prometheus; see the NetworkPolicy.
    admin-bind * -::*
    shutdown-timeout 60
---
apiVersion: v1
kind: Service
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
spec:
  selector: {app.kubernetes.io/name: eagledb}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
# Gives the pod a name: eagledb-0.eagledb-nodes. Also while it is not ready, so that you can ask it why.
apiVersion: v1
kind: Service
metadata:
  name: eagledb-nodes
  labels: {app.kubernetes.io/name: eagledb}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: eagledb}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    - {name: admin, port: 9121, targetPort: admin}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
spec:
  serviceName: eagledb-nodes
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb}
  template:
    metadata:
      labels: {app.kubernetes.io/name: eagledb}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9121"
        prometheus.io/path: /metrics
    spec:
      # shutdown-timeout, and what the last writes take.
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
      containers:
        - name: eagledb
          image: eagledb:0.1.0
          args: ["/etc/eagledb/eagledb.conf"]
          env:
            - name: EAGLE_CONF_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: eagledb, key: password}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: admin, containerPort: 9121}
          # Whole CPUs, the same as requests: with the kubelet's static CPU policy the shards get CPUs of their own, without
          # throttling.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {cpu: "2", memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # Loading may take as long as it wants as long as the cores live, so startup asks for life only; until it is ready nobody is sent
          # here. A core that has been silent for a minute is what /live fails for.
          startupProbe:
            httpGet: {path: /live, port: admin}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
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
          configMap: {name: eagledb}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
  # Data outlives the set; delete the claims to be rid of it.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
---
# A drain of a machine waits: no other server has the keys.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
spec:
  maxUnavailable: 0
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb}
---
# Clients of this namespace, and Prometheus of the namespace `monitoring`. The kubelet's probes always pass.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: eagledb}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports: [{port: redis}]
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
      ports: [{port: admin}]
