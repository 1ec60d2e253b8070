{{- if .Values.serviceMonitor.enabled }}
{{- $monitor := .Values.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "trimaran.name" . }}
  labels: {{- merge (include "trimaran.labels" . | fromYaml) $monitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "trimaran.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: {{ include "trimaran.scheme" . }}
      scheme: {{ include "trimaran.scheme" . }}
      path: /metrics
      interval: {{ $monitor.interval }}
      basicAuth:
        username: {name: {{ quote $monitor.keySecret }}, key: username}
        password: {name: {{ quote $monitor.keySecret }}, key: password}
      {{- if not .Values.plainHttp }}
      tlsConfig:
        serverName: {{ $monitor.serverName | default (printf "%s.%s.svc" (include "trimaran.name" .) .Release.Namespace) | quote }}
        {{- if $monitor.privateCa }}
        ca: {secret: {name: {{ quote .Values.https.existingSecret }}, key: ca.crt}}
        {{- end }}
      {{- end }}
      relabelings:
        # The alerts select one cluster by its job and namespace. A pod's name, unlike its address, survives a restart.
        - {action: replace, targetLabel: job, replacement: {{ include "trimaran.name" . }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
