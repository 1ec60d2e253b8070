"""The simulation of shards.

Clients send, publish, receive, ack and run transactions, with wall clocks up to 40 s apart. After the faults, the
change must finish or be cancelled, every queue must drain, and no foreign name or retired replica may remain.

The options choose the runs:

- `--steps`: One for each step of each change, and each victim: the controller, the leader of shard 0, the parent's
  leader, one new replica, or all of them. A further run cancels the change at that step. After a single crash, no
  request may fail on the other nodes.
- `--seeds 0..299`: Several changes with random faults: crashes, power cuts, pauses, partitions, delayed and resent
  requests, a lagging copy, a wiped copy or node, a second controller, a new link, and cancellations.
- `--plan JSON`: One plan, as a failing run prints it, with its transcript.
"""
