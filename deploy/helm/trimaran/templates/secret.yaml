{{- if not .Values.sealKey.existingSecret }}
{{- $name := include "trimaran.sealKeySecret" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive an uninstall, and their access keys need this seal key.
    helm.sh/resource-policy: keep
# Rendering without access to the cluster generates another key. Kubernetes must refuse that one.
immutable: true
data:
  seal.key: {{ dig "data" "seal.key" (randBytes 32 | b64enc) $existing | quote }}
{{- end }}
