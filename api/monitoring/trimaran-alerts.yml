# Prometheus alerting rules for Trimaran (rule_files). Some rules name the scrape job: set it with
# `trimaran dashboards export --job`. The current leader exports the queue metrics, so `max by (queue)` keeps one
# series per queue across leader changes. Each `runbook` annotation names a section of Trimaran's documentation.
# Once shards are enabled, the metrics of replicas have the label `shard`. `shard=~"|0"` selects shard 0 in either case.
# A cluster is identified by `job` and, if the targets have that label, by `namespace`.
# A queue's metrics can be missing from some scrapes when the leader changes. `keep_firing_for` bridges that gap.
# A pod without an address is no target and has no `up`, so some rules also count the peers that the other nodes report.
groups:
- name: trimaran
  rules:

  # --- outages ---
  - alert: TrimaranNoLeader
    # `absent` cannot notice one namespace among several. One that has lost all its targets is remembered, at first by `up`,
    # and then by this alert itself. `dashboards export --removed-namespace` ends that for a cluster that was uninstalled.
    # After a handover, the new leader's next scrape can be a minute away. Meanwhile, all nodes know a leader.
    expr: >
      max by (job, namespace) (trimaran_leader{shard=~"|0"}) == 0
      unless min by (job, namespace) (trimaran_has_leader{shard=~"|0"}) == 1
      or (group by (job, namespace) (max_over_time(up{job="trimaran",namespace!=""}[1h])
      or max_over_time(ALERTS{alertname="TrimaranNoLeader",job="trimaran",namespace!=""}[1h]))
      unless on (job, namespace) trimaran_leader)
      or on (job) absent(trimaran_leader{job="trimaran"})
    for: 30s
    labels: {severity: "critical"}
    annotations:
      summary: "The cluster has no leader: messages cannot be sent or received"
      description: "The cluster has no leader: messages cannot be sent or received."
      action: "trimaran doctor has the details. Start the stopped nodes, or repair the network between them: a majority must be running and connected."
      runbook: "docs/troubleshooting/runbooks.md#trimarannoleader"
  - alert: TrimaranShardUnavailable
    expr: max by (job, namespace, shard) (trimaran_has_leader{shard!~"|0"}) == 0
    for: 30s
    labels: {severity: "critical"}
    annotations:
      summary: "Shard {{ $labels.shard }} has no leader: its queues cannot send or receive messages"
      description: "A data shard has no leader: its queues cannot send or receive messages."
      action: "trimaran doctor has the details. Start the stopped nodes, or repair the network between them: a majority must be running and connected. Its queues may be missing from lists and metrics meanwhile, but they are not deleted. Command: trimaran shards."
      runbook: "docs/troubleshooting/runbooks.md#trimaranshardunavailable"
  - alert: TrimaranPublishingRefused
    # SQS and SNS count these refusals under their own error names, which have other causes too.
    expr: >
      sum by (job, namespace) (increase(trimaran_http_refusals_total{problem="store-full"}[5m])) > 0
      or max by (job, namespace) (trimaran_problems{code="store-full"}) > 0
    labels: {severity: "critical"}
    annotations:
      summary: "Sends are refused, because disks are full or stores have reached their size limit. Receives and acks still work"
      description: "Sends are refused, because disks are full or stores have reached their size limit. Receives and acks still work."
      action: "trimaran doctor has the details. Receive and ack messages, purge a queue that is expendable, or lift the limit: more space for a full disk, or --store-bytes-max for a full store. Sends resume automatically. Command: trimaran queues. See docs/operate/recovery.md#full-disks."
      runbook: "docs/troubleshooting/runbooks.md#trimaranpublishingrefused"
  - alert: TrimaranErrors
    # Status 507 is left out: TrimaranQueueFull and TrimaranPublishingRefused cover it.
    expr: >
      sum by (job, namespace) (rate(trimaran_http_requests_total{status=~"500|503"}[5m]))
      / sum by (job, namespace) (rate(trimaran_http_requests_total[5m])) > 0.01
    for: 5m
    labels: {severity: "warning"}
    annotations:
      summary: "{{ $value | humanizePercentage }} of requests fail with status 500 or 503"
      description: "More than 1 % of the requests fail with status 500 or 503."
      action: "Check trimaran_http_refusals_total for the error types, and the nodes' logs."
      runbook: "docs/troubleshooting/runbooks.md#trimaranerrors"

  # --- lost redundancy ---
  - alert: TrimaranNodeDown
    # While there are more members than targets, a member that no node reaches is reported under its node name.
    expr: >
      up{job="trimaran"} == 0 or trimaran_replica_up == 0
      or on (job, namespace, instance) (max by (job, namespace, instance)
      (label_replace(max by (job, namespace, peer) (trimaran_peer_connected{shard=~"|0"}),
      "instance", "$1", "peer", "(.+)")) == 0
      and on (job, namespace) max by (job, namespace)
      (count by (job, namespace, instance) (trimaran_peer_connected{shard=~"|0"}))
      >= count by (job, namespace) (up{job="trimaran"}))
    for: 1m
    labels: {severity: "warning"}
    annotations:
      summary: "{{ $labels.instance }} is not responding{{ with $labels.shard }} for shard {{ . }}{{ end }}"
      description: "A node is unreachable."
      action: "trimaran doctor has the details. Start any stopped node, and check its log for the cause."
      runbook: "docs/troubleshooting/runbooks.md#trimarannodedown"
  - alert: TrimaranBareMajority
    # At most eight nodes vote in shard 0. Further nodes are learners, whether or not they are running.
    expr: >
      sum by (job, namespace) (trimaran_ready unless on (job, namespace, instance) trimaran_role{role="learner",shard=~"|0"})
      <= floor(clamp_max((max by (job, namespace)
      (count by (job, namespace, instance) (trimaran_peer_connected{shard=~"|0"})) + 1
      > count by (job, namespace) (up{job="trimaran"}) or count by (job, namespace) (up{job="trimaran"})) > 2, 8) / 2) + 1
      or max by (job, namespace, shard) (trimaran_shard_ready_voters)
      == floor(max by (job, namespace, shard) (trimaran_shard_voters) / 2) + 1
      and max by (job, namespace, shard) (trimaran_shard_voters) > 2
    for: 5m
    labels: {severity: "warning"}
    annotations:
      summary: "Only {{ $value }} nodes{{ with $labels.shard }} of shard {{ . }}{{ end }} are ready: there is no spare for the quorum"
      description: "If one more node fails, the cluster becomes unavailable."
      action: "trimaran doctor has the details. Start any stopped node, and check its log for the cause. Do not stop another node meanwhile."
      runbook: "docs/troubleshooting/runbooks.md#trimaranbaremajority"
  - alert: TrimaranNodesApart
    expr: >
      min by (job, namespace, shard) (trimaran_peer_connected) == 0
      unless on (job, namespace) (up{job="trimaran"} == 0)
      unless on (job, namespace, shard) (trimaran_replica_up{shard!~"|0"} == 0)
      unless on (job, namespace) (max by (job, namespace)
      (count by (job, namespace, instance) (trimaran_peer_connected{shard=~"|0"}))
      >= count by (job, namespace) (up{job="trimaran"})
      and on (job, namespace) max by (job, namespace, peer) (trimaran_peer_connected{shard=~"|0"}) == 0)
    for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "Running nodes cannot connect to each other{{ with $labels.shard }} in shard {{ . }}{{ end }}"
      description: "Running nodes cannot connect to each other."
      action: "Check the network between them and their certificates. Their logs name the cause."
      runbook: "docs/troubleshooting/runbooks.md#trimarannodesapart"
  - alert: TrimaranPeerBehind
    expr: trimaran_peer_behind_entries > 10000
    for: 5m
    labels: {severity: "warning"}
    annotations:
      summary: "{{ $labels.peer }} is {{ $value | humanize }} log entries behind the leader{{ with $labels.shard }} of shard {{ . }}{{ end }}"
      description: "A node lacks more than 10,000 log entries."
      action: "trimaran doctor has the details. Do not stop another node. If the lag grows, check this node's disk and network."
      runbook: "docs/troubleshooting/runbooks.md#trimaranpeerbehind"
  - alert: TrimaranDamaged
    expr: trimaran_scrub_ailing_nodes > 0 or trimaran_scrub_disagreement == 1
    for: 5m
    labels: {severity: "critical"}
    annotations:
      summary: "A node's store is damaged or the replicas differ, and repair has not finished"
      description: "A node's store is damaged or the replicas differ, and repair has not finished."
      action: "Run trimaran scrub to see the damage and the state of the repair."
      runbook: "docs/troubleshooting/runbooks.md#trimarandamaged"
  - alert: TrimaranBackupOverdue
    # The value is the age of the last backup, or 0 if none has succeeded.
    expr: >
      max by (job, namespace) (trimaran_backup_seconds) == 0
      or time() - max by (job, namespace) (trimaran_backup_seconds) > 3 * max by (job, namespace) (trimaran_backup_interval_seconds)
    for: 5m
    labels: {severity: "warning"}
    annotations:
      summary: "{{ if $value }}The last backup is {{ $value | humanizeDuration }} old{{ else }}No scheduled backup has succeeded yet{{ end }}"
      description: "No scheduled backup has succeeded for three intervals, or none has succeeded yet."
      action: "trimaran doctor has the details. Check the log of trimaran backup run, and start it again. If backups were stopped on purpose, run trimaran cluster forget-backups."
      runbook: "docs/troubleshooting/runbooks.md#trimaranbackupoverdue"
  - alert: TrimaranNotScrubbed
    # A replica that is new, or has moved away, does not count.
    expr: >
      max_over_time(trimaran_scrub_ended_seconds[3d]) < time() - 3 * 86400
      and trimaran_scrub_ended_seconds and trimaran_scrub_ended_seconds offset 3d
    for: 1h
    labels: {severity: "warning"}
    annotations:
      summary: "{{ $labels.instance }} has not completed a scrub for three days"
      description: "A node has not checked all its stored data for three days."
      action: "Check its log and its scrub settings, and run trimaran scrub."
      runbook: "docs/troubleshooting/runbooks.md#trimarannotscrubbed"
  - alert: TrimaranIssuer
    expr: max by (job, namespace) (trimaran_problems{code=~"issuer-unreachable|issuers-differ|issuer-unknown"}) > 0
    for: 15m
    labels: {severity: "warning"}
    annotations:
      summary: "A node cannot reach an OIDC issuer, or lacks its settings"
      description: "issuer-unreachable: A node cannot fetch an OIDC issuer's signing keys, or read its client secret. issuers-differ: The nodes have different settings for an OIDC issuer. issuer-unknown: Access keys trust an OIDC issuer that is in no node's settings."
      action: "trimaran doctor has the details. issuer-unreachable: Check the issuer and [oidc.ISSUER]. A node uses the keys that it fetched last for a day, unless it restarts, so do not restart the other nodes meanwhile. issuers-differ: Give every node the same [oidc.ISSUER], and restart the changed nodes one at a time. issuer-unknown: Add [oidc.ISSUER] to the settings of every node, or revoke those keys."
      runbook: "docs/troubleshooting/runbooks.md#trimaranissuer"
  - alert: TrimaranCertificateEnds
    expr: max by (job, namespace) (trimaran_problems{code="certificate"}) > 0
    for: 10m
    labels: {severity: "warning"}
    annotations:
      summary: "A node's certificate expires soon, has expired, or is unusable"
      description: "A node's certificate expires soon, has expired, or is unusable."
      action: "trimaran doctor has the details. Renew it: trimaran certs issue NODE --replace."
      runbook: "docs/troubleshooting/runbooks.md#trimarancertificateends"
  - alert: TrimaranSealKey
    expr: max by (job, namespace) (trimaran_problems{code=~"wrong-seal-key|seal-keys-differ"}) > 0
    for: 5m
    labels: {severity: "warning"}
    annotations:
      summary: "A node's seal key is wrong"
      description: "wrong-seal-key: A node lacks the seal key that encrypted the access keys, or that the other nodes have. seal-keys-differ: The nodes of a cluster without access keys have different seal keys, or push targets need an earlier one."
      action: "trimaran doctor has the details. wrong-seal-key: On NODE, replace its seal key file with the cluster's seal key; no restart is needed. If every copy is lost, see trimaran keys reset --help. seal-keys-differ: Give all nodes the same file before you create the first access key."
      runbook: "docs/troubleshooting/runbooks.md#trimaransealkey"
  - alert: TrimaranKeyOnlyInMemory
    expr: max by (job, namespace) (trimaran_problems{code=~"storage-key-missing|seal-key-unreadable|tls-files-unusable"}) > 0
    for: 1m
    labels: {severity: "critical"}
    annotations:
      summary: "A node has a key or a certificate only in memory, and would not start again"
      description: "tls-files-unusable: A node has its certificate only in memory, and would not start again. storage-key-missing: A node has its storage key only in memory, and would not start again. seal-key-unreadable: A node has its seal key only in memory."
      action: "trimaran doctor has the details. tls-files-unusable: Do not stop it. Put the files back, or issue new ones; no restart is needed. storage-key-missing: Do not stop it until the key is back in its file. If no copy of it exists, take a backup now. Command: trimaran encryption status. seal-key-unreadable: It would not work after a restart. Copy the file from another node, or from your own copy."
      runbook: "docs/troubleshooting/runbooks.md#trimarankeyonlyinmemory"
  - alert: TrimaranEncryptionBehind
    expr: max by (job, namespace) (trimaran_problems{code="encryption-behind"}) > 0
    for: 1h
    labels: {severity: "warning"}
    annotations:
      summary: "A node stores messages without encryption, or under an old key"
      description: "A node stores messages without encryption, or under an old key."
      action: "trimaran doctor has the details. Give it the current storage key, and restart it. Command: trimaran encryption status."
      runbook: "docs/troubleshooting/runbooks.md#trimaranencryptionbehind"

  # --- capacity and performance ---
  - alert: TrimaranLittleRoom
    expr: min without (shard) (trimaran_room_bytes) < 1073741824
    for: 1m
    labels: {severity: "critical"}
    annotations:
      summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free space"
      description: "A node has less than 1 GiB of space left."
      action: "Receive and ack messages, purge a queue that is expendable, or lift the limit: more space for a full disk, or --store-bytes-max for a full store."
      runbook: "docs/troubleshooting/runbooks.md#trimaranlittleroom"
  - alert: TrimaranRoomEndsWithinADay
    expr: >
      min without (shard)
      (predict_linear(trimaran_room_bytes[6h], 86400) and trimaran_room_bytes and trimaran_room_bytes offset 6h) < 0
    for: 1h
    labels: {severity: "warning"}
    annotations:
      summary: "{{ $labels.instance }} will run out of space within a day"
      description: "At the rate of the last 6 hours, a node runs out of space within a day."
      action: "Find the queue that is growing, with trimaran queues. Receive and ack messages, purge a queue that is expendable, or lift the limit: more space for a full disk, or --store-bytes-max for a full store."
      runbook: "docs/troubleshooting/runbooks.md#trimaranroomendswithinaday"
  - alert: TrimaranSlowDisk
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(trimaran_commit_seconds_bucket[5m]))) > 0.1
    for: 10m
    labels: {severity: "warning"}
    annotations:
      summary: "The 99th percentile of disk commits on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
      description: "A node's disk is persistently slow."
      action: "trimaran doctor has the details. Check the volume of its data directory for exhausted IOPS or burst credits, for other writers, and for errors. Requests are slow if a majority needs this disk."
      runbook: "docs/troubleshooting/runbooks.md#trimaranslowdisk"
  - alert: TrimaranLeaderWanders
    # The handovers that spread the leaders of data shards over the nodes do not count.
    expr: >
      (sum by (job, namespace, shard) (increase(trimaran_elections_total{step="won"}[15m]))
      - sum by (job, namespace, shard) (increase(trimaran_handovers_total{cause="balance"}[15m]))
      or sum by (job, namespace, shard) (increase(trimaran_elections_total{step="won"}[15m]))) > 3
    labels: {severity: "warning"}
    annotations:
      summary: "More than three leader elections in 15 minutes{{ with $labels.shard }} in shard {{ . }}{{ end }}"
      description: "The nodes keep electing a new leader."
      action: "Look for stalls in trimaran_event_loop_lag_seconds and trimaran_commit_seconds."
      runbook: "docs/troubleshooting/runbooks.md#trimaranleaderwanders"
  - alert: TrimaranCoreFull
    expr: rate(trimaran_process_cpu_seconds_total[5m]) > 0.9
    for: 15m
    labels: {severity: "warning"}
    annotations:
      summary: "{{ $labels.process }} on {{ $labels.instance }} is saturating its CPU core"
      description: "A process uses more than 90 % of a core."
      action: "Send, receive and ack in batches. If it is a gateway, raise --gateways."
      runbook: "docs/troubleshooting/runbooks.md#trimarancorefull"
  - alert: TrimaranReleasesDiffer
    expr: count by (job, namespace) (count by (job, namespace, version) (trimaran_info)) > 1
    for: 1h
    labels: {severity: "warning"}
    annotations:
      summary: "The nodes run different releases"
      description: "The nodes run different releases."
      action: "trimaran doctor has the details. This is normal during a rolling upgrade. Upgrade the remaining nodes one at a time, or roll the others back. Command: trimaran cluster upgrade."
      runbook: "docs/troubleshooting/runbooks.md#trimaranreleasesdiffer"

  # --- queues ---
  - alert: TrimaranQueueFull
    expr: max by (job, namespace) (trimaran_problems{code="queue-full"}) > 0
    for: 5m
    keep_firing_for: 2m
    labels: {severity: "critical"}
    annotations:
      summary: "Full queues that refuse messages: {{ $value }}"
      description: "A queue has reached its messages_max or bytes_max, and refuses messages."
      action: "trimaran doctor has the details. Let its consumers catch up, purge it, or raise the limit. Command: trimaran queues set QUEUE messages_max=…. The queues are:{{ range printf `topk(10, group by (queue) (trimaran_problem_seconds{job=%q,namespace=%q,code=%q}))` $labels.job $labels.namespace `queue-full` | query }} {{ .Labels.queue }}{{ end }}"
      runbook: "docs/troubleshooting/runbooks.md#trimaranqueuefull"
  - alert: TrimaranGivenUp
    # Adds the label `target` if the queue has a dead-letter queue. `topk` guards the join while that setting changes.
    expr: >
      (increase(max by (job, namespace, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0)
      * on (job, namespace, queue) group_left (target)
      topk by (job, namespace, queue) (1, max by (job, namespace, queue, target) (trimaran_queue_dead_letter_target))
      or on (job, namespace, queue) increase(max by (job, namespace, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0
    labels: {severity: "warning"}
    annotations:
      summary: "Messages of {{ $labels.queue }} were dead-lettered in the last hour"
      description: "A queue holds dead letters."
      action: "trimaran doctor has the details. Check the reasons, fix the cause, and then redrive the messages. Command: trimaran redrive reasons {{ or $labels.target $labels.queue }}. Add --group-by task to count them by task."
      runbook: "docs/troubleshooting/runbooks.md#trimarangivenup"
  - alert: TrimaranGivenUpElsewhere
    # Only the first 500 queues of each shard have per-queue metrics. Those of a new queue may begin above 0.
    expr: >
      sum by (job, namespace) (increase(max by (job, namespace, shard) (trimaran_given_up_total)[1h:1m])) > 0
      unless on (job, namespace) increase(max by (job, namespace, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0
    labels: {severity: "warning"}
    annotations:
      summary: "Messages were dead-lettered in the last hour, in a queue that is new or has no per-queue metrics"
      description: "A queue holds dead letters."
      action: "trimaran doctor has the details. Check the reasons, fix the cause, and then redrive the messages. Command: trimaran redrive reasons {{ or $labels.queue \"QUEUE\" }}. See docs/troubleshooting/runbooks.md#trimarangivenup. The queues are:{{ range printf `topk(10, group by (queue) (trimaran_problem_seconds{job=%q,namespace=%q,code=%q}))` $labels.job $labels.namespace `dead-letters` | query }} {{ .Labels.queue }}{{ end }}"
      runbook: "docs/troubleshooting/runbooks.md#trimarangivenupelsewhere"
  - alert: TrimaranQueueOld
    # The queue's setting `age_warning` decides how long its messages may wait.
    expr: max by (job, namespace, queue) (trimaran_problem_seconds{code="queue-waits"})
    for: 5m
    keep_firing_for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "The oldest ready message of {{ $labels.queue }} has waited {{ $value | humanizeDuration }}"
      description: "A message has been ready for too long, and consumers are not working off the backlog, or need more than six hours for it."
      action: "trimaran doctor has the details. Start its consumers. If they are running, check their filters, and run trimaran message why on a message. If the wait is intended, raise the queue's age_warning. Command: trimaran message list {{ or $labels.queue \"QUEUE\" }}."
      runbook: "docs/troubleshooting/runbooks.md#trimaranqueueold"
  - alert: TrimaranGroupBlocked
    expr: max by (job, namespace, queue) (trimaran_queue_blocked_seconds) > 0
    for: 2m
    keep_firing_for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "A FIFO group of {{ $labels.queue }} has been blocked for {{ $value | humanizeDuration }}"
      description: "A message has held up the later messages of its FIFO group for too long."
      action: "trimaran doctor has the details. Fix the cause that its history shows, or delete the message. Command: trimaran message history {{ or $labels.queue \"QUEUE\" }} MESSAGE_ID."
      runbook: "docs/troubleshooting/runbooks.md#trimarangroupblocked"
  - alert: TrimaranMessageFailing
    expr: max by (job, namespace, queue) (trimaran_queue_message_failures) > 0
    for: 5m
    keep_firing_for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "A message of {{ $labels.queue }} has failed {{ $value }} times"
      description: "A message has failed 10 deliveries, or 100 in a queue that limits the attempts with attempts_max."
      action: "trimaran doctor has the details. Its history shows the reasons; if its leases expire, the consumer crashes or needs a longer lease. Fix the cause, or delete the message. Command: trimaran message history {{ or $labels.queue \"QUEUE\" }} MESSAGE_ID. To limit the retries, set attempts_max on the queue."
      runbook: "docs/troubleshooting/runbooks.md#trimaranmessagefailing"
  - alert: TrimaranScheduleFailing
    expr: max by (job, namespace, schedule) (trimaran_schedule_failing) > 0
    for: 5m
    keep_firing_for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "Schedule {{ $labels.schedule }} fails to send its message"
      description: "A schedule's last run sent nothing, and it has not been paused or changed since. Or it waits, because the clocks were set back or its destination was deleted."
      action: "trimaran doctor has the details. Change the schedule so that its destination accepts the message. Command: trimaran schedules show {{ or $labels.schedule \"SCHEDULE\" }}."
      runbook: "docs/troubleshooting/runbooks.md#trimaranschedulefailing"
  - alert: TrimaranPushFailing
    # A node on which push is off sends no request, so no target can fail there.
    expr: >
      max by (job, namespace, queue) (trimaran_push_failing) > 0
      or max by (job, namespace) (trimaran_problems{code="push-off"}) > 0
    for: 5m
    keep_firing_for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "{{ with $labels.queue }}The push target of {{ . }} is failing or disabled{{ else }}Push targets exist, but a node has no --push-allow{{ end }}"
      description: "push-failing: Five requests in a row to a push target have failed, its address is not allowed, or a 410 response has disabled it. push-off: Push targets exist, but a node lacks --push-allow. While that node leads a shard, the shard's queues push nothing."
      action: "trimaran doctor has the details. push-failing: Fix the cause. The next successful delivery clears this, and trimaran queues retry-now {{ or $labels.queue \"QUEUE\" }} ends the backoffs. Command: trimaran push show {{ or $labels.queue \"QUEUE\" }}. push-off: Give every node the same --push-allow, and restart the changed nodes one at a time."
      runbook: "docs/troubleshooting/runbooks.md#trimaranpushfailing"

  # --- all other problems that `trimaran doctor` reports ---
  # These rules read ALERTS, so that one incident pages once. Keep them last.
  - alert: TrimaranWorkUnfinished
    # It does not start while another alert covers the incident. Once it fires, it lasts as long as its problem.
    expr: >
      max by (job, namespace, code, queue, schedule)
      (trimaran_problem_seconds{code!~"queue-(full|waits)|group-blocked|(message|schedule|push)-failing"})
      unless on (job, namespace, code, queue, schedule) ((
      trimaran_problem_seconds{code=~"lease-old|schedule-skipping"}
      and on (job, namespace, queue) ALERTS{alertname="TrimaranQueueOld"}
      or trimaran_problem_seconds{code="dead-letters"} and on (job, namespace, queue) ALERTS{alertname="TrimaranGivenUp"}
      or label_replace(trimaran_problem_seconds{code="dead-letters"}, "target", "$1", "queue", "(.+)")
      and on (job, namespace, target) ALERTS{alertname="TrimaranGivenUp"}
      or trimaran_problem_seconds{code="dead-letters"} and on (job, namespace) ALERTS{alertname="TrimaranGivenUpElsewhere"})
      unless on (job, namespace, code, queue, schedule) ALERTS{alertname="TrimaranWorkUnfinished",alertstate="firing"})
    for: 5m
    keep_firing_for: 2m
    labels: {severity: "warning"}
    annotations:
      summary: "Work in {{ $labels.queue }}{{ with $labels.schedule }} from schedule {{ . }}{{ end }} does not finish: {{ $labels.code }}"
      description: "{{ if match `^lease-old$` $labels.code }}One consumer has held a message for too long. It may be working on it, or may have fetched it ahead and not begun yet.{{ end }}{{ if match `^message-overdue$` $labels.code }}A message has gone back and forth between waiting, running and retry delays for too long, or workers keep handing it back.{{ end }}{{ if match `^messages-lost$` $labels.code }}A queue loses messages to its retention, keeps dropping them because it is full, or lets them expire while nothing is acked.{{ end }}{{ if match `^schedule-skipping$` $labels.code }}A message has been unfinished for too long, and makes its schedule skip runs. Its queue is not paused.{{ end }}{{ if match `^dead-letters$` $labels.code }}A queue holds dead letters.{{ end }}"
      action: "trimaran doctor has the details. {{ if match `^lease-old$` $labels.code }}If that process hangs, restart it, and its messages are delivered again. It may hang in another task, and have only prefetched this one, as Celery does by default. If such long work is intended, raise the queue's age_warning. Command: trimaran consumers live {{ or $labels.queue \"QUEUE\" }}.{{ end }}{{ if match `^message-overdue$` $labels.code }}Its history shows the errors; if its leases expire, the consumer crashes or needs a longer lease. If such a long time is intended, raise the queue's age_warning. Command: trimaran message history {{ or $labels.queue \"QUEUE\" }} MESSAGE_ID.{{ end }}{{ if match `^messages-lost$` $labels.code }}Start more consumers, or give the messages a longer lifetime and the queue a higher limit. If the loss is intended, use a ttl or drop_oldest instead of a short retention, and raise the queue's age_warning. Command: trimaran queues show {{ or $labels.queue \"QUEUE\" }}.{{ end }}{{ if match `^schedule-skipping$` $labels.code }}Its consumer may hang, fail or be missing. For long runs, raise the queue's age_warning. Command: trimaran schedules show {{ or $labels.schedule \"SCHEDULE\" }}.{{ end }}{{ if match `^dead-letters$` $labels.code }}Check the reasons, fix the cause, and then redrive the messages. Command: trimaran redrive reasons {{ or $labels.queue \"QUEUE\" }}. See docs/troubleshooting/runbooks.md#trimarangivenup.{{ end }}"
      runbook: "docs/troubleshooting/runbooks.md#trimaranworkunfinished"
  - alert: TrimaranProblem
    # The selector leaves out the codes that other rules select. Other rules also measure the health of nodes directly.
    expr: >
      max by (job, namespace, code, severity) (trimaran_problems{severity!="note",
      code!~"queue-(full|waits)|group-blocked|(message|schedule|push)-failing|push-off|store-full",
      code!~"lease-old|message-overdue|messages-lost|schedule-skipping|dead-letters",
      code!~"issuer-(unreachable|unknown)|issuers-differ",
      code!~"certificate|wrong-seal-key|seal-keys-differ|storage-key-missing|seal-key-unreadable|tls-files-unusable|encryption-behind"})
      unless on (job, namespace, code) (
      trimaran_problems{code=~"no-leader|.*-majority|node-(silent|unfit|behind)|shard-.*-(unavailable|replica)|queues-unknown"} and on (job, namespace)
      ALERTS{alertname=~"Trimaran(NoLeader|ShardUnavailable|NodeDown|BareMajority|NodesApart|PeerBehind)"}
      or trimaran_problems{code=~"node-unfit|shard-.*-replica"} and on (job, namespace) ALERTS{alertname=~"Trimaran(LittleRoom|Damaged)"}
      or trimaran_problems{code="store-nearly-full"} and on (job, namespace)
      ALERTS{alertname=~"Trimaran(LittleRoom|RoomEndsWithinADay)"}
      or trimaran_problems{code="states-differ"} and on (job, namespace) ALERTS{alertname="TrimaranDamaged"}
      or trimaran_problems{code="slow-disk"} and on (job, namespace) ALERTS{alertname="TrimaranSlowDisk"}
      or trimaran_problems{code="backup-overdue"} and on (job, namespace) ALERTS{alertname="TrimaranBackupOverdue"})
    for: 5m
    labels: {severity: "{{ $labels.severity }}"}
    annotations:
      summary: "The cluster has the problem {{ $labels.code }}"
      description: "{{ if match `^no-leader$` $labels.code }}The cluster has no leader: messages cannot be sent or received.{{ end }}{{ if match `^no-majority$` $labels.code }}Too few nodes are reachable, or have their data, to elect a leader.{{ end }}{{ if match `^shard-[0-9]+-unavailable$` $labels.code }}A data shard has no leader: its queues cannot send or receive messages.{{ end }}{{ if match `^release-too-old$` $labels.code }}The responding node cannot serve, because other nodes run a release that is too old to work with its own.{{ end }}{{ if match `^node-removed$` $labels.code }}The responding node was removed from the cluster, and refuses all requests.{{ end }}{{ if match `^states-differ$` $labels.code }}The replicas of a shard have different states, and no majority agrees on one.{{ end }}{{ if match `^cluster-paused$` $labels.code }}The cluster was restored and is paused: messages cannot be sent or received.{{ end }}{{ if match `^restart-would-fail$` $labels.code }}A running node would not start again with its current settings, or with a file that they name.{{ end }}{{ if match `^quota-full$` $labels.code }}A quota's stored_bytes leave no space for a message of the usual size, so sends are refused.{{ end }}{{ if match `^node-silent$` $labels.code }}A node is unreachable.{{ end }}{{ if match `^bare-majority$` $labels.code }}If one more node fails, the cluster becomes unavailable.{{ end }}{{ if match `^shard-bare-majority$` $labels.code }}One more failure can make a data shard unavailable.{{ end }}{{ if match `^node-unfit$` $labels.code }}A running node is not ready, or is out of space.{{ end }}{{ if match `^node-behind$` $labels.code }}A node lacks more than 10,000 log entries.{{ end }}{{ if match `^shard-[0-9]+-replica$` $labels.code }}A running node's replica of a data shard is unreachable, not ready, behind, or out of space.{{ end }}{{ if match `^clock-mismatch$` $labels.code }}A node's clock differs from the cluster's calendar.{{ end }}{{ if match `^definitions-not-applied$` $labels.code }}A node could not apply its definitions file.{{ end }}{{ if match `^store-nearly-full$` $labels.code }}A node has used nine tenths of the space for its store, or its disk is almost full.{{ end }}{{ if match `^slow-disk$` $labels.code }}A node's disk is persistently slow.{{ end }}{{ if match `^known-damage$` $labels.code }}Messages are damaged on every replica, a storage check keeps failing, or a forced recovery has lost writes.{{ end }}{{ if match `^replica-set-aside$` $labels.code }}A node keeps a replica that its shard has dropped, as in a forced recovery. It may have the only copy of lost writes.{{ end }}{{ if match `^backup-overdue$` $labels.code }}No scheduled backup has succeeded for three intervals, or none has succeeded yet.{{ end }}{{ if match `^no-backups$` $labels.code }}A cluster with access keys and with certificates or encryption is in use, but has no scheduled backups, and no backup from the last eight days.{{ end }}{{ if match `^key-file-exposed$` $labels.code }}Every user of a node's machine can read or write one of its secret files.{{ end }}{{ if match `^resource-stopped$` $labels.code }}A subscription, schedule, push target or dead-letter setting is stopped, because an access key lacks a right that it needs.{{ end }}{{ if match `^subscription-missed-messages$` $labels.code }}The queue of a subscriber that does not manage the topic could not take published messages.{{ end }}{{ if match `^access-reset-pending$` $labels.code }}A node cannot carry out a reset of the access keys yet.{{ end }}{{ if match `^access-keys-replaced$` $labels.code }}A reset has replaced the secrets of access keys, and the new ones are still in a file on a node.{{ end }}{{ if match `^queues-unknown$` $labels.code }}The responding node cannot read its queues, or is still checking them.{{ end }}{{ if match `^push-allow-differs$` $labels.code }}The nodes have different values of --push-allow, so deliveries depend on which node leads.{{ end }}{{ if match `^push-options-differ$` $labels.code }}The nodes have different values of --push-proxy or --push-response-bytes.{{ end }}"
      action: "trimaran doctor has the details. {{ if match `^no-leader$` $labels.code }}Start the stopped nodes, or repair the network between them: a majority must be running and connected. See docs/troubleshooting/runbooks.md#trimarannoleader.{{ end }}{{ if match `^no-majority$` $labels.code }}Start the stopped nodes, or repair the network between them: a majority must be running and connected. See docs/troubleshooting/runbooks.md#trimarannoleader.{{ end }}{{ if match `^shard-[0-9]+-unavailable$` $labels.code }}Start the stopped nodes, or repair the network between them: a majority must be running and connected. Its queues may be missing from lists and metrics meanwhile, but they are not deleted. Command: trimaran shards. See docs/troubleshooting/runbooks.md#trimaranshardunavailable.{{ end }}{{ if match `^release-too-old$` $labels.code }}Stop all nodes, copy their data, and start them on the new release. That cannot be undone, except with the copies. Or put the old release back on this node, whose data is unchanged, and first upgrade every node to the release before the new one. See docs/reference/compatibility.md#upgrade-from-an-older-release.{{ end }}{{ if match `^node-removed$` $labels.code }}Stop it, and point clients and load balancers at the other nodes. See docs/operate/membership.md#remove-a-node.{{ end }}{{ if match `^states-differ$` $labels.code }}Keep one node's state, by default the leader's, and have the other nodes replace theirs with it. Messages that only they hold are lost. Command: trimaran cluster resync. See docs/operate/recovery.md#replicas-differ.{{ end }}{{ if match `^cluster-paused$` $labels.code }}Check the queues, raise retention_ms where restored messages would expire, and resume the cluster. Command: trimaran cluster resume. See docs/operate/backup.md#restore-a-cluster.{{ end }}{{ if match `^restart-would-fail$` $labels.code }}Do not stop it. Correct the file; no restart is needed. On that node, trimaran serve --check with the node's own flags prints the cause. See docs/operate/membership.md#restart-a-node.{{ end }}{{ if match `^quota-full$` $labels.code }}Let the consumers of its queues catch up, purge a queue that is expendable, or raise the limit. Command: trimaran quotas. See docs/operate/access-keys.md#when-a-quota-is-exceeded.{{ end }}{{ if match `^node-silent$` $labels.code }}Start any stopped node, and check its log for the cause. See docs/troubleshooting/runbooks.md#trimarannodedown.{{ end }}{{ if match `^bare-majority$` $labels.code }}Start any stopped node, and check its log for the cause. Do not stop another node meanwhile. See docs/troubleshooting/runbooks.md#trimaranbaremajority.{{ end }}{{ if match `^shard-bare-majority$` $labels.code }}Start the stopped nodes. Do not stop another node of these shards meanwhile. Command: trimaran shards. See docs/operate/membership.md#when-nodes-fail.{{ end }}{{ if match `^node-unfit$` $labels.code }}Do not stop another node. If it does not recover within a few minutes, check the node's log. See docs/troubleshooting/runbooks.md#trimaranbaremajority.{{ end }}{{ if match `^node-behind$` $labels.code }}Do not stop another node. If the lag grows, check this node's disk and network. See docs/troubleshooting/runbooks.md#trimaranpeerbehind.{{ end }}{{ if match `^shard-[0-9]+-replica$` $labels.code }}If it does not recover within a few minutes, check the log of NODE. Command: trimaran shards. See docs/operate/membership.md#when-nodes-fail.{{ end }}{{ if match `^clock-mismatch$` $labels.code }}Check the date on every node, and synchronize the clocks with NTP. Timestamps, at and schedules follow the clocks of a majority within three minutes. See docs/internals/time.md#the-calendar.{{ end }}{{ if match `^definitions-not-applied$` $labels.code }}Correct the cause that NODE has logged, and restart it. If a key is missing, set TRIMARAN_KEY in the node's own environment. A node confirms no change that drops work: run trimaran apply for that. See docs/operate/definitions.md#apply-a-file-at-start.{{ end }}{{ if match `^store-nearly-full$` $labels.code }}Receive and ack messages, purge a queue that is expendable, or lift the limit: more space for a full disk, or --store-bytes-max for a full store. Command: trimaran queues. See docs/operate/recovery.md#full-disks.{{ end }}{{ if match `^slow-disk$` $labels.code }}Check the volume of its data directory for exhausted IOPS or burst credits, for other writers, and for errors. Requests are slow if a majority needs this disk. See docs/troubleshooting/runbooks.md#trimaranslowdisk.{{ end }}{{ if match `^known-damage$` $labels.code }}The cluster serves all other messages. See docs/operate/recovery.md#damage-on-every-replica.{{ end }}{{ if match `^replica-set-aside$` $labels.code }}If the shard was recovered by force, move the folder off the node, and keep it until you have sent the lost messages again. Otherwise delete it. See docs/reference/maintenance-details.md#a-data-shard.{{ end }}{{ if match `^backup-overdue$` $labels.code }}Check the log of trimaran backup run, and start it again. If backups were stopped on purpose, run trimaran cluster forget-backups. See docs/troubleshooting/runbooks.md#trimaranbackupoverdue.{{ end }}{{ if match `^no-backups$` $labels.code }}Start trimaran backup run with --every. If it should be running, check its log. If this cluster needs no backups, run trimaran cluster forget-backups. See docs/troubleshooting/runbooks.md#trimaranbackupoverdue.{{ end }}{{ if match `^key-file-exposed$` $labels.code }}Give each file to the node's user, with the mode 600. Rotate a key that others may have read. See docs/operate/encryption.md#check-the-keys.{{ end }}{{ if match `^resource-stopped$` $labels.code }}If it should run, adopt it with a key that has the rights: trimaran keys adopt RESOURCE. Otherwise delete it: DELETION. See docs/operate/access-keys.md#stopped-resources.{{ end }}{{ if match `^subscription-missed-messages$` $labels.code }}Make room in the queue, or give the subscription a dead-letter queue. Then reset the count with the subscriber's key: trimaran keys adopt RESOURCE. See docs/operate/access-keys.md#stopped-resources.{{ end }}{{ if match `^access-reset-pending$` $labels.code }}The node keeps trying. To cancel the reset, delete access-reset.json in its data directory. See docs/operate/recovery.md#lost-admin-key.{{ end }}{{ if match `^access-keys-replaced$` $labels.code }}Give the secrets in replaced-keys.json to the applications, then delete that file. See docs/operate/recovery.md#lost-seal-key.{{ end }}{{ if match `^queues-unknown$` $labels.code }}Query another node, or wait. GET /readyz?verbose=1 shows why this node is not ready. See docs/operate/monitoring.md#health-checks.{{ end }}{{ if match `^push-allow-differs$` $labels.code }}Give every node the same --push-allow, and restart the changed nodes one at a time. See docs/use/push.md#allow-addresses.{{ end }}{{ if match `^push-options-differ$` $labels.code }}Give every node the same values, and restart the changed nodes one at a time. See docs/reference/routing-details.md#use-a-proxy.{{ end }}"
      runbook: "docs/troubleshooting/runbooks.md#trimaranproblem"
