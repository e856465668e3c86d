apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
data:
  eagledb.conf: |
    {{- include "eagledb.config" . | trim | nindent 4 }}
