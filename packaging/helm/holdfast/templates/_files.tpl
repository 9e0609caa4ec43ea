{{/* The files in /etc/holdfast. Unless stated otherwise, a template takes the root context. */}}

{{/* Takes any value. Helm's toToml would write integers as floats. */}}
{{- define "holdfast.tomlValue" -}}
{{- $items := list -}}
{{- if kindIs "map" . -}}
{{- range $key, $value := . -}}
{{- $items = append $items (printf "%s = %s" (toJson $key) (include "holdfast.tomlValue" $value)) -}}
{{- end -}}
{{ printf "{%s}" (join ", " $items) }}
{{- else if kindIs "slice" . -}}
{{- range . -}}
{{- $items = append $items (include "holdfast.tomlValue" .) -}}
{{- end -}}
[{{ join ", " $items }}]
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end }}

{{/* Takes a dictionary of sections. */}}
{{- define "holdfast.toml" -}}
{{- range $name, $section := . }}
[{{ $name }}]
{{- range $key, $value := $section }}
{{ $key }} = {{ include "holdfast.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes (list ROOT COMPONENT), and returns the sections that every process has. */}}
{{- define "holdfast.commonSettings" -}}
{{- $root := first . -}}
{{- $name := include "holdfast.fullname" $root -}}
tls: {ca_file: /etc/holdfast/ca.crt, cert_file: /etc/holdfast/tls.crt, key_file: /etc/holdfast/tls.key}
{{- with get $root.Values.etcd.external (last .) }}
cluster:
  # Releases of the same name in two namespaces can share this etcd.
  name: {{ trunc 23 $name }}-{{ printf "%s/%s" $root.Release.Namespace $name | sha256sum | trunc 8 }}
dcs:
  endpoints: {{ toJson $root.Values.etcd.external.endpoints }}
  ca_file: /etc/holdfast/external-etcd-ca.crt
  cert_file: /etc/holdfast/external-etcd-tls.crt
  key_file: /etc/holdfast/external-etcd-tls.key
  {{- with .user }}
  user: {{ quote . }}
  password_file: /etc/holdfast/external-etcd-password
  {{- end }}
{{- else }}
cluster:
  name: {{ quote $name }}
dcs:
  endpoints:
  {{- range until (int (include "holdfast.etcdCount" $root)) }}
    - https://{{ $name }}-etcd-{{ . }}:2379
  {{- end }}
  {{- if eq (last .) "proxy" }}
  user: holdfast_proxy
  password_file: /etc/holdfast/etcd-proxy
  {{- else if eq (last .) "sidecar" }}
  user: holdfast_sidecar
  password_file: /etc/holdfast/sidecar-token
  {{- else }}
  user: root
  password_file: /etc/holdfast/etcd-root
  enable_auth: true
  reader_password_file: /etc/holdfast/etcd-reader
  proxy_password_file: /etc/holdfast/etcd-proxy
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (list VALUES KIND), where KIND is "backup" or "restore". */}}
{{- define "holdfast.repositorySettings" -}}
{{- $values := first . -}}
{{- $kind := last . -}}
backup:
  repository: {{ $values.repository | default (printf "/mnt/%s" $kind) | quote }}
  {{- if eq $kind "backup" }}
  key_file: /etc/holdfast/backup-key
  {{- else if $values.keySecret }}
  key_file: /etc/holdfast/restore-backup-key
  {{- end }}
  {{- with $values.s3Endpoint }}
  s3_endpoint: {{ quote . }}
  {{- end }}
  {{- with $values.s3Region }}
  s3_region: {{ quote . }}
  {{- end }}
  {{- if $values.s3Secret }}
  s3_key_file: /etc/holdfast/{{ $kind }}-s3-key
  {{- end }}
{{- end }}

{{/* The environment of each pod replaces the name and the hosts. */}}
{{- define "holdfast.dbSettings" -}}
{{ include "holdfast.commonSettings" (list . "db") }}
node:
  name: {{ include "holdfast.fullname" . }}-db-0
  state_dir: /var/lib/holdfast/state
