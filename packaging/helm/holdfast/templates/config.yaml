apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.metadata" (list . "config") | nindent 2 }}
data: {{- include "holdfast.files" . | nindent 2 }}
