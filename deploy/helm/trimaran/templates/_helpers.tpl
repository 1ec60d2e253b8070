{{/* The name of the StatefulSet and of the clients' Service. */}}
{{- define "trimaran.name" -}}
{{ contains "trimaran" .Release.Name | ternary .Release.Name (printf "%s-trimaran" .Release.Name) }}
{{- end }}

{{/* These select the pods, so they must never change. */}}
{{- define "trimaran.selector" -}}
app.kubernetes.io/name: trimaran
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "trimaran.labels" -}}
{{ include "trimaran.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "trimaran.scheme" -}}
{{ .Values.plainHttp | ternary "http" "https" }}
{{- end }}

{{- define "trimaran.sealKeySecret" -}}
{{ .Values.sealKey.existingSecret | default (printf "%s-seal-key" (include "trimaran.name" .)) }}
{{- end }}

{{/* `helm upgrade --reuse-values` from an earlier chart leaves `storageKey` undefined. */}}
{{- define "trimaran.storageKeySecret" -}}
{{ (.Values.storageKey).existingSecret | default "" }}
{{- end }}

{{- define "trimaran.adminKeySecret" -}}
{{ (.Values.adminKey).existingSecret | default "" }}
{{- end }}

{{/* The shard ports, as a JSON array. A service mesh carries only the ports that are declared. */}}
{{- define "trimaran.shardPorts" -}}
{{ untilStep 7801 (add 7801 .Values.shardPorts | int) 1 | toJson }}
{{- end }}

{{/* The name of each pod's node, as a JSON object. */}}
{{- define "trimaran.nodeNames" -}}
{{- $names := dict }}
{{- range until (int .Values.replicas) }}
  {{- $pod := printf "%s-%d" (include "trimaran.name" $) . }}
  {{- $_ := set $names $pod (get ($.Values.nodeNames | default dict) $pod | default $pod) }}
{{- end }}
{{- toJson $names }}
{{- end }}

{{/* The settings that all nodes share. A change restarts the pods, which a change of the peers need not. */}}
{{- define "trimaran.settings" -}}
http = "*:7700"
raft = "*:7800"
shard_ports = "7801-{{ add 7800 .Values.shardPorts }}"
seal_key = "/etc/trimaran/seal/seal.key"
{{- if include "trimaran.storageKeySecret" . }}
storage_key = "/etc/trimaran/storage/storage.key"
{{- end }}
{{- if .Values.plainHttp }}
plain_http = true
{{- else }}
https_cert = "/etc/trimaran/https/tls.crt"
https_key = "/etc/trimaran/https/tls.key"
{{- end }}
liveness_port = {{ include "trimaran.livenessPort" . }}
{{- range $setting, $value := omit .Values.config "liveness_port" }}
{{ $setting }} = {{ toRawJson $value }}
{{- end }}
{{- end }}

{{/* The liveness probe has its own port, because an overloaded node may not get to new connections on the clients'. */}}
{{- define "trimaran.livenessPort" -}}
{{ .Values.config.liveness_port | default 7699 | int }}
{{- end }}

{{/* The fields that all containers share. `env` comes last, so that a container can extend it. */}}
{{- define "trimaran.container" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  # The image sets this variable, and a variable overrides the configuration file.
  - name: TRIMARAN_DATA
    value: /run/trimaran/data
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  # For commands that you run with `kubectl exec`.
  - name: TRIMARAN_URL
    value: {{ include "trimaran.scheme" . }}://localhost:7700
{{- end }}

{{- define "trimaran.mounts" -}}
- {name: data, mountPath: /data}
- {name: run, mountPath: /run/trimaran, readOnly: true}
- {name: pod-config, mountPath: /etc/trimaran/config, readOnly: true}
- {name: seal, mountPath: /etc/trimaran/seal, readOnly: true}
{{- if not .Values.plainHttp }}
- {name: https, mountPath: /etc/trimaran/https, readOnly: true}
{{- end }}
{{- end }}
