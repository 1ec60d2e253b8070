"""Outcomes that are remembered, so that an operation that is asked again is not done again.

Those of a gateway's run are its session's. They are kept in runs: the outcomes of operations that follow one another,
under the `seq` of the first. What is remembered under Idempotency-Keys is in `storage.rules.retries`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import SESSION_WINDOW_MS
from trimaran.storage.records import Session

if TYPE_CHECKING:
    from trimaran.storage.work.unit_of_work import UnitOfWork


class OpenSession:
    """A session, as an entry works on it."""

    def __init__(self, state: State, session: int, record: Session) -> None:
        self._state = state
        self._prefix = keys.outcomes_prefix(session)
        self.record = record
        self._first = 0
        self._run: list[bytes] = []

    def remembered(self, seq: int) -> bytes:
        """The encoded outcome of operation `seq`, or empty."""
        if seq > self.record.top:
            return b""
        position = seq - self._first
        if 0 <= position < len(self._run):
            return self._run[position]
        found = self._state.floor(self._prefix, keys.u64(seq))
        if found is None:
            return b""
        run = records.decode_outcomes(found[1])
        position = seq - keys.read_u64(found[0][9:])
        return run[position] if position < len(run) else b""

    def remember(self, seq: int, encoded: bytes) -> None:
        """Keep the outcome of operation `seq`."""
        if self._run and seq != self._first + len(self._run):
            self._write_run()
        if not self._run:
            self._first = seq
        self._run.append(encoded)
        self.record.top = max(self.record.top, seq)

    def forget(self, below: int) -> None:
        """Drop outcomes the gateway has received."""
        if below <= self.record.below:
            return
        self.record.below = below
        dead = []
        for key, value in self._state.scan(self._prefix):
            if keys.read_u64(key[9:]) + len(records.decode_outcomes(value)) > below:
                break
            dead.append(key)
        for key in dead:
            self._state.delete(key)

    def _write_run(self) -> None:
        if self._run:
            self._state.put(self._prefix + keys.u64(self._first), records.encode(self._run))
            self._run = []

    def finish(self, key: bytes) -> None:
        """Write what is left."""
        self._write_run()
        self._state.put(key, records.encode(self.record))


class OpenKeys:
    """The memory of one access key's Idempotency-Keys, as an entry works on it."""

    def __init__(self, total_bytes: int) -> None:
        self.total_bytes = total_bytes
        self.used: list[bytes] = []
        """Keys that the entry has used, with the bytes remembered for each."""


def session_due(work: UnitOfWork, timer: bytes, session: int) -> None:
    """Forget a session that was silent for its window; look again later at one that was not."""
    work.state.delete(timer)
    key = keys.session_key(session)
    found = work.state.get(key)
    assert found is not None, "a session's timer belongs to a session"
    known = work.sessions.get(session)
    heard_ms = known.record.heard_ms if known else records.decode_session(found).heard_ms
    if heard_ms + SESSION_WINDOW_MS > work.now_ms:
        work.set_timer(heard_ms + SESSION_WINDOW_MS, keys.TIMER_SESSION, keys.u64(session))
        return
    for run_key in [run_key for run_key, _ in work.state.scan(keys.outcomes_prefix(session))]:
        work.state.delete(run_key)
    work.state.delete(key)