api:
  host: {{ include "holdfast.fullname" . }}-db-0
  listen_addresses: ["*"]
  port: 8008
  token_file: /etc/holdfast/api-token
  read_token_file: /etc/holdfast/read-token
  auth_token_file: /etc/holdfast/auth-token
  sidecar_file: /etc/holdfast/sidecars
postgres:
  host: {{ include "holdfast.fullname" . }}-db-0
  listen_addresses: ["*"]
  port: 5432
  data_dir: /var/lib/holdfast/data
  socket_dir: /tmp/postgresql
  superuser_password_file: /etc/holdfast/superuser
  replication_password_file: /etc/holdfast/replication
  hba: []
{{- with .Values.backup }}
{{ include "holdfast.repositorySettings" (list . "backup") }}
{{- end }}
{{- end }}

{{- define "holdfast.proxySettings" -}}
{{ include "holdfast.commonSettings" (list . "proxy") }}
proxy:
  listen_addresses: ["*"]
  virtual_address: {{ include "holdfast.fullname" . }}-rw.{{ .Release.Namespace }}.svc
  write_port: 6432
  read_port: 6433
  api_port: 8009
  agent_token_file: /etc/holdfast/read-token
  auth_token_file: /etc/holdfast/auth-token
  admin_users: [postgres]
{{- end }}

{{/* Takes (list ROOT NAME). */}}
{{- define "holdfast.sidecarSettings" -}}
{{- if (first .).Values.etcd.external -}}
{{- fail "sidecarProxies need users of their own in etcd: use the bundled etcd, or remove them" -}}
{{- end -}}
{{ include "holdfast.commonSettings" (list (first .) "sidecar") }}
proxy:
  sidecar: sidecar-{{ last . }}
  write_port: 6432
  read_port: 6433
  api_port: 8009
  agent_token_file: /etc/holdfast/sidecar-token
  auth_token_file: /etc/holdfast/sidecar-token
{{- end }}

