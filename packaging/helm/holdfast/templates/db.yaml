{{- $component := list . "db" }}
{{- $name := include "holdfast.fullname" . }}
{{- define "holdfast.dbContainer" -}}
{{ include "holdfast.container" (list . "db") }}
env:
  - name: HOLDFAST__NODE__NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  - name: HOLDFAST__NODE__IP_ADDRESS
    valueFrom:
      fieldRef: {fieldPath: status.podIP}
  - {name: HOLDFAST__API__HOST, value: $(HOLDFAST__NODE__NAME)}
  - {name: HOLDFAST__POSTGRES__HOST, value: $(HOLDFAST__NODE__NAME)}
  {{- $resources := .Values.db.resources | default dict }}
  {{- if not (or ($resources.limits).memory ((.Values.db.settings).postgres).memory_bytes) }}
  # Without a limit, the server would be sized for the whole Kubernetes node.
  - name: HOLDFAST__POSTGRES__MEMORY_BYTES
    {{- if ($resources.requests).memory }}
    valueFrom:
      resourceFieldRef: {resource: requests.memory, divisor: "1"}
    {{- else }}
    value: {{ mul 512 1024 1024 | quote }}
    {{- end }}
  {{- end }}
  {{- if not ((.Values.db.settings).postgres).wal_volume_bytes }}
  # A local volume reports the size of its host's disk. With a reference, a new size replaces no pod.
  - name: HOLDFAST__POSTGRES__WAL_VOLUME_BYTES
    valueFrom:
      configMapKeyRef: {name: {{ include "holdfast.fullname" . }}-config, key: volume-bytes, optional: true}
  {{- end }}
  # For commands that are run with `kubectl exec`.
  - {name: HOLDFAST_CONFIG, value: /etc/holdfast/agent.toml}
  - {name: PGHOST, value: /tmp/postgresql}
  {{- include "holdfast.items" .Values.db.env | indent 2 }}
volumeMounts:
  - {name: data, mountPath: /var/lib/holdfast}
  - {name: config, mountPath: /etc/holdfast}
  - {name: tmp, mountPath: /tmp}
  - {name: shm, mountPath: /dev/shm}
  {{- if .Values.backup.claim }}
  - {name: backup, mountPath: /mnt/backup}
  {{- end }}
  {{- include "holdfast.items" .Values.db.volumeMounts | indent 2 }}
{{- end }}
{{- /* A pod does not start if two of its volumes name the same claim. */}}
{{- $sharesClaim := eq (toString .Values.restore.claim) (toString .Values.backup.claim) }}
{{- if not .Values.db.serviceAccountName }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "holdfast.metadata" $component | nindent 2 }}
  annotations: {{ toJson .Values.db.serviceAccountAnnotations }}
{{- else if .Values.db.serviceAccountAnnotations }}
{{- fail "db.serviceAccountAnnotations does not apply to db.serviceAccountName: annotate that account yourself" }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" $component | nindent 2 }}
spec:
  replicas: {{ .Values.nodes }}
  serviceName: {{ $name }}-db
  # A primary needs its standbys to start. Only the Job knows in which order pods can be replaced.
  podManagementPolicy: Parallel
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "holdfast.selector" $component | nindent 6 }}
  volumeClaimTemplates: {{- include "holdfast.claimTemplate" $component | nindent 4 }}
  template:
    {{- $settings := print (include "holdfast.settings" $component) (toJson .Values.restore) }}
    metadata: {{- include "holdfast.podMetadata" (append $component $settings) | nindent 6 }}
    spec: {{- include "holdfast.serverPod" $component | nindent 6 }}
      serviceAccountName: {{ .Values.db.serviceAccountName | default (printf "%s-db" $name) | quote }}
      # A switchover and a shutdown checkpoint.
      terminationGracePeriodSeconds: 400
      initContainers:
        {{- /* These come first, because a restore may need them to reach the repository. */}}
        {{- include "holdfast.addedContainers" .Values.db.initContainers | indent 8 }}
        - name: bootstrap
          args: [holdfast, kubernetes, bootstrap]
          {{- include "holdfast.dbContainer" . | nindent 10 }}
            {{- if .Values.restore.claim }}
            - {name: {{ ternary "backup" "restore" $sharesClaim }}, mountPath: /mnt/restore, readOnly: true}
            {{- end }}
      containers:
        - name: db
          args: [holdfast, run, agent, --supervised, --config, /tmp/agent.toml]
          {{- include "holdfast.dbContainer" . | nindent 10 }}
          ports:
            - {name: postgresql, containerPort: 5432}
            - {name: agent, containerPort: 8008}
          {{- include "holdfast.livenessProbe" "agent" | nindent 10 }}
          # Only the disruption budget depends on this probe, so one failure is enough.
          readinessProbe:
            httpGet: {path: /v1/ready, port: agent, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1
        {{- include "holdfast.addedContainers" .Values.db.sidecars | indent 8 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: {{ $name }}-config}
              - configMap: {name: {{ $name }}-state, optional: true}
              {{- $keys := list "api-token" "auth-token" "read-token" "etcd-root" "etcd-reader" "etcd-proxy" "superuser" "replication" "backup-key" "sidecars" }}
              {{- include "holdfast.secretSources" (concat $component $keys) | nindent 14 }}
              {{- with .Values.backup.s3Secret }}
              {{- include "holdfast.secretSource" (list . "backup-" "s3-key") | nindent 14 }}
              {{- end }}
              {{- /* The pods must still start after the source's Secrets have been deleted. */}}
              {{- with .Values.restore.s3Secret }}
              {{- include "holdfast.secretSource" (list . "restore-" "s3-key") | nindent 14 }}
                  optional: true
              {{- end }}
              {{- with .Values.restore.keySecret }}
              {{- include "holdfast.secretSource" (list . "restore-" "backup-key") | nindent 14 }}
                  optional: true
              {{- end }}
        {{- with .Values.backup.claim }}
        - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- if and .Values.restore.claim (not $sharesClaim) }}
        - {name: restore, persistentVolumeClaim: {claimName: {{ quote .Values.restore.claim }}, readOnly: true}}
        {{- end }}
        {{- include "holdfast.items" .Values.db.volumes | indent 8 }}
{{- include "holdfast.memberServices" (list . "db" .Values.nodes (dict "postgresql" 5432 "agent" 8008)) }}
