"""Levels: the versions of the replicated rules and of the stored bytes.

The level is a record in the replicated state, so every replica switches rules at the same log entry. A release
implements every level from `LEVEL_MIN` to its own `LEVEL_MAX`. At a given level, all releases turn the same log into
the same state and the same outcomes, byte for byte. `CONTRIBUTING.md` explains how to change a rule or a record.

    7   the rules of release 0.1.0; the state has no level record
    8   release 0.2.0
        the level record; agreement on one state after a migration from store format 2; deduplication and idempotency
        records of that format are recognised; the queue setting `sqs` may have more than 50 members;
        the access-key roles `monitor` and `viewer`;
        timers take turns by queue
        retention restarts at a due time, and a time to live is never forgotten (`storage.work.lifetimes`)
        fifo topics deduplicate for themselves (`storage.rules.topic_dedup`)
        a late ack follows its message into the dead-letter queue (`storage.work.forwards`)
        the queue setting `delete_unused_after_ms` (`storage.work.activity`)
        one dead letter can be retried by its id (`storage.rules.redrive`); the queries for stuck work
        the queries for messages by state and for waiting consumers; `reason_type` in redrive filters
        a session stores refusals too (`storage.machine`)
        a `stored_bytes` quota counts a fixed overhead for each message (`storage.work.usage`)
        the time of the upgrade, and the key that signs SNS notifications (`storage.operations.aws`)
        conditional changes of a topic's labels
        the queue setting `paused`; records of backups, and the pause after a restore (`storage.rules.backup`)
        links between names, and shards (`storage.rules.shards`)
    9   not released yet
        a restore records the ids that it skips, and keeps the acks of the others known (`storage.rules.backup`)
        `bytes_max` and `one_per_group` in a receive; the work of a consumer that has disconnected can be passed on
        an expired session has a grace period, so that it outlasts a jump of cluster time (`storage.rules.sessions`)
"""

from __future__ import annotations

from trimaran.storage import keys
from trimaran.storage.base.protocols import State

LEVEL_MIN = 7
"""The oldest level. Its number is that of the wire protocol of release 0.1.0."""

LEVEL_MAX = 9
"""The highest level that this release implements."""

RELEASED_LEVEL = 8
"""The highest level that has been released. Levels up to this one never change; a higher one may until its release."""


def decode_level(record: bytes | None) -> int:
    """Decode the level record. A state without one is at `LEVEL_MIN`."""
    return LEVEL_MIN if record is None else int.from_bytes(record)


def read_level(state: State) -> int:
    """Read the level of a state."""
    return decode_level(state.get(keys.LEVEL_KEY))
