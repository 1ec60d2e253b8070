# What to be told of, for Prometheus (rule_files). Some rules name the scrape job: choose it with
# `trimaran dashboards export --job`. Numbers of queues are told by whoever leads: `max by (queue)` is right
# whichever node that is, and over a change of leader.
groups:
- name: trimaran
  rules:

  # --- nothing, or not everybody, is served ---
  - alert: TrimaranNoLeader
    expr: max by (job) (trimaran_leader) == 0 or absent(trimaran_leader{job="trimaran"})
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: "Nobody leads: nothing is sent or received"
      action: "See whether a majority of the nodes runs, and whether they reach one another: trimaran cluster"
  - alert: TrimaranPublishingRefused
    expr: sum by (job) (increase(trimaran_http_refusals_total{problem="store-full"}[5m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "Messages are refused: the nodes' disks are full"
      action: "Drain queues, or give the nodes more disk. Receiving goes on meanwhile"
  - alert: TrimaranErrors
    # A queue that is full by its own limits answers 507: that is for its owner to see.
    expr: >
      sum by (job) (rate(trimaran_http_requests_total{status=~"500|503"}[5m]))
      / sum by (job) (rate(trimaran_http_requests_total[5m])) > 0.01
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $value | humanizePercentage }} of the requests fail"
      action: "The nodes' logs; trimaran_http_refusals_total says of which kind they are"

  # --- one more failure, and it stops ---
  - alert: TrimaranNodeDown
    expr: up{job="trimaran"} == 0 or trimaran_replica_up == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} does not answer"
      action: "Start it again; its log says why it ended"
  - alert: TrimaranBareMajority
    expr: >
      sum by (job) (trimaran_ready) <= floor(count by (job) (up{job="trimaran"}) / 2) + 1
      and count by (job) (up{job="trimaran"}) > 2
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Only {{ $value }} nodes are fit: one failure more, and nothing is served"
      action: "Stop no node. GET /readyz?verbose=1 on those that are not ready says why"
  - alert: TrimaranNodesApart
    expr: min by (job) (trimaran_peer_connected) == 0 unless on (job) (up{job="trimaran"} == 0)
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "Nodes run that do not reach one another"
      action: "The network between them, and their certificates; their logs say which"
  - alert: TrimaranPeerBehind
    expr: trimaran_peer_behind_entries > 10000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.peer }} lacks {{ $value | humanize }} entries"
      action: "Its disk, and the network to it"
  - alert: TrimaranDamaged
    expr: trimaran_scrub_ailing_nodes > 0 or trimaran_scrub_disagreement == 1
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "A node's store is damaged, or the nodes' states differ, and it is not repaired yet"
      action: "trimaran scrub"
  - alert: TrimaranNotScrubbed
    expr: >
      max_over_time(trimaran_scrub_ended_seconds[3d]) < time() - 3 * 86400
      and on (job, instance) trimaran_info offset 3d
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has not read its disk again for three days"
      action: "Its log"
  - alert: TrimaranCertificateEnds
    expr: max by (job) (trimaran_problems{code="certificate"}) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "A node's certificate expires soon, has expired, or cannot be used"
      action: "trimaran doctor names the node and the file. Renew it: trimaran certs issue NODE --replace"
  - alert: TrimaranSealKey
    expr: max by (job) (trimaran_problems{code=~"wrong-seal-key|seal-keys-differ|seal-key-unreadable"}) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "A node's seal key is wrong or cannot be read"
      action: "trimaran doctor names the node. Copy the cluster's seal key to it; no restart is needed"

  # --- it gets slow, or full ---
  - alert: TrimaranLittleRoom
    expr: trimaran_room_bytes < 1073741824
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left"
      action: "Drain queues, or give it more disk"
  - alert: TrimaranRoomEndsWithinADay
    expr: predict_linear(trimaran_room_bytes[6h], 86400) < 0 and on (job, instance) trimaran_info offset 6h
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} is full within a day"
      action: "See which queue grows: trimaran queues"
  - alert: TrimaranSlowDisk
    expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(trimaran_commit_seconds_bucket[5m]))) > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Writing to the disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
      action: "What else writes there; whether the disk is a network's"
  - alert: TrimaranLeaderWanders
    expr: sum by (job) (increase(trimaran_elections_total{step="won"}[15m])) > 3
    labels: {severity: warning}
    annotations:
      summary: "More than three elections in 15 minutes"
      action: "Pauses of a machine: trimaran_event_loop_lag_seconds, trimaran_commit_seconds"
  - alert: TrimaranCoreFull
    expr: rate(trimaran_process_cpu_seconds_total[5m]) > 0.9
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.process }} on {{ $labels.instance }} uses up its core"
      action: "Send and receive in batches; of gateways a node may have several"
  - alert: TrimaranReleasesDiffer
    expr: count by (job) (count by (job, version) (trimaran_info)) > 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "Nodes run different releases"
      action: "Complete the rolling upgrade or roll it back: trimaran cluster upgrade shows the next step"

  # --- queues ---
  - alert: TrimaranQueueFull
    expr: max by (job) (trimaran_problems{code="queue-full"}) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "Queues that are full and refuse messages: {{ $value }}"
      action: "trimaran doctor says which. Have their consumers catch up, or raise their limits"
  - alert: TrimaranGivenUp
    # Adds the label `target` if the queue has a dead-letter queue. `topk` guards the join while that setting changes.
    expr: >
      (increase(max by (job, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0)
      * on (job, queue) group_left (target)
      topk by (job, queue) (1, max by (job, queue, target) (trimaran_queue_dead_letter_target))
      or on (job, queue) increase(max by (job, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "Consumers of {{ $labels.queue }} gave up messages in the last hour"
      action: "See the reasons: trimaran redrive reasons {{ or $labels.target $labels.queue }}"
  - alert: TrimaranGivenUpElsewhere
    # Of more than 500 queues not all have numbers of their own.
    expr: >
      increase(max by (job) (trimaran_given_up_total)[1h:1m]) > 0
      unless on (job) increase(max by (job, queue) (trimaran_queue_events_total{event="given_up"})[1h:1m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "Consumers gave up messages in the last hour, of a queue that has no numbers of its own"
      action: "trimaran doctor lists the queues that hold dead letters"
  - alert: TrimaranQueueOld
    # Messages are meant to wait in a dead-letter queue, and a blocked group has its own alert.
    expr: >
      max by (job, queue) (trimaran_queue_oldest_seconds) > 900
      unless on (job, queue) (trimaran_queue_is_dead_letter_queue or trimaran_queue_blocked_seconds)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Messages of {{ $labels.queue }} wait for {{ $value | humanizeDuration }}"
      action: "trimaran doctor reports whether consumers are missing, too slow, or held back by a limit of the queue"
  - alert: TrimaranGroupBlocked
    expr: max by (job, queue) (trimaran_queue_blocked_seconds) > 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "A FIFO group of {{ $labels.queue }} has been blocked for {{ $value | humanizeDuration }}"
      action: "trimaran doctor names the group and the message that blocks it. Retry or delete that message"
  - alert: TrimaranMessageFailing
    expr: max by (job, queue) (trimaran_queue_message_failures) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "A message of {{ $labels.queue }} has failed {{ $value }} times"
      action: "trimaran doctor names the message. Fix the cause, delete the message, or set attempts_max on the queue"
  - alert: TrimaranScheduleFailing
    expr: max by (job, schedule) (trimaran_schedule_failing) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Schedule {{ $labels.schedule }} fails to send its message"
      action: "See the cause: trimaran schedules show {{ $labels.schedule }}"
