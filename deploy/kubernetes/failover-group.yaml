# A failover group of three nodes. See deploy/manual/kubernetes.md.
#   kubectl create secret generic eagledb-group --from-literal=password=...
#   kubectl apply --filename deploy/kubernetes/failover-group.yaml
# generate.sh writes this file from the chart in deploy/helm.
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
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports: [{port: admin}]
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-group}
      ports: [{port: redis}, {port: primary}, {port: sentinel}, {port: nodes}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  # A drain evicts one node at a time, and waits until it is ready again.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-group}
---
# Each configuration has its own object, which outlives an upgrade. So a pod that the upgrade has not
# reached restarts as it was.
apiVersion: v1
kind: ConfigMap
metadata:
  name: eagledb-group-b3dce85189
  labels: {app.kubernetes.io/name: eagledb-group}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false, argocd.argoproj.io/compare-options: IgnoreExtraneous}
immutable: true
data:
  eagledb.conf: |
    admin-bind * -::*
    cluster-join eagledb-group-0.eagledb-group-nodes:6379 eagledb-group-1.eagledb-group-nodes:6379 eagledb-group-2.eagledb-group-nodes:6379
    dir /data
    failover-group main
    primary-port 6380
    sentinel-port 26379
    cluster-node-timeout 5000
    cluster-replicas 2
    maxmemory 3276mb
    maxmemory-policy noeviction
    shards 2
    shutdown-timeout 60
---
apiVersion: v1
kind: Service
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: eagledb-group}
  ports:
    # Every pod forwards to the primary, so no label changes after a failover.
    - {name: redis, port: 6379, targetPort: primary}
    - {name: sentinel, port: 26379, targetPort: sentinel}
---
# Gives each pod a host name, also before it is ready.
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
  annotations: {eagledb/mode: group}
spec:
  serviceName: eagledb-group-nodes
  replicas: 3
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: eagledb-group}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: eagledb-group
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
                  app.kubernetes.io/name: eagledb-group
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: eagledb-group}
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
                secretKeyRef: {name: "eagledb-group", key: "password"}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # Copies of the volumes in another namespace or release cannot pass for this one.
            - name: EAGLE_CONF_DEPLOYMENT_NAME
              value: $(POD_NAMESPACE)/eagledb-group
            - name: EAGLE_CONF_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: "eagledb-group", key: "secret", optional: true}
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # A pod's address changes. By this name, a pod without its volume replaces its old node.
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_HOSTNAME
              value: $(POD_NAME).eagledb-group-nodes.$(POD_NAMESPACE).svc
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
            - {name: primary, containerPort: 6380}
            - {name: sentinel, containerPort: 26379}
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
          configMap: {name: eagledb-group-b3dce85189}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
---
# Refuses a manifest with fewer replicas than the StatefulSet has. `kubectl scale` uses a
# subresource, which the policy does not match.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  matchConstraints:
    objectSelector:
      matchLabels: {app.kubernetes.io/name: eagledb-group}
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
  name: eagledb-group
  labels: {app.kubernetes.io/name: eagledb-group}
spec:
  policyName: eagledb-group
  validationActions: [Deny]
