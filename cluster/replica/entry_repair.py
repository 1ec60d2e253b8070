"""Mending: a replica gets the bytes of single damaged log entries from whoever has them.

It goes through the entries in batches, and asks the other replicas for each batch, one after the other. That needs no
leader and no majority, and a replica that is damaged elsewhere answers like any other
(`storage.database.entry_repair`). So an
entry is lost only if it is damaged wherever it lies. The replica forgets nothing, and its word counts as before.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Set
from math import inf

from trimaran.cluster.raft.messages import Message, PatchRequest, PatchResponse
from trimaran.storage.base.protocols import DamagedEntry, EntryRepair, Patch
from trimaran.storage.log.format import decode_fingerprint

BATCH_ENTRIES = 128
BATCH_BYTES = 1024 * 1024
"""Limits of one question: its entries are read between two ticks. A larger entry goes alone."""

RESPONSE_TIMEOUT_S = 3.0
"""Time after which the next replica is asked. An answer that comes later is still used."""

RETRY_S = 1.0
"""Pause after a pass through all entries that has left some."""

PASSES_MAX = 10
"""Passes in vain, with the same replicas, after which the store may be set aside. Until then this replica may catch up,
and learn that nobody needs the entries any more."""


def read_patches(holes: EntryRepair | None, request: PatchRequest) -> PatchResponse:
    """Read what this replica has of the entries that another one asks for. `holes`: None without a store."""
    patches = [] if holes is None else [holes.read_patch(hole) for hole in request.holes]
    return PatchResponse(request.number, [patch for patch in patches if patch is not None])


class EntryRepairer:
    """Asks for the damaged entries of one open store until all are in order. Call it between ticks."""

    def __init__(self, holes: EntryRepair, entries: Iterable[int], post: Callable[[str, Message], None]) -> None:
        self._holes, self._post = holes, post
        self.entries = set(entries)
        """Those that are damaged still."""
        self._waiting = deque[int]()
        """The rest of this pass."""
        self._batch: list[DamagedEntry] = []
        self._untried: list[str] = []
        """Replicas that may still be asked for this batch."""
        self._connected: set[str] = set()
        self._number = self._passes = 0
        self.next_s = -inf
        """Monotonic time at which there is something to do, even if nothing arrives."""

    @property
    def has_failed(self) -> bool:
        """Whether nobody who is reached has what is left. It is still asked for."""
        return self._passes > PASSES_MAX

    def on_message(self, node: str, message: Message, now_s: float) -> None:
        """Take an answer."""
        if type(message) is PatchResponse:
            self._apply_patches([patch for patch in message.patches if patch.entry in self.entries])
            if message.number == self._number:
                self.next_s = now_s

    def step(self, connected: Set[str], now_s: float) -> bool:
        """Ask the next question, if it is time. Returns whether all is mended."""
        if connected != self._connected:
            self._connected, self._passes = set(connected), 0
        if self.entries and now_s >= self.next_s:
            self._send_next(now_s)
        return not self.entries

    def _send_next(self, now_s: float) -> None:
        if not self._batch:
            self._begin_batch()
        self._batch = [hole for hole in self._batch if hole.entry in self.entries]
        self._untried = [node for node in self._untried if node in self._connected]
        self._number += 1
        if self._batch and self._untried:
            self._post(self._untried.pop(), PatchRequest(self._number, self._batch))
            self.next_s = now_s + RESPONSE_TIMEOUT_S
        else:
            self._batch = []
            self.next_s = now_s if self._waiting else now_s + RETRY_S

    def _begin_batch(self) -> None:
        if not self._waiting:
            self._waiting.extend(sorted(self.entries))
            self._passes += 1
        size = 0
        while self._waiting and len(self._batch) < BATCH_ENTRIES:
            hole = self._holes.damaged_entry(self._waiting[0])
            size += decode_fingerprint(hole.fingerprint).size if hole.ranges else 0
            if self._batch and size > BATCH_BYTES:
                break
            self._waiting.popleft()
            self._batch.append(hole)
        self._untried = sorted(self._connected)
        self._apply_patches([Patch(hole.entry, hole.fingerprint, []) for hole in self._batch if not hole.ranges])

    def _apply_patches(self, patches: list[Patch]) -> None:
        if patches and (repaired := self._holes.apply_patches(patches)):
            self.entries.difference_update(repaired)
            self._passes = 0
