{{/*
All pods share one template, but their nodes differ in name and possibly in data directory. This init container writes
the pod's configuration file, and links /run/trimaran/data to the data.

New data goes into /data/node, because some provisioners make a volume's root writable by all users, which a node
refuses. Data that chart 0.1.0 stored in /data stays there, so that `helm rollback` finds it.
*/}}
{{- define "trimaran.prepareContainer" -}}
name: prepare
{{ include "trimaran.container" . }}
command:
  - sh
  - -ec
  - |
    has_data() { [ -e "$1/identity.json" ] || [ -e "$1/shard-0" ] || [ -e "$1/restoring" ]; }
    umask 077
    if ! has_data /data; then
      mkdir -p /data/node
      ln -sfn /data/node /run/trimaran/data
    elif ! has_data /data/node; then
      ln -sfn /data /run/trimaran/data
    else
      echo "both /data and /data/node hold a node's data: set maintenance=true, compare them with" \
        "trimaran recover --data, and move the outdated one into another folder" >&2
      {{- if not .Values.maintenance }}
      exit 1
      {{- end }}
    fi
    cat "/etc/trimaran/chart/$POD_NAME.toml" /etc/trimaran/chart/trimaran.toml > /etc/trimaran/config/trimaran.toml
terminationMessagePolicy: FallbackToLogsOnError
# A quota may demand these of every container. They do not add to the node's.
resources: {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: config, mountPath: /etc/trimaran/chart, readOnly: true}
  - {name: pod-config, mountPath: /etc/trimaran/config}
  - {name: run, mountPath: /run/trimaran}
{{- end }}
