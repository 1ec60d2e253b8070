{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "trimaran.name" . }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "trimaran.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7700}, {port: {{ include "trimaran.livenessPort" . }}}]
    # The Raft port and the shard ports.
    - ports: [{port: 7800, endPort: {{ add 7800 .Values.shardPorts }}}]
      from:
        - podSelector:
            matchLabels: {{- include "trimaran.selector" . | nindent 14 }}
{{- end }}
