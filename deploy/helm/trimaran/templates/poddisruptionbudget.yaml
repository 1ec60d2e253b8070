apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "trimaran.name" . }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "trimaran.selector" . | nindent 6 }}
