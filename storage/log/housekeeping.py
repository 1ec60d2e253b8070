"""Housekeeping: has the log's spares written, drops its dead files, and moves together what is left of others.

The tick calls `step` after each save of the state, and every second at least. All that takes long runs in background
tasks.
"""

from __future__ import annotations

from math import inf
from time import monotonic

from trimaran.storage.database.background import BackgroundTask, Pace
from trimaran.storage.log.living import Living
from trimaran.storage.log.log import Log
from trimaran.storage.log.moving import Move
from trimaran.storage.log.spares import is_full

FILLING = Pace(16 << 20, 0.5)
"""Pace at which spares are written, so that a backlog that grows fast is not written twice."""

MOVE_BYTES_MIN = 1 << 30
"""Size of the files from which on it is worth while to look for mostly dead ones, as long as there is room."""

SHORT = 5
"""Room is short when less than a fifth of what the log has in files is left beside it, or less than twice what is kept
free for acks: below that messages are refused."""

REST = 8
"""After a move that found nothing to gain the files must grow by an eighth before the next, …"""

REST_S = 10.0
"""… or this time must pass, if room is short."""


class Housekeeping:
    """Looks after the room of one log."""

    def __init__(self, log: Log, living: Living, reserve_bytes: int) -> None:
        """`reserve_bytes`: with less room than this messages are refused."""
        self._log, self._living, self._reserve_bytes = log, living, reserve_bytes
        self._filling: BackgroundTask[None] | None = None
        self._moving: tuple[BackgroundTask[None], Move] | None = None
        self._rested_bytes, self._rested_s = 0, 0.0
        self.moved_bytes = 0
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
        used_bytes = self._log.used_bytes
        if self._moving is not None:
            task, move = self._moving
            if not _is_over(task):
                return
            self._moving = None
            self._log.finish_move(move)
            if move.kept is None:
                self._rested_bytes, self._rested_s = used_bytes + used_bytes // REST, monotonic() + REST_S
            else:
                self.moved_bytes += move.size
            return
        is_short = room_bytes < max(used_bytes // SHORT, 2 * self._reserve_bytes)
        if monotonic() >= self._rested_s if is_short else used_bytes > max(MOVE_BYTES_MIN, self._rested_bytes):
            found = self._log.start_move(self._living, is_short=is_short)
            if found is not None:
                share = 0.5 if is_short else 0.05
                self._moving = (BackgroundTask("log-move", found.run, Pace(inf, share)), found)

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
        if is_full(error):
            return True
        raise
