{{/* The directives on which the Services, probes and volumes depend, as YAML. */}}
{{- define "eagledb.fixedDirectives" -}}
{{- $name := include "eagledb.name" . }}
{{- $restores := or .Values.restore.ifEmpty (ne .Values.restore.url "") }}
dir: /data
admin-bind: "* -::*"
{{- if ne .Values.mode "standalone" }}
{{- /* Any node may have the data that a new group or a restore must not replace. Otherwise a cluster only needs a second seed while the first is down. */}}
cluster-join: {{ range until (or (eq .Values.mode "group") $restores | ternary (include "eagledb.nodes" .) 2 | int) }} {{ $name }}-{{ . }}.{{ $name }}-nodes:6379{{ end }}
{{- end }}
{{- if eq .Values.mode "group" }}
failover-group: {{ quote .Values.group.name }}
primary-port: 6380
sentinel-port: 26379
{{- else if eq .Values.mode "cluster" }}
cluster-enabled: true
{{- end }}
{{- if .Values.tls.existingSecret }}
port: 0
tls-port: 6379
tls-cert-file: /etc/eagledb-tls/tls.crt
tls-key-file: /etc/eagledb-tls/tls.key
tls-ca-cert-file: /etc/eagledb-tls/ca.crt
tls-auto-reload-interval: 30
tls-auth-clients: {{ .Values.tls.authClients }}
{{- if ne .Values.mode "standalone" }}
tls-cluster: true
tls-replication: true
{{- end }}
{{- else if .Values.tls.authClients }}
{{- fail "tls.authClients needs tls.existingSecret" }}
{{- end }}
{{- with .Values.backup.url }}
backup-url: {{ quote . }}
{{- end }}
{{- if $restores }}
{{- if not (or .Values.backup.url .Values.restore.url) }}{{ fail "restore.ifEmpty needs backup.url" }}{{ end }}
restore-if-empty: true
{{- end }}
{{- with .Values.restore.url }}
{{- if eq . $.Values.backup.url }}{{ fail "restore.url needs another backup.url" }}{{ end }}
restore-url: {{ quote . }}
{{- end }}
{{- with .Values.restore.until }}
{{- if not $.Values.restore.url }}{{ fail "restore.until needs restore.url" }}{{ end }}
restore-until: {{ quote . | quote }}
{{- end }}
{{- end }}

{{/* The directives that `config` may override, as YAML. */}}
{{- define "eagledb.defaultDirectives" -}}
{{- with ((.Values.resources).limits).memory }}
{{- $unit := regexFind "[MGT]i?$" . }}
{{- $bytes := get (dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 0x100000 "Gi" 0x40000000 "Ti" 0x10000000000) $unit }}
maxmemory: {{ divf (mulf (trimSuffix $unit .) $bytes 0.8) 0x100000 | int }}mb
{{- end }}
{{- if ne .Values.mode "standalone" }}
cluster-node-timeout: 5000
cluster-replicas: {{ eq .Values.mode "group" | ternary (sub .Values.group.nodes 1) .Values.cluster.replicasPerPrimary }}
{{- if .Values.tls.existingSecret }}
{{- /* A certificate cannot name the addresses of pods. */}}
cluster-preferred-endpoint-type: hostname
{{- end }}
{{- end }}
{{- if eq .Values.mode "cluster" }}
cluster-rebalance: auto
{{- end }}
{{- end }}

{{/* The text of eagledb.conf. */}}
{{- define "eagledb.config" -}}
{{- $fixed := include "eagledb.fixedDirectives" . | fromYaml }}
{{- $reserved := splitList " " "port tls-port admin-port cluster-port cluster-enabled failover-group requirepass cluster-secret" }}
{{- $directives := include "eagledb.defaultDirectives" . | fromYaml }}
{{- range $directive, $value := .Values.config }}
{{- if or (hasKey $fixed $directive) (has $directive $reserved) }}
{{- fail (printf "config.%s: the chart sets this directive itself" $directive) }}
{{- end }}
{{- $_ := set $directives $directive $value }}
{{- end }}
{{- range list $fixed $directives }}
{{- range $directive, $value := . }}
{{- range kindIs "slice" $value | ternary $value (list $value) }}
{{- /* YAML reads yes and no as booleans. toJson prints large numbers without an exponent. */}}
{{ $directive }} {{ if kindIs "bool" . }}{{ ternary "yes" "no" . }}{{ else if and (kindIs "string" .) . }}{{ . }}{{ else }}{{ toJson . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
