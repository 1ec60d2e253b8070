apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "trimaran.name" . }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
data:
  {{- $nodes := include "trimaran.nodeNames" . | fromJson }}
  {{- range $pod, $node := $nodes }}
  {{ $pod }}.toml: |
    node = "{{ $node }}"
  {{- end }}
  trimaran.toml: | {{- include "trimaran.settings" . | nindent 4 }}

    [peers]
    {{- range $pod, $node := $nodes }}
    {{ $node }} = "{{ $pod }}.{{ include "trimaran.name" $ }}-nodes.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:7800"
    {{- end }}
