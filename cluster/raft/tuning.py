"""The engine's timeouts and limits, with the reason for each value."""

from dataclasses import dataclass

MIB = 1024 * 1024

TICK_S = 0.02
"""Time budget of a tick. Remaining entries and queries are left to the next tick."""


@dataclass(frozen=True, slots=True)
class Tuning:
    """The timeouts (in seconds) and limits (sizes in bytes) of one engine."""

    heartbeat_s: float = 0.1
    """Heartbeat interval. Five heartbeats can be missed before an election timeout expires."""

    election_min_s: float = 0.6
    """Minimum election timeout. A leader also steps down after this long without a majority. It is longer than the
    scheduling delays of a busy machine, so that elections are caused by failures rather than by load.
    """

    election_max_s: float = 1.2
    """Maximum election timeout. Each follower picks a random value in the range, so that one of them starts first."""

    jitter_s: float = 0.05
    """Maximum random delay before a follower campaigns after losing its connection to the leader."""

    torn_write_delay_s: float = 0.5
    """Extra election delay after a replica has dropped a torn write, because another replica may still have it."""

    election_retry_s: float = 0.15
    """A failed campaign is retried after one to two times this value, which allows for several round trips and
    fsyncs.
    """

    @property
    def candidacy_s(self) -> float:
        """How long a candidate waits for the votes that it has requested.

        A vote that arrives after this time does not count, and the candidate requests the votes again.
        """
        return 2 * self.election_retry_s

    handover_timeout_s: float = 1.0
    """How long a leader holds back proposals for a handover before it resumes leading."""

    resend_timeout_s: float = 3.0
    """Timeout after which unacknowledged entries are resent. This is a safety net, as connections should lose
    nothing.
    """

    linger_s: float = TICK_S
    """How long requests may wait for the entry in flight, so that they can be batched into the next one. Every entry
    costs each replica a tick and an fsync, however small it is.
    """

    housekeeping_s: float = 0.05
    """How long short ticks may defer a full tick, and with it reports, a follower's applying, and replication to the
    followers that a commit does not need. A new leader first applies the deferred entries, which delays a failover.
    """

    defer_s: float = 0.01
    """How long a commit may wait for a stalled follower before the other followers get the entry."""

    defer_bytes: int = 512 * 1024
    """Payload that may be held back for a follower. A larger batch would save nothing, and block both replicas."""

    follower_defer_entries: int = 4
    """A follower postpones applying committed entries, but only until this number of entries is waiting.

    After an acknowledgement, the follower is idle while the leader responds to the client and the client sends its next
    request. This number of entries can be applied within that idle time. Applying more entries at once would delay the
    acknowledgement of the next entry.
    """

    batch_bytes: int = 128 * 1024
    """Maximum payload of one message. A larger entry is sent in parts. Only complete messages reset the election timer,
    so every link must carry one in less than `election_min_s`.
    """

    batch_entries: int = 512
    """Maximum number of entries in one message."""

    window_messages: int = 64
    """Maximum number of messages with entries in flight to one follower."""

    window_bytes: int = 16 * MIB
    """Payload in flight to one follower at which sending pauses. Slow followers get less (`cluster.raft.window`)."""

    apply_entries: int = 64
    """Maximum number of entries applied per tick, so that a long backlog never delays a leader's heartbeats."""

    apply_bytes: int = 16 * MIB
    """Payload after which no further entry is applied in a tick."""

    apply_s: float = TICK_S
    """Time after which no further entry is applied in a tick."""

    cache_bytes: int = 16 * MIB
    """Size of the cache of recent entries, which serves slightly lagging followers without disk reads."""

    log_retention_s: float = 10.0
    """How long log entries are retained for a member that was up to date when it disconnected.

    A member that is away for longer must fetch a snapshot, which is usually quicker than replaying all the entries that
    the member has missed.
    """

    catch_up_log_bytes: int = 4096 * MIB
    """Maximum size of the log that is retained for a member that is catching up (`cluster.raft.retention`).

    If the log grows by 10 MB a second, the default holds seven minutes of entries. That is enough time to transfer the
    snapshot of a store with millions of idempotency keys.
    """

    snapshot_chunk_bytes: int = 128 * 1024
    """Size of a snapshot chunk. It equals `batch_bytes`, for the same reason."""

    snapshot_request_bytes: int = 4 * MIB
    """Maximum size of one snapshot request. Slow links use less."""

    snapshot_tick_bytes: int = MIB
    """Snapshot bytes sent to one follower per tick, which is about 3 ms of work."""

    snapshot_poll_s: float = 0.005
    """Polling interval for background snapshot work. With `snapshot_tick_bytes` it limits the transfer rate."""

    snapshot_timeout_s: float = 10.0
    """How long a snapshot source may leave a request without any response before another source is tried."""

    snapshot_linger_s: float = 10.0
    """How long a source keeps its copy of the state for an idle follower, which may return for the rest."""

    backup_tick_bytes: int = 512 * 1024
    """Bytes sent to one backup per tick. It is less than a follower gets, because no client is waiting for a backup."""

    backup_log_bytes: int = 1024 * MIB
    """Maximum growth of the log that is retained for a backup. A backup that falls further behind needs a snapshot."""
