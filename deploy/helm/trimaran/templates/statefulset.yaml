{{- $name := include "trimaran.name" . }}
{{- $scheme := include "trimaran.scheme" . | upper }}
{{- $backup := and .Values.backup.enabled .Values.backup }}
{{- $storageKey := include "trimaran.storageKeySecret" . }}
{{- $adminKey := include "trimaran.adminKeySecret" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "trimaran.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No node is ready without a majority, so the pods must start together.
  podManagementPolicy: Parallel
  # An update waits until the previous pod is ready. This adds a margin, which older Kubernetes versions may ignore.
  minReadySeconds: 10
  updateStrategy:
    type: {{ .Values.updateStrategy }}
    {{- if eq .Values.updateStrategy "RollingUpdate" }}
    rollingUpdate: {partition: 0}
    {{- end }}
  selector:
    matchLabels: {{- include "trimaran.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "trimaran.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: node
        checksum/config: {{ print (include "trimaran.settings" .) .Values.clusterDomain | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # A node finds its peers by DNS, and needs no variables for services.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 45 }}
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        fsGroupChangePolicy: OnRootMismatch
        {{- with .Values.podSecurityContext }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
      {{- with get $.Values $field }}
      {{ $field }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- $pods := dict "matchLabels" (include "trimaran.selector" . | fromYaml) }}
      {{- $machine := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $pods }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $machine }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $machine }}}]
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{ toJson $pods }}
      initContainers:
        - {{- include "trimaran.prepareContainer" . | nindent 10 }}
      containers:
        - name: node
          {{- include "trimaran.container" . | nindent 10 }}
            {{- if $adminKey }}
            # As a variable, this setting also gives the key to the commands that you run with `kubectl exec`.
            - name: TRIMARAN_ADMIN_KEY_FILE
              value: /etc/trimaran/admin/admin.key
            {{- end }}
            {{- if .Values.oidc }}
            # Not in the configuration file, because the backup container reads that and has none of the issuers' files.
            - name: TRIMARAN_OIDC
              value: {{ include "trimaran.oidc" . | quote }}
            {{- end }}
          ports:
            - {name: api, containerPort: 7700}
            - {name: raft, containerPort: 7800}
            {{- range include "trimaran.shardPorts" . | fromJsonArray }}
            - {name: shard-{{ . }}, containerPort: {{ . }}}
            {{- end }}
          {{- if .Values.maintenance }}
          command: [sh, -c, "trap 'exit 0' TERM; sleep infinity & wait"]
          {{- with .Values.backup.envSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          {{- else }}
          args: [serve, --config, /etc/trimaran/config/trimaran.toml]
          # A restart does not help a node that is catching up or has no leader, so only readiness uses /readyz.
          startupProbe:
            httpGet: {path: /healthz, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            # A node opens its port only after it has converted its data to a new storage key. Allow a day for that.
            failureThreshold: {{ if $storageKey }}43200{{ else }}150{{ end }}
          # A node restarts its own frozen processes, unless the supervisor, process 1, is frozen too. This probe is for
          # that case.
          livenessProbe:
            periodSeconds: 10
            timeoutSeconds: 5
            httpGet: {path: /healthz, port: {{ include "trimaran.livenessPort" . }}, scheme: HTTP}
            failureThreshold: 6
          # A pod is not ready while it lacks a replica's data, but the outage of one shard does not empty the Service.
          readinessProbe:
            httpGet: {path: "/readyz?for=startup", port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # Keep accepting connections until the Service has dropped this pod.
            preStop: {exec: {command: [sleep, "5"]}}
          {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- include "trimaran.mounts" . | nindent 12 }}
            - {name: tmp, mountPath: /tmp}
            {{- if $storageKey }}
            - {name: storage-key, mountPath: /etc/trimaran/storage, readOnly: true}
            {{- end }}
            {{- if $adminKey }}
            - {name: admin-key, mountPath: /etc/trimaran/admin, readOnly: true}
            {{- end }}
            {{- if .Values.oidc }}
            {{- include "trimaran.oidcMounts" . | nindent 12 }}
            {{- end }}
            {{- if and $backup .Values.maintenance }}
            {{- include "trimaran.backupMounts" . | nindent 12 }}
            {{- end }}
        {{- if and $backup (not .Values.maintenance) }}
        - {{- include "trimaran.backupContainer" . | nindent 10 }}
        {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: run, emptyDir: {}}
        - {name: pod-config, emptyDir: {}}
        - {name: config, configMap: {name: {{ $name }}}}
        # 288 is the mode 0440.
        - {name: seal, secret: {secretName: {{ include "trimaran.sealKeySecret" . | quote }}, defaultMode: 288}}
        {{- with $storageKey }}
        - {name: storage-key, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
        {{- with $adminKey }}
        - {name: admin-key, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
        {{- with .Values.https.existingSecret }}
        - {name: https, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
        {{- if .Values.oidc }}
        {{- include "trimaran.oidcVolumes" . | nindent 8 }}
        {{- end }}
        {{- with $backup }}
        - {name: backup-key, secret: {secretName: {{ quote .keySecret }}, defaultMode: 288}}
        {{- with .volume }}
        - {{ merge (dict "name" "backups") . | toJson }}
        {{- end }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
