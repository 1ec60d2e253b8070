"""Housekeeping: has the log's spares written, drops its dead files, and moves together what is left of others.

The tick calls `step` after each save of the state, and every second at least. All that takes long runs in background
tasks.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from time import monotonic

from trimaran.storage.base.background import BackgroundTask, Pace
from trimaran.storage.log.compaction import Move
from trimaran.storage.log.live_ranges import Living
from trimaran.storage.log.log import DiskLog
from trimaran.storage.log.preallocation import is_disk_full

FILLING = Pace(16 << 20, 0.5)
"""Pace at which spares are written, so that a backlog that grows fast is not written twice."""

MOVE_BYTES_MIN = 1 << 30
"""Size of the files from which on it is worth while to look for mostly dead ones, as long as there is room."""

SHORT = 5
"""Room is short when less than a fifth of what the log has in files is left beside it, or less than twice what is kept
free for acks: below that messages are refused."""

SHARE_LOOKING, SHARE_GAINING, SHARE_SHORT = 0.05, 0.2, 0.5
"""Share of a core that moves take: while there may be nothing to gain; while a backlog drains, with which they must
keep up; and when room is short. Waiting does not count, or a busy node would give its room back minutes late."""

REST_SHORT_S = 10.0
"""Pause after a round of moves that has looked at all files and found nothing to gain, if room is short, …"""

REST_S, REST_ROUNDS = 30.0, 4
"""… and if it is not: so long at least, and so many times what the round took. Looking in vain then takes a hundredth
of a core, whatever waits, and none while nothing is applied."""


@dataclass(slots=True)
class _Round:
    """Moves in a row that have found nothing to gain. `index`: the saved state's when the first of them began."""

    index: int
    began_s: float
    looks: int = 0
    ended_s: float | None = None
    """When all files had been looked at."""


class Housekeeping:
    """Looks after the room of one log."""

    def __init__(self, log: DiskLog, living: Living, reserve_bytes: int) -> None:
        """`reserve_bytes`: with less room than this messages are refused."""
        self._log, self._living, self._reserve_bytes = log, living, reserve_bytes
        self._filling: BackgroundTask[None] | None = None
        self._moving: tuple[BackgroundTask[None], Move] | None = None
        self._round: _Round | None = None
        self._has_gained = False
        """Whether a move has gained anything since the last rest."""
        self.compacted_bytes = 0
        """Size of all files that moves have written."""

    def step(self, room_bytes: int) -> None:
        """Do what is due. `room_bytes`: how much the store may still grow. Raises `OSError`, `DamageError`."""
        self._log.drop(self._living)
        self._see_to_spares()
        self._see_to_move(room_bytes)

    def _see_to_spares(self) -> None:
        if self._filling is not None and self._filling.ready:
            self._filling = None
        if self._filling is None and not self._log.spares.is_filled:
            self._filling = BackgroundTask("log-spares", self._log.spares.fill, FILLING)

    def _see_to_move(self, room_bytes: int) -> None:
        if self._moving is not None:
            task, move = self._moving
            if _is_over(task):
                self._finish(move)
            return
        used_bytes = self._log.used_bytes
        is_short = room_bytes < max(used_bytes // SHORT, 2 * self._reserve_bytes)
        if (is_short or used_bytes > MOVE_BYTES_MIN) and not self._rests(is_short=is_short):
            found = self._log.start_move(self._living, is_short=is_short)
            if found is not None:
                if self._round is None or self._round.ended_s is not None:
                    self._round = _Round(self._living.index, monotonic())
                share = SHARE_SHORT if is_short else SHARE_GAINING if self._has_gained else SHARE_LOOKING
                self._moving = (BackgroundTask("log-move", found.run, Pace(inf, share, counts_waits=False)), found)

    def _finish(self, move: Move) -> None:
        assert self._round is not None
        self._moving = None
        self._log.finish_move(move)
        if move.kept is not None:
            self.compacted_bytes += move.size
            self._round, self._has_gained = None, True
            return
        self._round.looks += 1
        if self._round.looks >= move.looks_for_all:
            self._round.ended_s, self._has_gained = monotonic(), False

    def _rests(self, *, is_short: bool) -> bool:
        last = self._round
        if last is None or last.ended_s is None:
            return False
        rested_s = monotonic() - last.ended_s
        if is_short:
            return rested_s < REST_SHORT_S
        return rested_s < max(REST_S, REST_ROUNDS * (last.ended_s - last.began_s)) or self._living.index == last.index

    def close(self) -> None:
        """End what runs, and wait for it."""
        for task in (self._filling, self._moving and self._moving[0]):
            if task is not None:
                task.close()
                task.join()
        self._filling = self._moving = None


def _is_over(task: BackgroundTask[None]) -> bool:
    """Whether a move has ended. That there was no room for it ends the move alone."""
    try:
        return task.ready
    except OSError as error:
        if is_disk_full(error):
            return True
        raise
