{{/*
The issuers' settings, as JSON. The files of each are in /etc/trimaran/oidc/NAME.

An `inCluster` issuer needs no discovery. Its own URL may be unreachable from the pods, or name a key set on another
host, but the API server always serves the keys at this address.
*/}}
{{- define "trimaran.oidc" -}}
{{- $issuers := dict }}
{{- range $name, $values := .Values.oidc }}
  {{- $settings := omit $values "inCluster" "existingSecret" }}
  {{- if $values.inCluster }}
    {{- $settings = merge (dict "jwks_url" "https://kubernetes.default.svc/openid/v1/jwks" "ca" "ca.crt" "token_file" "token") $settings }}
  {{- end }}
  {{- range $setting, $file := pick $settings "ca" "token_file" "jwks_file" "client_secret_file" }}
    {{- $_ := set $settings $setting (printf "/etc/trimaran/oidc/%s/%s" $name $file) }}
  {{- end }}
  {{- $_ := set $issuers $name $settings }}
{{- end }}
{{- toJson $issuers }}
{{- end }}

{{/* The volumes are numbered, because an issuer's name may be no valid name for one. */}}
{{- define "trimaran.oidcMounts" -}}
{{- range $number, $name := keys .Values.oidc | sortAlpha }}
{{- $values := get $.Values.oidc $name }}
{{- if or $values.inCluster $values.existingSecret }}
- {name: oidc-{{ $number }}, mountPath: /etc/trimaran/oidc/{{ $name }}, readOnly: true}
{{- end }}
{{- end }}
{{- end }}

{{- define "trimaran.oidcVolumes" -}}
{{- range $number, $name := keys .Values.oidc | sortAlpha }}
{{- $values := get $.Values.oidc $name }}
{{- if $values.inCluster }}
- name: oidc-{{ $number }}
  projected:
    defaultMode: 288
    sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt}
{{- else if $values.existingSecret }}
- {name: oidc-{{ $number }}, secret: {secretName: {{ quote $values.existingSecret }}, defaultMode: 288}}
{{- end }}
{{- end }}
{{- end }}
