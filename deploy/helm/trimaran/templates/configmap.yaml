apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "trimaran.name" . }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
data:
  trimaran.toml: | {{- include "trimaran.config" . | nindent 4 }}
