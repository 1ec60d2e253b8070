"""Keeps the results of bounded scans of a queue, because the console repeats them at every view.

A result is used again only if the records that it covers have the same bytes, so it is never outdated. Comparing those
bytes costs a fraction of decoding and evaluating the records.
"""

from collections.abc import Hashable, Iterator
from hashlib import sha256
from weakref import WeakKeyDictionary

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.lookup import chunk_records_after
from trimaran.storage.records import Queue

RESULTS_MAX = 500
"""A cache that holds this many results is emptied."""
FOUND_MAX = 5
"""Checking this many results takes about as long as one scan."""


class ScanCache[T]:
    """Results by store, queue and question. A scan covers the ids above `after`, up to and including `upto`."""

    def __init__(self) -> None:
        self._results = WeakKeyDictionary[State, dict[Hashable, tuple[int, bytes, T]]]()

    def find(self, state: State, queue: Queue, after: int, question: Hashable) -> Iterator[T]:
        """Yield the results of consecutive earlier scans, up to the first whose messages have changed."""
        results = self._results.get(state, {})
        for _ in range(FOUND_MAX):
            kept = results.get((queue.number, queue.name, after, question))
            if kept is None or kept[1] != _digest(state, queue, after, kept[0]):
                return
            after = kept[0]
            yield kept[2]

    def keep(self, state: State, queue: Queue, after: int, question: Hashable, upto: int, result: T) -> None:
        """Store a result that depends only on the question, the queue's name and the records of its messages."""
        results = self._results.setdefault(state, {})
        if len(results) >= RESULTS_MAX:
            results.clear()
        results[queue.number, queue.name, after, question] = upto, _digest(state, queue, after, upto), result


def _digest(state: State, queue: Queue, after: int, upto: int) -> bytes:
    last = keys.chunk_prefix(queue.number) + keys.u64(upto)
    digest = sha256()
    for key, record in chunk_records_after(state, queue, after):
        if key > last:
            break
        digest.update(key + record)
    return digest.digest()
