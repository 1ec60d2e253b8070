# The source of trimaran-alerts.yml, which `make reference` writes. It adds each rule's severity and texts from the entries
# of cluster/problems/catalogue.toml that name the alert. UNFINISHED_WORK stands for the codes of TrimaranWorkUnfinished.
# A rule may add facts that only Prometheus has:
#   summary   replaces the entry's meaning in the annotation `summary`
#   severity  replaces the entry's severity
#   queue     is the queue in the remedy, if that is not the label `queue`
#   hint      follows the remedy
---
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
  - alert: TrimaranShardUnavailable
    expr: max by (job, namespace, shard) (trimaran_has_leader{shard!~"|0"}) == 0
    for: 30s
    summary: "Shard {{ $labels.shard }} has no leader: its queues cannot send or receive messages"
  - alert: TrimaranPublishingRefused
    # SQS and SNS count these refusals under their own error names, which have other causes too.
    expr: >
      sum by (job, namespace) (increase(trimaran_http_refusals_total{problem="store-full"}[5m])) > 0
      or max by (job, namespace) (trimaran_problems{code="store-full"}) > 0
  - alert: TrimaranErrors
    # Status 507 is left out: TrimaranQueueFull and TrimaranPublishingRefused cover it.
    expr: >
      sum by (job, namespace) (rate(trimaran_http_requests_total{status=~"500|503"}[5m]))
      / sum by (job, namespace) (rate(trimaran_http_requests_total[5m])) > 0.01
    for: 5m
    summary: "{{ $value | humanizePercentage }} of requests fail with status 500 or 503"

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
    summary: "{{ $labels.instance }} is not responding{{ with $labels.shard }} for shard {{ . }}{{ end }}"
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
    summary: "Only {{ $value }} nodes{{ with $labels.shard }} of shard {{ . }}{{ end }} are ready: there is no spare for the quorum"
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
    summary: "Running nodes cannot connect to each other{{ with $labels.shard }} in shard {{ . }}{{ end }}"
  - alert: TrimaranPeerBehind
    expr: trimaran_peer_behind_entries > 10000
    for: 5m
    summary: "{{ $labels.peer }} is {{ $value | humanize }} log entries behind the leader{{ with $labels.shard }} of shard {{ . }}{{ end }}"
  - alert: TrimaranDamaged
    expr: trimaran_scrub_ailing_nodes > 0 or trimaran_scrub_disagreement == 1
    for: 5m
  - alert: TrimaranBackupOverdue
    # The value is the age of the last backup, or 0 if none has succeeded.
    expr: >
      max by (job, namespace) (trimaran_backup_seconds) == 0
      or time() - max by (job, namespace) (trimaran_backup_seconds) > 3 * max by (job, namespace) (trimaran_backup_interval_seconds)
    for: 5m
    summary: "{{ if $value }}The last backup is {{ $value | humanizeDuration }} old{{ else }}No scheduled backup has succeeded yet{{ end }}"
  - alert: TrimaranNotScrubbed
    # A replica that is new, or has moved away, does not count.
    expr: >
      max_over_time(trimaran_scrub_ended_seconds[3d]) < time() - 3 * 86400
      and trimaran_scrub_ended_seconds and trimaran_scrub_ended_seconds offset 3d
    for: 1h
    summary: "{{ $labels.instance }} has not completed a scrub for three days"
  - alert: TrimaranIssuer
    expr: max by (job, namespace) (trimaran_problems{code=~"issuer-unreachable|issuers-differ|issuer-unknown"}) > 0
    for: 15m
    summary: "A node cannot reach an OIDC issuer, or lacks its settings"
  - alert: TrimaranCertificateEnds
    expr: max by (job, namespace) (trimaran_problems{code="certificate"}) > 0
    for: 10m
  - alert: TrimaranSealKey
    expr: max by (job, namespace) (trimaran_problems{code=~"wrong-seal-key|seal-keys-differ"}) > 0
    for: 5m
    severity: warning
    summary: "A node's seal key is wrong"
  - alert: TrimaranKeyOnlyInMemory
    expr: max by (job, namespace) (trimaran_problems{code=~"storage-key-missing|seal-key-unreadable|tls-files-unusable"}) > 0
    for: 1m
    summary: "A node has a key or a certificate only in memory, and would not start again"
  - alert: TrimaranEncryptionBehind
    expr: max by (job, namespace) (trimaran_problems{code="encryption-behind"}) > 0
    for: 1h

  # --- capacity and performance ---
  - alert: TrimaranLittleRoom
    expr: min without (shard) (trimaran_room_bytes) < 1073741824
    for: 1m
    summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free space"
  - alert: TrimaranRoomEndsWithinADay
    expr: >
      min without (shard)
      (predict_linear(trimaran_room_bytes[6h], 86400) and trimaran_room_bytes and trimaran_room_bytes offset 6h) < 0
    for: 1h
    summary: "{{ $labels.instance }} will run out of space within a day"
  - alert: TrimaranSlowDisk
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(trimaran_commit_seconds_bucket[5m]))) > 0.1
    for: 10m
    summary: "The 99th percentile of disk commits on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
  - alert: TrimaranLeaderWanders
    # The handovers that spread the leaders of data shards over the nodes do not count.
    expr: >
      (sum by (job, namespace, shard) (increase(trimaran_elections_total{step="won"}[15m]))
      - sum by (job, namespace, shard) (increase(trimaran_handovers_total{cause="balance"}[15m]))
      or sum by (job, namespace, shard) (increase(trimaran_elections_total{step="won"}[15m]))) > 3
    summary: "More than three leader elections in 15 minutes{{ with $labels.shard }} in shard {{ . }}{{ end }}"
  - alert: TrimaranCoreFull
    expr: rate(trimaran_process_cpu_seconds_total[5m]) > 0.9
    for: 15m
    summary: "{{ $labels.process }} on {{ $labels.instance }} is saturating its CPU core"
  - alert: TrimaranReleasesDiffer
    expr: count by (job, namespace) (count by (job, namespace, version) (trimaran_info)) > 1
    for: 1h
    severity: warning

  # --- queues ---
  - alert: TrimaranQueueFull
    expr: max by (job, namespace) (trimaran_problems{code="queue-full"}) > 0
    for: 5m
    keep_firing_for: 2m
    summary: "Full queues that refuse messages: {{ $value }}"
    queue: QUEUE
    hint: "The queues are:{{ range printf `topk(10, group by (queue) (trimaran_problem_seconds{job=%q,namespace=%q,code=%q}))` $labels.job $labels.namespace `queue-full` | query }} {{ .Labels.queue }}{{ end }}"
  - alert: TrimaranGivenUp
    # Adds the label `target` if the queue has a dead-letter queue. `topk` guards the join while that setting changes.
    expr: >
      (increase(max by (job, namespace, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0)
      * on (job, namespace, queue) group_left (target)
      topk by (job, namespace, queue) (1, max by (job, namespace, queue, target) (trimaran_queue_dead_letter_target))
      or on (job, namespace, queue) increase(max by (job, namespace, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0
    summary: "Messages of {{ $labels.queue }} were dead-lettered in the last hour"
    queue: "{{ or $labels.target $labels.queue }}"
    hint: "Add --group-by task to count them by task."
  - alert: TrimaranGivenUpElsewhere
    # Only the first 500 queues of each shard have per-queue metrics. Those of a new queue may begin above 0.
    expr: >
      sum by (job, namespace) (increase(max by (job, namespace, shard) (trimaran_given_up_total)[1h:1m])) > 0
      unless on (job, namespace) increase(max by (job, namespace, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0
    summary: "Messages were dead-lettered in the last hour, in a queue that is new or has no per-queue metrics"
    hint: "The queues are:{{ range printf `topk(10, group by (queue) (trimaran_problem_seconds{job=%q,namespace=%q,code=%q}))` $labels.job $labels.namespace `dead-letters` | query }} {{ .Labels.queue }}{{ end }}"
  - alert: TrimaranQueueOld
    # The queue's setting `age_warning` decides how long its messages may wait.
    expr: max by (job, namespace, queue) (trimaran_problem_seconds{code="queue-waits"})
    for: 5m
    keep_firing_for: 2m
    summary: "The oldest ready message of {{ $labels.queue }} has waited {{ $value | humanizeDuration }}"
  - alert: TrimaranGroupBlocked
    expr: max by (job, namespace, queue) (trimaran_queue_blocked_seconds) > 0
    for: 2m
    keep_firing_for: 2m
    summary: "A FIFO group of {{ $labels.queue }} has been blocked for {{ $value | humanizeDuration }}"
  - alert: TrimaranMessageFailing
    expr: max by (job, namespace, queue) (trimaran_queue_message_failures) > 0
    for: 5m
    keep_firing_for: 2m
    summary: "A message of {{ $labels.queue }} has failed {{ $value }} times"
    hint: "To limit the retries, set attempts_max on the queue."
  - alert: TrimaranScheduleFailing
    expr: max by (job, namespace, schedule) (trimaran_schedule_failing) > 0
    for: 5m
    keep_firing_for: 2m
    summary: "Schedule {{ $labels.schedule }} fails to send its message"
  - alert: TrimaranPushFailing
    # A node on which push is off sends no request, so no target can fail there.
    expr: >
      max by (job, namespace, queue) (trimaran_push_failing) > 0
      or max by (job, namespace) (trimaran_problems{code="push-off"}) > 0
    for: 5m
    keep_firing_for: 2m
    summary: "{{ with $labels.queue }}The push target of {{ . }} is failing or disabled{{ else }}Push targets exist, but a node has no --push-allow{{ end }}"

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
    summary: "Work in {{ $labels.queue }}{{ with $labels.schedule }} from schedule {{ . }}{{ end }} does not finish: {{ $labels.code }}"
  - alert: TrimaranProblem
    # The selector leaves out the codes that other rules select. Other rules also measure the health of nodes directly.
    expr: >
      max by (job, namespace, code, severity) (trimaran_problems{severity!="note",
      code!~"queue-(full|waits)|group-blocked|(message|schedule|push)-failing|push-off|store-full",
      code!~"UNFINISHED_WORK",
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
    severity: "{{ $labels.severity }}"
    summary: "The cluster has the problem {{ $labels.code }}"
