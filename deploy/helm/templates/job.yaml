{{- define "eagledb.jobTemplate" -}}
metadata:
  labels: {app.kubernetes.io/name: {{ include "eagledb.name" . }}-roles{{ include "eagledb.commonLabels" . }}}
spec:
  {{- include "eagledb.pod" . | nindent 2 }}
  restartPolicy: OnFailure
  containers:
    - name: roles
      {{- include "eagledb.container" . | nindent 6 }}
      resources:
        limits: {cpu: 250m, memory: 64Mi}
      command: [bash, -euo, pipefail, -c]
      args:
        - |
          {{- .Files.Get "files/assign-roles.sh" | trim | nindent 10 }}
      env:
        - {name: NAME, value: {{ include "eagledb.name" . }}}
        - {name: NODES, value: {{ include "eagledb.nodes" . | quote }}}
        - {name: PRIMARIES, value: {{ quote .Values.cluster.primaries }}}
        - name: REDISCLI_AUTH
          valueFrom:
            secretKeyRef: {name: {{ include "eagledb.authSecret" . }}, key: {{ quote .Values.auth.passwordKey }}}
  {{- with .Values.tls.existingSecret }}
        - {name: TLS_OPTIONS, value: --tls --cacert /tls/ca.crt --cert /tls/tls.crt --key /tls/tls.key}
      volumeMounts:
        - {name: tls, mountPath: /tls, readOnly: true}
  volumes:
    - name: tls
      secret: {secretName: {{ quote . }}}
  {{- end }}
{{- end }}

{{- if eq .Values.mode "cluster" }}
{{- /* Not a hook: with --wait, Helm runs those once the pods are ready, which needs this Job. */}}
{{- $template := include "eagledb.jobTemplate" . -}}
# The template of a Job is immutable, so its hash is part of the name.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "eagledb.name" . }}-roles-{{ sha256sum $template | trunc 8 }}
  labels: {app.kubernetes.io/name: {{ include "eagledb.name" . }}-roles{{ include "eagledb.commonLabels" . }}}
spec:
  backoffLimit: 20
  template:
    {{- $template | nindent 4 }}
{{- end }}
