"""Creating, changing, purging and deleting queues."""

import msgspec

from trimaran.storage import keys
from trimaran.storage.levels import BALANCES_LEVEL, PUSH_LEVEL, USED_IDS_LEVEL, read_level
from trimaran.storage.limits import QUEUE_PAUSE_MS, QUEUES_MAX
from trimaran.storage.operations.command import Done, level_of
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.queues import (
    DeleteQueue,
    Purged,
    PurgeQueue,
    PutQueue,
    QueueOperation,
    QueuePut,
    QueuePutWhilePaused,
)
from trimaran.storage.operations.refusals import (
    DEAD_LETTER_DENIED,
    DEAD_LETTER_KIND,
    MALFORMED,
    MANAGED_BY_SNS,
    QUEUE_CHANGED,
    QUEUE_DELETED_RECENTLY,
    QUEUE_EXISTS,
    QUEUE_LIMIT,
    QUEUE_NOT_FOUND,
    QUEUE_PURGED_RECENTLY,
    SETTING_FIXED,
    SETTINGS_CHANGED,
    Refused,
)
from trimaran.storage.records import Queue
from trimaran.storage.references import references_of, update_index
from trimaran.storage.rules.backlog import start_sweep
from trimaran.storage.rules.filter_indexes import drop_filter_indexes
from trimaran.storage.rules.links import unlink
from trimaran.storage.rules.push_versions import remove_target, renew_target
from trimaran.storage.rules.redrive import queue_emptied
from trimaran.storage.rules.reordering import schedule_delays
from trimaran.storage.rules.workflows.cleanup import queue_deleted
from trimaran.storage.settings import QueueSettings
from trimaran.storage.subscription_queues import is_subscription_queue
from trimaran.storage.work import (
    activity,
    authorities,
    batch_starts,
    dead_copy_queues,
    ledgers,
    limiters,
    owners,
    throttles,
    usage,
    used_ids,
)
from trimaran.storage.work.numbers import first_message_id, queue_number
from trimaran.storage.work.ranks import start_reranking
from trimaran.storage.work.unit_of_work import UnitOfWork


def apply(work: UnitOfWork, operation: QueueOperation) -> Outcome:
    """Create, change, delete or purge a queue."""
    if work.level >= PUSH_LEVEL and is_subscription_queue(operation.queue) and _may_create_or_delete(operation):
        return Refused(MANAGED_BY_SNS)
    match operation:
        case PutQueue():
            outcome = put_queue(work, operation)
            if operation.ends_throttle and isinstance(outcome, QueuePut) and throttles.end(work, operation.queue):
                return msgspec.structs.replace(outcome, changed=True)
            return outcome
        case DeleteQueue():
            return delete_queue(work, operation)
        case PurgeQueue():
            return purge_queue(work, operation)


def _may_create_or_delete(operation: QueueOperation) -> bool:
    if isinstance(operation, PutQueue):
        return operation.instead_of is None or operation.settings.delete_unused_after_ms > 0
    return isinstance(operation, DeleteQueue)


def put_queue(work: UnitOfWork, operation: PutQueue) -> Outcome:
    """Create a queue, or replace its settings."""
    if level_of(operation) > work.level:
        # The operation uses a feature that the cluster has not enabled yet. A replica that runs an older release
        # refuses such an operation as malformed. All replicas must reach the same outcome, so refuse it here too.
        return Refused(MALFORMED)
    name = operation.queue
    settings = operation.settings
    queue = work.queue(name)
    if operation.only_new and queue is not None:
        authorities.adopt_dead_letters(work, operation, queue)
        return Refused(QUEUE_EXISTS)
    if operation.instead_of is not None:
        if queue is None:
            return Refused(QUEUE_NOT_FOUND)
        if queue.settings != operation.instead_of:
            return Refused(SETTINGS_CHANGED)
    elif queue is not None and queue.settings.paused and not settings.paused:
        return _put_while_paused(work, operation)
    dead_letters = None if settings.dead_letter_queue is None else work.queue(settings.dead_letter_queue)
    stay = settings.dead_letter_queue is not None and dead_letters is None
    if queue is not None and queue.settings == settings:
        activity.touch(work, queue)
        authorities.declare_dead_letters(work, operation)
        if operation.declared:
            _record_owner(work, operation, settings)
        return QueuePut(created=False, changed=False, dead_letter_queue_missing=stay)
    if queue is not None and queue.settings.fifo != settings.fifo:
        return Refused(SETTING_FIXED, detail="fifo")
    if dead_letters is not None and dead_letters.settings.fifo != settings.fifo:
        return Refused(DEAD_LETTER_KIND)
    sources = None if dead_letters is None else dead_letters.settings.dead_letters_from
    is_new = queue is None or queue.settings.dead_letter_queue != settings.dead_letter_queue
    if sources is not None and is_new and name not in sources:
        return Refused(DEAD_LETTER_DENIED)
    if queue is None:
        kept_ms = _name_reserved_ms(work, name) if operation.pause else 0
        if kept_ms > 0:
            return Refused(QUEUE_DELETED_RECENTLY, kept_ms)
        if work.shard.queues >= QUEUES_MAX:
            return Refused(QUEUE_LIMIT, QUEUES_MAX)
        refused = usage.take(work, "queues", name, operation.owner, QUEUES_MAX - work.shard.queues)
        if refused is not None:
            return refused
        work.shard.queues += 1
        first_id = first_message_id(work) + used_ids.count(work.state, name)
        queue = Queue(
            name, queue_number(work), settings, work.now_ms, first_id, history_from_id=first_id, owner=operation.owner
        )
        work.add_queue(queue)
        update_index(work.state, {}, references_of(queue), work.index)
        # `work.level` would miss a raise earlier in this entry, which has given only the existing queues a ledger.
        if read_level(work.state) >= BALANCES_LEVEL:
            ledgers.start(work.state, queue)
        activity.start(work, queue, is_new=True)
        _record_owner(work, operation, None)
        authorities.record_creator(work.state, name, operation.actor)
        authorities.declare_dead_letters(work, operation)
        return QueuePut(created=True, changed=True, dead_letter_queue_missing=stay)
    if queue.settings.ageing_ms != settings.ageing_ms:
        start_reranking(work, queue)
    if operation.retroactive_delay and queue.delayed and queue.settings.delay_ms != settings.delay_ms:
        schedule_delays(work, queue, queue.next_id, queue.settings.delay_ms)
    _record_owner(work, operation, queue.settings)
    authorities.declare_dead_letters(work, operation)
    activity.stop(work, queue)
    old = queue.settings
    old_references = references_of(queue)
    queue.settings = settings
    update_index(work.state, old_references, references_of(queue), work.index)
    activity.start(work, queue, is_new=False)
    queue.changed_ms = work.now_ms
    queue.swept_id = 0
    work.schedule_retention(queue)
    if settings.rate is None:
        limiters.forget(work.state, queue)
    else:
        limiters.open_limiter(work, queue)  # converts the state of a changed rate
    if not settings.single_active:
        queue.active = ""
        queue.active_until_ms = 0
    if settings.groups:
        drop_filter_indexes(work, queue)
    start_sweep(work, queue, old)
    renew_target(work, name)
    work.more_ready.add(name)
    if work.has_groups(queue.number):
        work.set_timer(work.now_ms, keys.TIMER_GROUPS, keys.group_subject(queue.number, ""))
    return QueuePut(created=False, changed=True, dead_letter_queue_missing=stay)


