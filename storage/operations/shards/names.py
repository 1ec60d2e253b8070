"""The names that an operation refers to. They decide its shard, and an operation with several of them links them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, get_args

from trimaran.storage.operations.entry import AnyOperation, Keyed, Operation
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.redrive import PreviewRedrive, StartRedrive
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.search import FindStuckMessages, SearchMessages
from trimaran.storage.operations.topics import PutSubscription
from trimaran.storage.operations.transactions import Transaction


def names_of(operation: Operation) -> tuple[str, ...]:
    """Return the distinct names of the queues, topics and schedules in an operation. Its subject comes first."""
    return _READERS[type(operation)](operation)


def _distinct(*names: str | None) -> tuple[str, ...]:
    return tuple(dict.fromkeys(filter(None, names)))


def _subject_reader(kind: type[Operation]) -> Callable[[Any], tuple[str, ...]]:
    if "queue" in kind.__struct_fields__:
        return lambda operation: (operation.queue,)
    if "topic" in kind.__struct_fields__:
        return lambda operation: (operation.topic,)
    if "schedule" in kind.__struct_fields__:
        return lambda operation: (operation.schedule,)
    return lambda operation: ()


_READERS: dict[type[Operation], Callable[[Any], tuple[str, ...]]] = {
    **{kind: _subject_reader(kind) for kind in get_args(AnyOperation)},
    Keyed: lambda keyed: names_of(keyed.operation),
    Transaction: lambda transaction: _distinct(*[step.queue for step in transaction.steps]),
    PutQueue: lambda put: _distinct(put.queue, put.settings.dead_letter_queue),
    PutSubscription: lambda put: _distinct(put.topic, put.queue, put.dead_letter_queue),
    PutSchedule: lambda put: _distinct(put.schedule, put.plan.queue, put.plan.topic),
    StartRedrive: lambda start: _distinct(start.queue, start.to),
    PreviewRedrive: lambda preview: _distinct(preview.queue, preview.to),
    SearchMessages: lambda search: _distinct(search.queue),
    FindStuckMessages: lambda find: _distinct(*find.queues),
}
