{{/* Parts that all pods share. Unless stated otherwise, a template takes (list ROOT COMPONENT). */}}

{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "holdfast.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
labels: {{- include "holdfast.selector" . | nindent 2 }}
{{- end }}

{{/* The fields that the "restricted" Pod Security Standard requires, and the placement. */}}
{{- define "holdfast.pod" -}}
{{- $root := first . -}}
{{- $values := get $root.Values (last .) | default $root.Values.db -}}
# The variables for a Service named etcd-* would be taken for options of etcd.
enableServiceLinks: false
imagePullSecrets: {{ toJson $root.Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with pick $values "nodeSelector" "tolerations" "priorityClassName" }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "holdfast.serverPod" -}}
{{ include "holdfast.pod" . }}
automountServiceAccountToken: false
{{- with (get (first .).Values (last .)).affinity }}
affinity: {{ toJson . }}
{{- end }}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    # A member waits for a drained host instead of joining another member on its host.
    whenUnsatisfiable: {{ ternary "ScheduleAnyway" "DoNotSchedule" (eq (last .) "proxy") }}
    labelSelector:
      matchLabels: {{- include "holdfast.selector" . | nindent 8 }}
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "holdfast.selector" . | nindent 8 }}
{{- end }}

{{/* Takes (list ROOT COMPONENT TEXT). The pods are outdated when TEXT changes. */}}
{{- define "holdfast.podMetadata" -}}
{{- $values := get (first .).Values (index . 1) -}}
labels: {{ merge (include "holdfast.selector" (initial .) | fromYaml) ($values.podLabels | default dict) | toJson }}
{{- $annotations := dict "checksum/settings" (sha256sum (last .)) "kubectl.kubernetes.io/default-container" (index . 1) }}
annotations: {{ merge $annotations ($values.podAnnotations | default dict) | toJson }}
{{- end }}

{{- define "holdfast.container" -}}
{{- $root := first . -}}
{{- $values := get $root.Values (last .) -}}
{{- $hint := "image is not set: build one with `packaging/build image`, push it to your registry, and name it with --set image=NAME" -}}
image: {{ $values.image | default $root.Values.image | required $hint | quote }}
resources: {{ toJson $values.resources }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes a list, which may be unset, and continues a YAML sequence with it. */}}
{{- define "holdfast.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes (list SECRET PREFIX KEY...), and returns a source of a projected volume. */}}
{{- define "holdfast.secretSource" -}}
{{- $prefix := index . 1 -}}
- secret:
    name: {{ first . | quote }}
    items:
    {{- range slice . 2 }}
      - {key: {{ . }}, path: {{ printf "%s%s" $prefix . | quote }}}
    {{- end }}
{{- end }}

{{/* Takes (list ROOT COMPONENT KEY...): the component's certificate, and only the credentials that it needs. */}}
{{- define "holdfast.secretSources" -}}
{{- $root := first . -}}
{{- $component := index . 1 -}}
{{ include "holdfast.secretSource" (list (printf "%s-%s-tls" $root.Release.Name $component) "" "ca.crt" "tls.crt" "tls.key") }}
{{ include "holdfast.secretSource" (concat (list (printf "%s-credentials" $root.Release.Name) "") (slice . 2)) }}
{{- with get $root.Values.etcd.external $component }}
{{ include "holdfast.secretSource" (list .secret "external-etcd-" "ca.crt" "tls.crt" "tls.key") }}
{{- if .user }}
{{ include "holdfast.secretSource" (list .secret "external-etcd-" "password") }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes the port's name. A saturated process is slow but not dead, so it is restarted only after ten minutes. */}}
{{- define "holdfast.livenessProbe" -}}
livenessProbe:
  httpGet: {path: /v1/live, port: {{ . }}, scheme: HTTPS}
  periodSeconds: 30
  timeoutSeconds: 30
  failureThreshold: 20
{{- end }}

{{- define "holdfast.claimTemplate" -}}
{{- $storage := (get (first .).Values (last .)).storage -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with $storage.className }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests: {storage: {{ $storage.size }}}
{{- end }}

{{/*
Takes (list ROOT COMPONENT COUNT PORTS). A Service for each pod gives it an address that outlasts the pod, so that no
DNS cache can hide a replaced member from the others.
*/}}
{{- define "holdfast.memberServices" -}}
{{- $component := slice . 0 2 -}}
{{- $ports := last . -}}
{{- range until (int (index . 2)) }}
{{- $pod := printf "%s-%s-%d" (first $component).Release.Name (last $component) . }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "holdfast.selector" $component | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
  {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}}
  {{- end }}
{{- end }}
{{- end }}
