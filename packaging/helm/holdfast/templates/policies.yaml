{{- range ternary (list "db" "proxy" "etcd") (list "db" "proxy") (empty .Values.etcd.external) }}
{{- $component := list $ . }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "holdfast.metadata" $component | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "holdfast.selector" $component | nindent 6 }}
{{- if $.Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "holdfast.metadata" $component | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "holdfast.selector" $component | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: {{ quote $.Release.Name }}
    {{- /* A rule with an empty list of peers would admit everyone. */}}
    {{- if $.Values.networkPolicy.monitors }}
    - from: {{ toJson $.Values.networkPolicy.monitors }}
      ports: [{port: {{ get (dict "db" 8008 "proxy" 8009 "etcd" 2381) . }}}]
    {{- end }}
    {{- if and (ne . "proxy") $.Values.sidecarProxies }}
    - from: [{podSelector: {matchLabels: {holdfast-sidecar: {{ include "holdfast.fullname" $ | quote }}}}}]
      ports: {{ ternary "[{port: 5432}, {port: 8008}]" "[{port: 2379}]" (eq . "db") }}
    {{- end }}
    {{- if and (eq . "proxy") $.Values.networkPolicy.clients }}
    - from: {{ toJson $.Values.networkPolicy.clients }}
      ports: [{port: 6432}, {port: 6433}]
    {{- end }}
{{- end }}
{{- end }}
