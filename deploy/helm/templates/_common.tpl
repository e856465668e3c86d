{{/* The name of the objects. With the Job's suffix, it must fit the 63 characters of a label. */}}
{{- define "eagledb.name" -}}
{{- $release := .Release.Name -}}
{{- $name := .Values.fullnameOverride | default (contains "eagledb" $release | ternary $release (print $release "-eagledb")) -}}
{{- if gt (len $name) 48 }}{{ fail "the name has more than 48 characters: set a shorter fullnameOverride" }}{{ end -}}
{{- $name -}}
{{- end }}

{{/* The selector of the StatefulSet is immutable. */}}
{{- define "eagledb.selector" -}}
{app.kubernetes.io/name: {{ include "eagledb.name" . }}}
{{- end }}

{{- define "eagledb.commonLabels" -}}
{{- range $key, $value := omit .Values.commonLabels "app.kubernetes.io/name" }}, {{ quote $key }}: {{ quote $value }}{{ end }}
{{- end }}

{{- define "eagledb.labels" -}}
{app.kubernetes.io/name: {{ include "eagledb.name" . }}{{ include "eagledb.commonLabels" . }}}
{{- end }}

{{- define "eagledb.configMapName" -}}
{{ include "eagledb.name" . }}-{{ include "eagledb.config" . | sha256sum | trunc 10 }}
{{- end }}

{{/* The number of nodes that the values ask for. */}}
{{- define "eagledb.nodes" -}}
{{- $cluster := mul .Values.cluster.primaries (add1 .Values.cluster.replicasPerPrimary) -}}
{{- if lt $cluster 3 }}{{ fail "a cluster needs at least 3 nodes, so that a majority survives a restart" }}{{ end -}}
{{- get (dict "standalone" 1 "group" .Values.group.nodes "cluster" $cluster) .Values.mode -}}
{{- end }}

{{- define "eagledb.authSecret" -}}
{{ .Values.auth.existingSecret | default (include "eagledb.name" .) | quote }}
{{- end }}

{{/* What the pods of the servers and of the Job have in common. */}}
{{- define "eagledb.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- $fields := pick .Values "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- $_ := set $fields "imagePullSecrets" .Values.image.pullSecrets }}
{{- $_ := set $fields "securityContext" .Values.podSecurityContext }}
{{- range $field, $value := $fields }}
{{- if $value }}
{{ toYaml (dict $field $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for their containers. */}}
{{- define "eagledb.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
