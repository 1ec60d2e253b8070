"""A purge resets the fields of a queue that describe its messages, and keeps every other field."""

import msgspec

from trimaran.storage.records import Queue
from trimaran.storage.records.queues import RESET_BY_PURGE
from trimaran.storage.settings import QueueSettings

KEPT = {"name", "settings", "created_ms", "changed_ms", "next_id", "counts", "owner"}
SET_BY_PURGE = {"number", "history_from_id", "purged_id", "purged_ms"}


def test_purge_classifies_every_queue_field():
    classified = [*RESET_BY_PURGE, *KEPT, *SET_BY_PURGE]
    assert sorted(classified) == sorted(Queue.__struct_fields__), "add the new field to RESET_BY_PURGE or to KEPT"


def test_purge_keeps_a_field_that_it_does_not_know():
    class PinnedQueue(Queue):
        pinned: bool = False

    queue = PinnedQueue("q", 1, QueueSettings(), 5, next_id=9, ready=8, bytes=80, owner="KEY", pinned=True)
    assert queue.without_messages(2) == msgspec.structs.replace(queue, number=2, ready=0, bytes=0)
