{{- define "trimaran.backupMounts" -}}
- {name: backup-key, mountPath: /etc/trimaran/backup, readOnly: true}
{{- if .Values.backup.volume }}
- {name: backups, mountPath: /backups}
{{- end }}
{{- end }}

{{/*
All pods of a StatefulSet have the same containers, so this one idles in all pods but one. The shell restarts a failed
backup itself: a container that exits would make its pod unready, and so take a healthy node out of the Service.
*/}}
{{- define "trimaran.backupContainer" -}}
{{- $backup := .Values.backup -}}
name: backup
{{ include "trimaran.container" . }}
{{- with $backup.envSecret }}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
command:
  - sh
  - -c
  - |
    trap 'kill $! 2>/dev/null; wait; exit 0' TERM
    [ "$TRIMARAN_NODE" = {{ include "trimaran.name" . }}-{{ $backup.pod }} ] || set -- sleep infinity
    while true; do
      "$@" & wait $!
      echo "the backup exited with code $?: restarting it in 10 s" >&2
      sleep 10 & wait $!
    done
  - sh
args:
  - trimaran
  - backup
  - run
  - {{ quote $backup.destination }}
  - --key=/etc/trimaran/backup/backup.key
  - --config=/etc/trimaran/config/trimaran.toml
  - --every={{ $backup.every }}
  - --keep={{ $backup.keep }}
  {{- if $backup.follow }}
  - --follow
  {{- end }}
resources: {{- toYaml $backup.resources | nindent 2 }}
volumeMounts:
  {{- include "trimaran.mounts" . | nindent 2 }}
  - {name: tmp, mountPath: /tmp}
  {{- include "trimaran.backupMounts" . | nindent 2 }}
{{- end }}
