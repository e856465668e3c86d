{{- if .Values.podDisruptionBudget.enabled -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
spec:
  {{- if eq .Values.mode "standalone" }}
  # A drain waits, because no other server has the keys.
  maxUnavailable: 0
  {{- else }}
  # A drain evicts one node at a time, and waits until it is in sync again.
  maxUnavailable: 1
  {{- end }}
  selector:
    matchLabels: {{ include "eagledb.labels" . }}
{{- end }}
