{{- define "trimaran.backupMounts" -}}
- {name: backup-key, mountPath: /etc/trimaran/backup, readOnly: true}
{{- if .Values.backup.volume }}
- {name: backups, mountPath: /backups}
{{- end }}
{{- end }}

{{/*
All pods of a StatefulSet have the same containers, so this one idles in all pods but one. The shell restarts a failed
backup itself: a container that exits would make its pod unready, and so take a healthy node out of the Service.
At the memory limit the kernel would kill the whole container, so the shell kills a backup that comes close to it.
*/}}
{{- define "trimaran.backupContainer" -}}
{{- $backup := .Values.backup -}}
name: backup
{{ include "trimaran.container" . }}
  - name: MEMORY_LIMIT_KIB
    valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Ki}}
{{- with $backup.envSecret }}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
command:
  - sh
  - -c
  - |
    trap 'kill $! 2>/dev/null; wait; exit 0' TERM
    [ "$POD_NAME" = {{ include "trimaran.name" . }}-{{ $backup.pod }} ] || while true; do sleep infinity & wait $!; done
    while true; do
      "$@" &
      while used_kib=$(grep -s RssAnon /proc/$!/status | tr -cd 0-9); [ -n "$used_kib" ]; do
        if [ "$used_kib" -gt $((MEMORY_LIMIT_KIB * 9 / 10)) ]; then
          echo "the backup is about to run out of memory: raise backup.resources.limits.memory" >&2
          kill -KILL $!
        fi
        sleep 0.5
      done
      wait $!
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
  - {{ if $backup.follow }}--follow{{ else }}--no-follow{{ end }}
resources: {{- toYaml $backup.resources | nindent 2 }}
volumeMounts:
  {{- include "trimaran.mounts" . | nindent 2 }}
  - {name: tmp, mountPath: /tmp}
  {{- include "trimaran.backupMounts" . | nindent 2 }}
{{- end }}
