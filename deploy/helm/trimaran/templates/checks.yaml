{{- /* Rejects values that cannot work, and upgrades that could stop the cluster. It renders nothing. */}}
{{- $name := include "trimaran.name" . }}
{{- if not .Values.image }}
  {{- fail "set `image` to the image that you built from deploy/compose/Dockerfile and pushed" }}
{{- end }}
{{- if eq .Values.plainHttp (not (empty .Values.https.existingSecret)) }}
  {{- fail "set either `https.existingSecret` to a TLS Secret, or `plainHttp: true` if the network is trusted" }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,29}$" $name) }}
  {{- fail (printf "%s cannot name nodes: choose a release name that gives at most 30 letters, digits and hyphens, a letter first" $name) }}
{{- end }}
{{- range list "node" "data" "http" "raft" "shard_ports" "peers" "seal_key" "plain_http" "https_cert" "https_key" }}
  {{- if hasKey $.Values.config . }}
    {{- fail (printf "remove `config.%s`: the chart sets it" .) }}
  {{- end }}
{{- end }}

{{- with .Values.backup }}
  {{- if .enabled }}
    {{- if not (and .destination .keySecret) }}
      {{- fail "backups need `backup.destination` and `backup.keySecret`" }}
    {{- end }}
    {{- if and (hasPrefix "/" .destination) (not .volume) }}
      {{- fail "backups to /backups need `backup.volume`" }}
    {{- end }}
    {{- if ge (int .pod) (int $.Values.replicas) }}
      {{- fail "`backup.pod` must be less than `replicas`" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and .Values.serviceMonitor.enabled (not .Values.serviceMonitor.keySecret) }}
  {{- fail "set `serviceMonitor.keySecret` to a Secret with an access key that has the role monitor" }}
{{- end }}

{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $running (not .Values.skipUpgradeChecks) }}
  {{- $replicas := int $running.spec.replicas }}
  {{- $ready := dig "status" "readyReplicas" 0 $running | int }}
  {{- if ne $replicas (int .Values.replicas) }}
    {{- fail (printf "`replicas` would change from %d to %d: change the members with `trimaran cluster add` or `remove` first, then add --set skipUpgradeChecks=true" $replicas (int .Values.replicas)) }}
  {{- end }}
  {{- /* A rolling update starts with the last pod even if an earlier one is down. With none ready, it can do no harm. */}}
  {{- if and (eq .Values.updateStrategy "RollingUpdate") (not .Values.maintenance) (lt 0 $ready) (lt $ready $replicas) }}
    {{- fail (printf "only %d of %d pods are ready, so restarting another could stop the cluster: wait, or add --set skipUpgradeChecks=true" $ready $replicas) }}
  {{- end }}
{{- end }}
