# For clients: the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "trimaran.name" . }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "trimaran.selector" . | nindent 4 }}
  ports:
    - {name: {{ include "trimaran.scheme" . }}, port: 7700, targetPort: api}
---
# For nodes and Prometheus: a DNS name for each pod. Nodes must reach each other before they can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "trimaran.name" . }}-nodes
  labels: {{- include "trimaran.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "trimaran.selector" . | nindent 4 }}
  ports:
    - {name: {{ include "trimaran.scheme" . }}, port: 7700, targetPort: api}
    - {name: tcp-raft, port: 7800, targetPort: raft}
    {{- range include "trimaran.shardPorts" . | fromJsonArray }}
    - {name: tcp-shard-{{ . }}, port: {{ . }}, targetPort: shard-{{ . }}}
    {{- end }}
