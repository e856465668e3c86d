apiVersion: v1
kind: Service
metadata:
  name: {{ include "eagledb.name" . }}
  labels: {{ include "eagledb.labels" . }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{ include "eagledb.selector" . }}
  ports:
    {{- if eq .Values.mode "group" }}
    # Every pod forwards to the primary, so no label changes after a failover.
    - {name: redis, port: 6379, targetPort: primary}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    {{- else }}
    - {name: redis, port: 6379, targetPort: redis}
    {{- end }}
---
# Gives each pod a host name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "eagledb.name" . }}-nodes
  labels: {{ include "eagledb.labels" . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "eagledb.selector" . }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    {{- if ne .Values.mode "standalone" }}
    - {name: nodes, port: 16379, targetPort: nodes}
    {{- end }}
    - {name: admin, port: 9121, targetPort: admin}
