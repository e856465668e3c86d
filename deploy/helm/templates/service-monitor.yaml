{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "eagledb.name" . }}
  labels:
    {{- merge (include "eagledb.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{ include "eagledb.selector" . }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # The alerts of deploy/monitoring expect this job name.
      relabelings:
        - {action: replace, targetLabel: job, replacement: eagledb}
{{- end }}
