"""Raft consensus for one replica of a shard, without I/O. Start reading at `cluster.raft.engine`.

The PySyncObj library makes four decisions, which take about 120 lines of its code (`cluster.raft.pysyncobj_adapter`):

* Candidacy. Once the election timeout has expired and Trimaran permits a campaign, PySyncObj increments the term, casts
  this replica's vote for itself, and requests the other votes.
* Voting. PySyncObj grants at most one vote per term, and only to a candidate whose log is at least as up to date as
  this replica's log. It also counts the votes that a candidate receives. With a majority, it makes the replica the
  leader and appends the empty entry that starts the term.
* The leader's commit rule. PySyncObj advances the commit index to the last entry of the current term that a majority
  holds.
* Stepping down. PySyncObj demotes a leader that has had no response from a majority for an election timeout.

PySyncObj's periodic tick also prompts Trimaran to apply entries and to send heartbeats. Apart from the empty entry that
starts a term, no log entry, snapshot or network data passes through PySyncObj. Trimaran does not use the library's
journal, transport, replication, snapshots or membership changes. The library's track record in production therefore
says little about the reliability of this package.

Trimaran implements everything else:

* the durable log, term and vote (`journal`), and applying and compacting entries (`log`);
* pre-vote, election timeouts, and the checks that a vote must pass before PySyncObj sees it (`elections`);
* log replication with flow control on the leader (`replication`, `progress`, `window`);
* log replication on the follower, including the consistency check, truncation and the follower's commit index
  (`follower`, `entry_parts`);
* leadership confirmation for linearizable reads (`leader`), and leadership transfer (`handover`);
* snapshot transfer (`snapshot_sender`, `snapshot_receiver`);
* membership changes and learners (`membership`);
* safety after the loss of a disk (`voting_eligibility`, `enrollment`);
* the messages (`messages`), their transport (`cluster.network`), and the cluster's shared clock (`clock`).
"""
