{{- $name := include "eagledb.name" . }}
{{- $hasPeers := ne .Values.mode "standalone" }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if ne .Values.mode (dig "metadata" "annotations" "eagledb/mode" .Values.mode $installed) }}
{{- fail "mode cannot change: install another release, and move the data to it" }}
{{- end }}
{{- if and .Values.persistence.existingClaim $hasPeers }}
{{- fail (printf "persistence.existingClaim is for one server. Pod N uses an existing claim with the name data-%s-N" $name) }}
{{- end }}
{{- if and .Values.restore.snapshot (eq .Values.mode "cluster") }}
{{- fail "restore.snapshot is for one server or a group" }}
{{- end }}
{{- /* Kubelets before 1.32 are reported to skip fsGroup for ReadWriteOncePod. The mode is immutable. */}}
{{- $accessMode := semverCompare ">=1.32-0" .Capabilities.KubeVersion.Version | ternary "ReadWriteOncePod" "ReadWriteOnce" }}
{{- range dig "spec" "volumeClaimTemplates" list $installed }}
{{- $accessMode = first .spec.accessModes }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
  annotations: {eagledb/mode: {{ .Values.mode }}}
spec:
  serviceName: {{ $name }}-nodes
  {{- if $hasPeers }}
  {{- /* An upgrade removes no pod, because the last ones may have the only copies of their keys. */}}
  replicas: {{ max (include "eagledb.nodes" .) (dig "spec" "replicas" 0 $installed) }}
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  {{- else }}
  replicas: 1
  {{- /* The policy is immutable, so it is set only if Helm can see what is installed. */}}
  {{- if or $installed (lookup "apps/v1" "StatefulSet" .Release.Namespace "") }}
  # With OrderedReady, a rollback never replaces a pod that fails to start.
  podManagementPolicy: {{ dig "spec" "podManagementPolicy" "Parallel" $installed }}
  {{- end }}
  {{- end }}
  selector:
    matchLabels: {{ include "eagledb.selector" . }}
  template:
    metadata:
      labels:
        {{- merge (include "eagledb.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9121" "prometheus.io/path" "/metrics" }}
        {{- merge dict .Values.podAnnotations (ternary dict $scrape .Values.serviceMonitor.enabled) | toYaml | nindent 8 }}
    spec:
      {{- include "eagledb.pod" . | nindent 6 }}
      # For shutdown-timeout, the handover to a replica, and the last writes.
      terminationGracePeriodSeconds: {{ add (index .Values.config "shutdown-timeout") 90 }}
      {{- $affinity := deepCopy (.Values.affinity | default dict) }}
      {{- if and $hasPeers (not .Values.spread.zones) (not (hasKey $affinity "podAntiAffinity")) }}
      {{- /* Unlike a spread constraint, this does no harm where machines have no zone. */}}
      {{- $term := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" (dict "matchLabels" (include "eagledb.selector" . | fromYaml)) }}
      {{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term))) }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $hasPeers }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" (ternary "topology.kubernetes.io/zone" "" .Values.spread.zones) | compact }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: {{ $.Values.spread.whenUnsatisfiable }}
          labelSelector:
            matchLabels: {{ include "eagledb.selector" $ }}
        {{- end }}
      {{- end }}
      containers:
        - name: eagledb
          {{- include "eagledb.container" . | nindent 10 }}
          {{- with .Values.restore.snapshot }}
          # Only the first pod loads the snapshot, because a group keeps one data set.
          command:
            - bash
            - -c
            - '[[ ${POD_NAME-pod-0} != *-0 ]] || set -- "$@" --load-snapshot "$0"; exec docker-entrypoint.sh "$@"'
            - {{ quote . }}
          {{- end }}
          args: [/etc/eagledb/eagledb.conf]
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - name: EAGLE_CONF_REQUIREPASS
              valueFrom:
                secretKeyRef: {name: {{ include "eagledb.authSecret" . }}, key: {{ quote .Values.auth.passwordKey }}}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            {{- if not (hasKey .Values.config "deployment-name") }}
            # Copies of the volumes in another namespace or release cannot pass for this one.
            - name: EAGLE_CONF_DEPLOYMENT_NAME
              value: $(POD_NAMESPACE)/{{ $name }}
            {{- end }}
            {{- if $hasPeers }}
            {{- /* In these releases, the password does not protect the cluster port. */}}
            {{- $needsSecret := regexMatch "^v?0[.][1-4]([.-]|$)" (toString .Values.image.tag) }}
            - name: EAGLE_CONF_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: {{ include "eagledb.authSecret" . }}, key: {{ quote .Values.auth.clusterSecretKey }}, optional: {{ not $needsSecret }}}
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # A pod's address changes. By this name, a pod without its volume replaces its old node.
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_HOSTNAME
              value: $(POD_NAME).{{ $name }}-nodes.$(POD_NAMESPACE).svc
            # Voters and replicas are spread over zones and machines.
            {{- /* Earlier versions do not copy the zone of a machine to its pods. */}}
            {{- $hasZone := semverCompare ">=1.35-0" .Capabilities.KubeVersion.Version }}
            {{- /* These releases do not start with cluster-machine. */}}
            {{- $isOld := regexMatch "^v?0[.][1-3]([.-]|$)" (toString .Values.image.tag) }}
            {{- if $isOld }}{{ $hasZone = and $hasZone .Values.spread.zones }}{{ end }}
            {{- if $hasZone }}
            - name: EAGLE_CONF_CLUSTER_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- end }}
            {{- if not (and $isOld $hasZone) }}
            - name: EAGLE_CONF_CLUSTER_{{ ternary "ZONE" "MACHINE" $isOld }}
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            {{- end }}
            - name: EAGLE_CONF_CLUSTER_ANNOUNCE_HUMAN_NODENAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: redis, containerPort: 6379}
            {{- if eq .Values.mode "group" }}
            - {name: primary, containerPort: 6380}
            - {name: sentinel, containerPort: 26379}
            {{- end }}
            {{- if $hasPeers }}
            - {name: nodes, containerPort: 16379}
            {{- end }}
            - {name: admin, containerPort: 9121}
          resources: {{- toYaml .Values.resources | nindent 12 }}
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
            {{- if .Values.tls.existingSecret }}
            - {name: tls, mountPath: /etc/eagledb-tls, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap: {name: {{ include "eagledb.configMapName" . }}}
        {{- with .Values.persistence.existingClaim }}
        - name: data
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  {{- if not .Values.persistence.existingClaim }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [{{ .Values.persistence.accessMode | default $accessMode }}]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  {{- end }}
