{{- if .Values.podDisruptionBudget.enabled -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
spec:
  # A drain evicts one node at a time, and waits until it is ready again.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "eagledb.selector" . }}
{{- end }}
