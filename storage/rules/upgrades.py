"""Rules for upgrades: raising the level, and adopting one replica's migrated state."""

import msgspec

from trimaran.storage import keys, records
from trimaran.storage.levels import (
    BALANCES_LEVEL,
    BATCH_STARTS_LEVEL,
    DEAD_LETTER_RIGHTS_LEVEL,
    REFERENCES_LEVEL,
    SEQUENCE_NUMBERS_LEVEL,
    SUCCESSOR_QUOTAS_LEVEL,
    UPGRADES_LEVEL,
    read_level,
)
from trimaran.storage.limits import REFERENCES_AT_ONCE_MAX
from trimaran.storage.lookup import find_migration
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.levels import AdoptMigration, CurrentLevel, RaiseLevel
from trimaran.storage.records import Migration, Queue
from trimaran.storage.rules.quotas import follow_successors
from trimaran.storage.rules.references import build_index
from trimaran.storage.work import batch_starts, ledgers
from trimaran.storage.work.authorities import keep_old_dead_letter_queues
from trimaran.storage.work.unit_of_work import UnitOfWork


def raise_level(work: UnitOfWork, operation: RaiseLevel) -> CurrentLevel:
    """Store the higher level. The rest of this entry still runs at the old one."""
    # Read `work.level` first, so that it caches the old level for the rest of the entry. Read the record too, because
    # only it shows an earlier raise in this entry.
    level = max(work.level, read_level(work.state))
    if operation.level > level:
        # The time is stored only for an existing cluster. A new one has applied no entry yet, and so has no shard
        # record.
        if level < UPGRADES_LEVEL and work.state.get(keys.SHARD_KEY) is not None:
            work.state.put(keys.UPGRADE_TIME_KEY, keys.u64(work.now_ms))
        if level < SEQUENCE_NUMBERS_LEVEL <= operation.level and work.state.get(keys.SHARD_KEY) is not None:
            work.state.put(keys.SEQUENCE_TIME_KEY, keys.u64(work.now_ms))
        if level < BALANCES_LEVEL <= operation.level:
            for queue in _all_queues(work):
                ledgers.start(work.state, queue)
        if level < DEAD_LETTER_RIGHTS_LEVEL <= operation.level:
            keep_old_dead_letter_queues(work.state)
        work.state.put(keys.LEVEL_KEY, keys.u32(operation.level))
        if level < BATCH_STARTS_LEVEL <= operation.level:
            for queue in _all_queues(work):
                batch_starts.begin(work.state, queue)
        if level < REFERENCES_LEVEL <= operation.level:
            build_index(work, b"", b"", REFERENCES_AT_ONCE_MAX)
        if level < SUCCESSOR_QUOTAS_LEVEL and work.state.first(keys.SUCCESSORS) is not None:
            follow_successors(work, {})
        level = operation.level
        work.is_upgrade = True
    return CurrentLevel(level)


def _all_queues(work: UnitOfWork) -> list[Queue]:
    stored = [records.decode_queue(record) for _, record in work.state.scan(b"n")]
    return [work.cached_queue(each.name) or each for each in stored]


def adopt_migration(work: UnitOfWork, operation: AdoptMigration) -> Done:
    """Record which migrated state is valid. A state without a migration record is never the valid one."""
    own = find_migration(work.state) or Migration(applied_index=-1)
    adopted = msgspec.structs.replace(own, adopted_index=operation.applied_index, adopted_ms=work.now_ms)
    work.state.put(keys.MIGRATION_KEY, records.encode(adopted))
    work.is_upgrade = True
    return Done()
