"""The engine's times and bounds, each with its reason."""

from __future__ import annotations

from dataclasses import dataclass

MIB = 1024 * 1024

TICK_S = 0.02
"""Time after which a tick leaves further entries and queries to the next one."""


@dataclass(frozen=True, slots=True)
class Tuning:
    """Times (in seconds) and bounds (sizes in bytes) of one engine."""

    heartbeat_s: float = 0.1
    """Between heartbeats of an idle leader: five may be late before anyone doubts it."""

    election_min_s: float = 0.6
    """Silence after which a leader may be doubted, and a leader without a majority gives up. Longer than a busy
    machine keeps a process waiting: elections should come from failures, not from load."""

    election_max_s: float = 1.2
    """Silence after which it surely is: each follower picks a moment between the two, so that one is first."""

    jitter_s: float = 0.05
    """Followers that lost their connection to the leader campaign at a random moment within this time."""

    torn_write_delay_s: float = 0.5
    """Head start that a replica gives to others when it has dropped a torn write: one of them may still have it."""

    election_retry_s: float = 0.15
    """A campaign that was not won is tried again after one to two times this: several round trips and fsyncs."""

    @property
    def candidacy_s(self) -> float:
        """No campaign lasts longer: votes that arrive later elect nobody."""
        return 2 * self.election_retry_s

    handover_timeout_s: float = 1.0
    """A leader that hands over holds proposals back for so long at most, then goes on leading."""

    resend_timeout_s: float = 3.0
    """Entries not acknowledged for so long are sent again, on a connection that is supposed to lose nothing."""

    linger_s: float = TICK_S
    """Longest time that requests wait for the entry under way, so that they share the next one. An entry costs each
    replica a tick and a sync, however little is in it."""

    defer_s: float = 0.01
    """Time for which short ticks put off all but entries and timers: reports, and at followers the applying."""

    batch_bytes: int = 128 * 1024
    """Payload in one message; a larger entry is sent in parts. Replicas hear each other by whole messages, so no link
    may need `election_min_s` for one."""

    batch_entries: int = 512
    """Entries in one message."""

    window_messages: int = 64
    """Messages with entries under way to one follower."""

    window_bytes: int = 16 * MIB
    """Payload under way to one follower, beyond which no further message is begun. Slow ones get less at a time
    (`cluster.raft.window`)."""

    apply_entries: int = 64
    """Entries applied in one tick: bounds a tick, so that a long journal never silences a leader."""

    apply_bytes: int = 16 * MIB
    """Payload applied in one tick, one larger entry excepted."""

    apply_s: float = TICK_S
    """Time after which no further entry is applied in a tick."""

    cache_bytes: int = 16 * MIB
    """Payload of the journal's last entries kept in memory, so that followers close behind cost no reads."""

    log_retention_s: float = 10.0
    """Log kept for members that are away for a moment: one that was away for longer gets a state."""

    snapshot_chunk_bytes: int = 128 * 1024
    """Bytes in one piece of what a follower lacks: as few as in one message with entries, for the same reason."""

    snapshot_request_bytes: int = 4 * MIB
    """Bytes asked for at once. On slow links it is less."""

    snapshot_tick_bytes: int = MIB
    """Bytes given to one follower in one tick: some 3 ms of work."""

    snapshot_poll_s: float = 0.005
    """Pause between two looks at what is done beside the ticks for a follower that catches up. With
    `snapshot_tick_bytes` it
    bounds the pace."""

    snapshot_timeout_s: float = 10.0
    """A replica that gives no sign of life for so long while it is asked for something is not asked any more."""

    snapshot_linger_s: float = 10.0
    """Time for which a state is kept for a follower that asks for nothing: it may come back for the rest."""