def _record_owner(work: UnitOfWork, put: PutQueue, old: QueueSettings | None) -> None:
    before = None if old is None else owners.of_queue(old, work.level)
    after = owners.of_queue(put.settings, work.level)
    owners.changed(work.state, f"queue:{put.queue}", before, after, put.declared, by_program=put.by_program)


def _put_while_paused(work: UnitOfWork, operation: PutQueue) -> Outcome:
    """Replace the settings, but keep the pause: an application that declares its queue at startup must not end it."""
    paused = msgspec.structs.replace(operation.settings, paused=True)
    outcome = put_queue(work, msgspec.structs.replace(operation, settings=paused))
    return QueuePutWhilePaused(*msgspec.structs.astuple(outcome)) if type(outcome) is QueuePut else outcome


def _name_reserved_ms(work: UnitOfWork, name: str) -> int:
    """Return for how much longer the name of a deleted queue is reserved; 0 or less if it is free."""
    until = work.state.get(keys.reserved_name_key(name))
    return 0 if until is None else keys.read_u64(until) - work.now_ms


def free_name(work: UnitOfWork, name: str) -> None:
    """Release the name of a deleted queue, unless a later deletion has reserved it again."""
    if _name_reserved_ms(work, name) <= 0:
        work.state.delete(keys.reserved_name_key(name))


def delete_queue(work: UnitOfWork, operation: DeleteQueue) -> Outcome:
    """Delete a queue and its messages. `storage.rules.references` handles what refers to it."""
    name = operation.queue
    queue = work.queue(name)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    if operation.last_id not in (None, queue.next_id - 1):
        return Refused(QUEUE_CHANGED)
    activity.stop(work, queue)
    work.cancel_retention(queue)
    work.remove_queue(queue)
    queue_emptied(work, queue.number, None)
    if work.level >= USED_IDS_LEVEL:
        used_ids.record(work.state, name, queue.next_id - first_message_id(work))
    work.state.delete(keys.name_key(name))
    work.state.delete(keys.LOSSES + name.encode())
    ledgers.forget(work.state, queue)
    batch_starts.forget(work.state, queue)
    dead_copy_queues.forget(work.state, queue)
    throttles.end(work, name)
    update_index(work.state, references_of(queue), {})
    unlink(work, name)
    queue_deleted(work, name)
    remove_target(work, name)
    owners.forget(work.state, f"queue:{name}")
    authorities.forget_queue(work.state, name)
    work.deleted.append(name)
    work.shard.queues -= 1
    usage.give_back(work, "queues", name, queue.owner)
    if operation.pause:
        until_ms = work.now_ms + QUEUE_PAUSE_MS
        work.state.put(keys.reserved_name_key(name), keys.u64(until_ms))
        work.set_timer(until_ms, keys.TIMER_NAME, name.encode())
    return Done()


def purge_queue(work: UnitOfWork, operation: PurgeQueue) -> Outcome:
    """Delete a queue's messages, with their histories and deduplication records."""
    name = operation.queue
    queue = work.queue(name)
    if queue is None:
        return Refused(QUEUE_NOT_FOUND)
    if operation.last_id not in (None, queue.next_id - 1):
        return Refused(QUEUE_CHANGED)
    if operation.pause and queue.purged_ms and work.now_ms < queue.purged_ms + QUEUE_PAUSE_MS:
        return Refused(QUEUE_PURGED_RECENTLY)
    count = queue.messages
    activity.touch(work, queue)
    work.cancel_retention(queue)
    work.remove_queue(queue)
    emptied = queue.without_messages(queue_number(work))
    emptied.counts.purged += count
    emptied.history_from_id = queue.next_id
    emptied.purged_id = queue.next_id
    emptied.purged_ms = work.now_ms
    limiters.carry_over(work, queue, emptied)
    work.add_queue(emptied)
    queue_emptied(work, queue.number, emptied.number)
    return Purged(count)
