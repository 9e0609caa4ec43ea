{{- /* "prepare" runs before Helm changes anything, so what it needs is a hook too. "apply" runs afterwards. */}}
{{- define "holdfast.jobObjectMetadata" -}}
{{ include "holdfast.metadata" . }}
{{- if eq (last .) "prepare" }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade,pre-rollback
  helm.sh/hook-weight: "-1"
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
  argocd.argoproj.io/hook: PreSync
  argocd.argoproj.io/sync-wave: "-1"
{{- end }}
{{- end }}
{{- $name := include "holdfast.fullname" . }}
{{- $passwordSecrets := list }}
{{- range include "holdfast.roles" . | fromJson }}
{{- $passwordSecrets = append $passwordSecrets .passwordSecret | compact | uniq }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.jobObjectMetadata" (list . "prepare") | nindent 2 }}
data: {{- include "holdfast.files" . | nindent 2 }}
{{- range $job, $when := dict "prepare" "pre" "apply" "post" }}
{{- $component := list $ $job }}
{{- $isPrepare := eq $job "prepare" }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.jobObjectMetadata" $component | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "holdfast.jobObjectMetadata" $component | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
  {{- if $isPrepare }}
  - {apiGroups: [""], resources: [configmaps, secrets], verbs: [create]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, patch]
    resourceNames:
    {{- range list "app" "ca" "console" "credentials" "db-tls" "etcd-tls" "proxy-tls" }}
      - {{ $name }}-{{ . }}
    {{- end }}
    {{- range $sidecar, $_ := $.Values.sidecarProxies }}
      - {{ $name }}-sidecar-{{ $sidecar }}
    {{- end }}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [list]}
  - {apiGroups: [batch], resources: [jobs], resourceNames: [{{ $name }}-apply], verbs: [get, delete]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}-db, {{ $name }}-etcd], verbs: [get, delete, create, patch]}
  {{- else }}
  {{- $pods := list }}
  {{- $claims := list }}
  {{- range until (int $.Values.nodes) }}
  {{- $pods = concat $pods (list (printf "%s-db-%d" $name .) (printf "%s-etcd-%d" $name .)) }}
  {{- $claims = concat $claims (list (printf "data-%s-db-%d" $name .) (printf "data-%s-etcd-%d" $name .)) }}
  {{- end }}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], resourceNames: {{ toJson $claims }}, verbs: [patch]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}-db, {{ $name }}-etcd], verbs: [get]}
  - {apiGroups: [apps], resources: [deployments], resourceNames: [{{ $name }}-proxy], verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "holdfast.jobObjectMetadata" $component | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-{{ $job }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-{{ $job }}, namespace: {{ quote $.Release.Namespace }}}
---
apiVersion: batch/v1
kind: Job
metadata: {{- include "holdfast.metadata" $component | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $when }}-install,{{ $when }}-upgrade,{{ $when }}-rollback
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
    {{- /* A PostSync hook would wait for a new node's pod, which is not ready until "apply" has added the member. */}}
    argocd.argoproj.io/hook: {{ ternary "PreSync" "Sync" $isPrepare }}
spec:
  ttlSecondsAfterFinished: 86400
  backoffLimit: 2
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
      # Invalid input.
      - {action: FailJob, onExitCodes: {operator: In, values: [2]}}
  template:
    metadata:
      labels: {{- include "holdfast.selector" $component | nindent 8 }}
    spec: {{- include "holdfast.pod" $component | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ $name }}-{{ $job }}
      containers:
        - name: {{ $job }}
          args: [holdfast, kubernetes, {{ $job }}]
          {{- include "holdfast.container" (list $ "jobs") | nindent 10 }}
          env:
            # Only then can the Job tell whether the nodes' pods would have their version of PostgreSQL.
            - name: HAS_DB_IMAGE
              value: {{ eq ($.Values.jobs.image | default $.Values.image) ($.Values.db.image | default $.Values.image) | quote }}
          volumeMounts:
            - {name: config, mountPath: /etc/holdfast}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: {{ $name }}-{{ ternary "prepare" "config" $isPrepare }}}
              {{- $sources := include "holdfast.secretSources" (list $ "db" "api-token" "etcd-root" "etcd-reader" "etcd-proxy") }}
              {{- range $passwordSecrets }}
              {{- $sources = print $sources "\n" (include "holdfast.secretSource" (list . (printf "role-%s-" .) "password")) }}
              {{- end }}
              {{- /* The Job creates a missing Secret, or reports it, instead of never starting. */}}
              {{- range fromYamlArray $sources }}
              - secret: {{ set .secret "optional" true | toJson }}
              {{- end }}
{{- end }}
