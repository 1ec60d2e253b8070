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
{{- range $pod, $_ := .Values.nodeNames }}
  {{- if not (regexMatch (printf "^%s-(0|[1-9][0-9]?)$" $name) $pod) }}
    {{- fail (printf "`nodeNames` has the key %s, which is no pod: use a name such as %s-1" $pod $name) }}
  {{- end }}
{{- end }}
{{- $nodes := include "trimaran.nodeNames" . | fromJson }}
{{- range $pod, $node := $nodes }}
  {{- if not (regexMatch "^[A-Za-z][A-Za-z0-9_-]{0,31}$" $node) }}
    {{- fail (printf "%s cannot name a node: set `nodeNames.%s` to at most 32 letters, digits, - and _, a letter first" $node $pod) }}
  {{- end }}
  {{- if has $node (omit $nodes $pod | values) }}
    {{- fail (printf "two nodes would be named %s: choose another name in `nodeNames`" $node) }}
  {{- end }}
{{- end }}

{{- if hasKey .Values.config "oidc" }}
  {{- fail "remove `config.oidc`: list the issuers under `oidc`" }}
{{- end }}
{{- range $issuer, $values := .Values.oidc }}
  {{- $files := pick $values "ca" "token_file" "jwks_file" "client_secret_file" }}
  {{- if $values.inCluster }}
    {{- range $setting, $_ := merge (pick $values "existingSecret" "jwks_url") $files }}
      {{- fail (printf "remove `oidc.%s.%s`: with `inCluster`, the nodes get the signing keys from the API server" $issuer $setting) }}
    {{- end }}
  {{- else if not $values.existingSecret }}
    {{- range $setting, $file := $files }}
      {{- fail (printf "set `oidc.%s.existingSecret` to the Secret that has the file of `%s`" $issuer $setting) }}
    {{- end }}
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
  {{- $files := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" dict }}
  {{- range $pod, $node := $nodes }}
    {{- $current := get $files (print $pod ".toml") | trim | trimPrefix "node = " | trimAll "\"" | default $pod }}
    {{- if ne $current $node }}
      {{- fail (printf "the node of %s would be renamed from %s to %s, and could not open its data: correct `nodeNames`, or add --set skipUpgradeChecks=true if the pod gets an empty volume" $pod $current $node) }}
    {{- end }}
  {{- end }}
  {{- /* A rolling update starts with the last pod even if an earlier one is down. With none ready, it can do no harm. */}}
  {{- if and (eq .Values.updateStrategy "RollingUpdate") (not .Values.maintenance) (lt 0 $ready) (lt $ready $replicas) }}
    {{- fail (printf "only %d of %d pods are ready, so restarting another could stop the cluster: wait, or add --set skipUpgradeChecks=true" $ready $replicas) }}
  {{- end }}
{{- end }}
