"""Raft consensus for one replica of a shard, without I/O. Start reading at `cluster.raft.engine`.

PySyncObj decides four things, in about 120 of its lines (`cluster.raft.pysyncobj_adapter`):

* Candidacy. Once the election timeout has expired and Trimaran agrees, it increments the term, votes for itself and
  requests votes.
* Voting. It grants at most one vote per term, and only to a candidate whose log is at least as up to date as its own.
  It counts the votes received. With a majority it becomes leader and appends the empty entry that starts the term.
* The leader's commit rule. It advances the commit index to the last entry of the current term that a majority holds.
* Stepping down. It demotes a leader that has had no response from a majority for an election timeout.

Its tick also prompts Trimaran to apply entries and to send heartbeats. Apart from that empty entry, no log entry,
snapshot or byte on the wire passes through PySyncObj. Its journal, transport, replication, snapshots and membership
changes are unused, so its record in production says little about the rest of this package.

Trimaran implements everything else:

* the durable log, term and vote (`journal`), and applying and compacting entries (`log`);
* pre-vote, election timeouts, and the checks that a vote must pass before PySyncObj sees it (`elections`);
* log replication with flow control (`replication`, `progress`, `window`), and the follower's whole side of it,
  including the consistency check, truncation and the follower's commit index (`follower`, `entry_parts`);
* leadership confirmation for linearizable reads (`leader`), and leadership transfer (`handover`);
* snapshot transfer (`snapshot_sender`, `snapshot_receiver`);
* membership changes and learners (`membership`);
* safety after the loss of a disk (`voting_eligibility`, `enrollment`);
* the messages (`messages`), their transport (`cluster.network`), and cluster time (`clock`).
"""
