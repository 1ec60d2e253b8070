"""A large entry on its way in: a follower gathers its parts in memory, and the journal gets it whole."""

from __future__ import annotations

from trimaran.cluster.raft.messages import EntryPart


class EntryAssembler:
    """The parts of one entry, at most. An index and a term name an entry, so parts of both belong together."""

    def __init__(self) -> None:
        self._entry = (0, 0)
        self._data: list[bytes] = []
        self._end = 0

    def take(self, index: int, part: EntryPart) -> int:
        """Take a part of the entry at `index`. Returns how many bytes of that entry are here, from its first on.

        A first part begins anew. One that does not follow the last is left out: the leader will send all again.
        """
        if part.offset == 0:
            self.forget()
            self._entry = (index, part.term)
        if self._entry != (index, part.term):
            return 0
        if part.offset == self._end:
            self._data.append(part.data)
            self._end = part.end
        return self._end

    def whole(self) -> bytes:
        """The entry's payload, all parts of which are here. They are forgotten."""
        payload = b"".join(self._data)
        self.forget()
        return payload

    def forget(self) -> None:
        """Drop what was gathered: the leader or the connection is another one."""
        self._entry, self._data, self._end = (0, 0), [], 0
