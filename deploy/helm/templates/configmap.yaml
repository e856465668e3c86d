# Each configuration has its own object, which outlives an upgrade. So a pod that the upgrade has not
# reached restarts as it was.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "eagledb.configMapName" . }}
  labels: {{ include "eagledb.labels" . }}
  annotations: {helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false, argocd.argoproj.io/compare-options: IgnoreExtraneous}
immutable: true
data:
  eagledb.conf: |
    {{- include "eagledb.config" . | trim | nindent 4 }}
{{- $earlier := lookup "v1" "ConfigMap" .Release.Namespace (include "eagledb.name" .) }}
{{- if eq .Release.Name (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $earlier) }}
---
# Pods of an earlier chart mount this one.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
data: {{ toJson $earlier.data }}
{{- end }}