{{/* Takes (list ROOT COMPONENT), and returns JSON. The chart's own settings are fixed: data_dir must be on the volume. */}}
{{- define "holdfast.settings" -}}
{{- $component := last . -}}
{{- $own := include (printf "holdfast.%sSettings" $component) (first .) | fromYaml -}}
{{- $added := (get (first .).Values $component).settings -}}
{{- range $name, $section := $added -}}
{{- range $key, $value := $section -}}
{{- $isFixed := hasKey (get $own $name | default dict) $key -}}
{{- if or $isFixed (eq $name "cluster") (and (eq $name "backup") (eq $key "repository")) -}}
{{- fail (printf "%s.settings.%s.%s is set by the chart: remove it from the values" $component $name $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{ mergeOverwrite $own (deepCopy $added) | toJson }}
{{- end }}

{{/* The declared roles, including the application's, as JSON. */}}
{{- define "holdfast.roles" -}}
{{- if hasKey (get .Values.roles .Values.application.user | default dict) "passwordSecret" -}}
{{- fail (printf "the application's role cannot have a passwordSecret: set its password in the Secret %s-app" (include "holdfast.fullname" .)) -}}
{{- end -}}
{{- $role := dict "login" true "passwordSecret" (printf "%s-app" (include "holdfast.fullname" .)) -}}
{{ mergeOverwrite (dict .Values.application.user $role) (deepCopy .Values.roles) | toJson }}
{{- end }}

{{- define "holdfast.declaration" -}}
{{- $roles := include "holdfast.roles" . | fromJson -}}
{{- range $roles -}}
{{- if .passwordSecret -}}
{{- $_ := set . "password_file" (printf "/etc/holdfast/role-%s-password" .passwordSecret) -}}
{{- $_ = unset . "passwordSecret" -}}
{{- end -}}
{{- end -}}
{{- $databases := dict .Values.application.database (dict "owner" .Values.application.user) -}}
{{- $declaration := pick .Values "policy" "parameters" "hba" -}}
{{- $_ := set $declaration "roles" $roles -}}
{{- $_ = set $declaration "databases" (mergeOverwrite $databases (deepCopy .Values.databases)) -}}
{{ toJson $declaration }}
{{- end }}

{{/* The input of the Jobs: see `Release` in holdfast.features.deploy.kubernetes.types. */}}
{{- define "holdfast.release" -}}
name: {{ quote (include "holdfast.fullname" .) }}
instance: {{ quote .Release.Name }}
namespace: {{ quote .Release.Namespace }}
cluster_domain: {{ quote .Values.clusterDomain }}
node_count: {{ .Values.nodes }}
storage:
  db: {{ .Values.db.storage.size }}
  {{- if not .Values.etcd.external }}
  etcd: {{ .Values.etcd.storage.size }}
  {{- end }}
user: {{ quote .Values.application.user }}
database: {{ quote .Values.application.database }}
certificate_names: {{ toJson .Values.proxy.certificateNames }}
{{- with .Values.sidecarProxies }}
sidecars:
  {{- range $name, $sidecar := . }}
  sidecar-{{ $name }}: {{ toJson $sidecar.roles }}
  {{- end }}
{{- end }}
{{- with .Values.restore }}
restore_source: {{ .repository | default .claim | quote }}
restore_options: {{ .options | default list | toJson }}
{{- $own := (include "holdfast.repositorySettings" (list . "restore") | fromYaml).backup }}
{{- range $key, $value := .settings }}
{{- if hasKey $own $key }}
{{- fail (printf "restore.settings.%s is set by the chart: remove it from the values" $key) }}
{{- end }}
{{- $_ := set $own $key $value }}
{{- end }}
restore_settings: {{ toJson $own }}
{{- end }}
declaration: {{ include "holdfast.declaration" . }}
{{- end }}

{{- define "holdfast.files" -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,31}$" (include "holdfast.fullname" .)) -}}
{{- fail "the release's name is not a valid cluster name: use up to 32 lower-case letters, digits and hyphens, beginning with a letter, or set fullnameOverride" -}}
{{- end -}}
{{- /* All subcharts share .Release. The selectors of two clusters in one release would match each other's pods. */ -}}
{{- if ne (.Release.holdfastPath | default .Template.BasePath) .Template.BasePath -}}
{{- fail "a release can contain only one cluster: install the other as a release of its own" -}}
{{- end -}}
{{- $_ := set .Release "holdfastPath" .Template.BasePath -}}
{{- $nodes := list -}}
{{- $urls := list -}}
{{- range until (int .Values.nodes) -}}
{{- $nodes = append $nodes (printf "%s-db-%d" (include "holdfast.fullname" $) .) -}}
{{- $urls = append $urls (printf "https://%s:8008" (last $nodes)) -}}
{{- end -}}
{{- $agent := include "holdfast.settings" (list . "db") | fromJson -}}
{{- $_ := set $agent.cluster "nodes" $nodes -}}
{{- $size := .Values.db.storage.size -}}
{{- $unitMib := get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (trunc -2 $size) -}}
{{- $client := include "holdfast.commonSettings" (list . "db") | fromYaml -}}
{{- $_ = set $client "api" (dict "token_file" "/etc/holdfast/api-token" "urls" $urls) -}}
agent.toml: | {{- include "holdfast.toml" $agent | indent 2 }}
proxy.toml: | {{- include "holdfast.toml" (include "holdfast.settings" (list . "proxy") | fromJson) | indent 2 }}
{{- range $name, $_ := .Values.sidecarProxies }}
sidecar-{{ $name }}.toml: | {{- include "holdfast.toml" (include "holdfast.sidecarSettings" (list $ $name) | fromYaml) | indent 2 }}
{{- end }}
holdfast.toml: | {{- include "holdfast.toml" $client | indent 2 }}
volume-bytes: {{ mul (regexFind "[0-9]+" $size) $unitMib 1048576 | quote }}
release.json: | {{- include "holdfast.release" . | fromYaml | toPrettyJson | nindent 2 }}
{{- end }}
