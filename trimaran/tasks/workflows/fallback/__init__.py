"""The fallback engine, which runs workflows that have no record in the cluster.

If the application allows it, `workflows.upload` falls back to it when the cluster rejects a workflow: because the
access key does not cover all its queues, a quota is too small, or the workflow is too large for a record.

Such a workflow's whole state is in its messages, and every transition is one transaction.

A step's message carries the rest of its chain. The worker acks the step and sends the next one atomically. A message
can be acked only once, so each step is enqueued exactly once, however often its predecessor runs.

A group uses three more kinds of message, which workers handle without calling a task:

- *Start* sends the members, and an arrival that holds everything after the group.
- An *arrival* holds the result of one member, and is sent with that member's ack. The arrivals of a group share a key,
  and wait in the queue as delayed messages. Only the one with the highest id may complete the group, and only if it
  finds all others. The last arrival is sent after all others, so it does find them. Its ack sends the next step.
- *Done* is sent in that same transaction. The other arrivals remove themselves when they see it, and it goes last.

Large groups are split into nested groups, which bounds the size of each transaction and of each listing of arrivals.
"""
