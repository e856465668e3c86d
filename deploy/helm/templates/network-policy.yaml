{{- if .Values.networkPolicy.enabled -}}
{{- $clientPorts := eq .Values.mode "group" | ternary "{port: redis}, {port: primary}, {port: sentinel}" "{port: redis}" -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
spec:
  podSelector:
    matchLabels: {{ include "eagledb.selector" . }}
  policyTypes: [Ingress]
  ingress:
    - from: {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
      ports: [{{ $clientPorts }}]
    - from: {{- toYaml .Values.networkPolicy.monitoring | nindent 8 }}
      ports: [{port: admin}]
    {{- if ne .Values.mode "standalone" }}
    - from:
        - podSelector:
            matchLabels: {{ include "eagledb.selector" . }}
      ports: [{{ $clientPorts }}, {port: nodes}]
    {{- end }}
    {{- if eq .Values.mode "cluster" }}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ include "eagledb.name" . }}-roles}
      ports: [{port: redis}]
    {{- end }}
{{- end }}
