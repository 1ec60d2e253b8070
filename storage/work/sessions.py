"""Stored outcomes, which keep a retried operation from being applied twice.

Each run of a gateway process is a session. Its outcomes are stored in runs: the outcomes of consecutive operations
share one record, under the `seq` of the first. For clients' idempotency keys, see `storage.rules.idempotency`.
"""

from itertools import islice

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import FORGET_RUNS_MAX
from trimaran.storage.records import Session


class OpenSession:
    """A session that an entry is modifying."""

    def __init__(self, state: State, session: int, record: Session) -> None:
        self._state = state
        self._prefix = keys.outcomes_prefix(session)
        self.record = record
        self._earlier_top = record.top
        self._added: dict[int, bytes] = {}
        """The outcomes that this entry has stored. Receives go last in an entry, so these are often out of order."""
        self._first = 0
        self._run: list[bytes] = []

    def remembered(self, seq: int) -> bytes:
        """Return the encoded outcome of operation `seq`, or empty bytes if none is stored."""
        if seq > self._earlier_top or seq in self._added:
            return self._added.get(seq, b"")
        found = self._state.floor(self._prefix, keys.u64(seq))
        if found is None:
            return b""
        run = records.decode_outcomes(found[1])
        position = seq - keys.read_u64(found[0][9:])
        return run[position] if position < len(run) else b""

    def remember(self, seq: int, encoded: bytes) -> None:
        """Store the outcome of operation `seq`."""
        if self._run and seq != self._first + len(self._run):
            self._write_run()
        if not self._run:
            self._first = seq
        self._run.append(encoded)
        self._added[seq] = encoded
        self.record.top = max(self.record.top, seq)

    def forget(self, below: int) -> bool:
        """Delete outcomes that the gateway has received. Returns whether a timer must delete more."""
        if below <= self.record.below:
            return False
        self.record.below = below
        return drop_runs(self._state, self._prefix, below, FORGET_RUNS_MAX) == FORGET_RUNS_MAX

    def _write_run(self) -> None:
        if self._run:
            self._state.put(self._prefix + keys.u64(self._first), records.encode(self._run))
            self._run = []

    def finish(self, key: bytes) -> None:
        """Write the pending outcomes and the session record."""
        self._write_run()
        self._state.put(key, records.encode(self.record))


class OpenIdempotencyKeys:
    """The idempotency records of one access key, while an entry is modifying them."""

    def __init__(self, total_bytes: int) -> None:
        self.total_bytes = total_bytes
        self.used: list[bytes] = []
        """The keys that the entry has used, each packed with the size of its record."""


def drop_runs(state: State, prefix: bytes, below: float, runs_max: int) -> int:
    """Delete up to `runs_max` runs of outcomes that are entirely below the `seq` `below`. Returns how many."""
    obsolete = []
    for key, value in islice(state.scan(prefix), runs_max):
        if keys.read_u64(key[9:]) + len(records.decode_outcomes(value)) > below:
            break
        obsolete.append(key)
    for key in obsolete:
        state.delete(key)
    return len(obsolete)
