# One server. See deploy/manual/kubernetes.md.
#   kubectl create secret generic eagledb --from-literal=password=...
#   kubectl apply --filename deploy/kubernetes/eagledb.yaml
# generate.sh writes this file from the chart in deploy/helm.
---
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
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports: [{port: admin}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
spec:
  # A drain evicts one node at a time, and waits until it is ready again.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb}
---
# Each configuration has its own object, which outlives an upgrade. So a pod that the upgrade has not
# reached restarts as it was.
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagledb-ac38abefc6
  labels: {app.kubernetes.io/name: eagledb}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false, argocd.argoproj.io/compare-options: IgnoreExtraneous}
immutable: true
data:
  eagledb.conf: |
    admin-bind * -::*
    dir /data
    maxmemory 3276mb
    maxmemory-policy noeviction
    shards 2
    shutdown-timeout 60
---
apiVersion: v1
kind: Service
metadata:
  name: eagledb
  labels: {app.kubernetes.io/name: eagledb}
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: eagledb}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
# Gives each pod a host name, also before it is ready.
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
  annotations: {eagledb/mode: standalone}
spec:
  serviceName: eagledb-nodes
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eagledb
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
                secretKeyRef: {name: "eagledb", key: "password"}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # Copies of the volumes in another namespace or release cannot pass for this one.
            - name: EAGLE_CONF_DEPLOYMENT_NAME
              value: $(POD_NAMESPACE)/eagledb
          ports:
            - {name: redis, containerPort: 6379}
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
          configMap: {name: eagledb-ac38abefc6}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
