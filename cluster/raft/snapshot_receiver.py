"""Taking: how a follower gets what the leader's log does not hold any more. Bodies come first, and a state last.

    the leader says that this replica is `SnapshotNeeded`, and who can give what it lacks
    → bodies of the entries after the saved state, piece by piece, until the giver has no more
    → the beginning of a copy of the giver's state, which tells its last entry S
    → bodies up to S, and then the rest of the state
    → all is checked beside the ticks, and put in the place of this store's state at once
    → the log goes on after S, from the leader

Bodies never change and are named by their entry. So any replica may go on where another one has stopped, and what has
come stays, whoever leads or dies. Only a state is of one moment, and of one giver: it begins anew with another.

One question is under way at a time, for as much as was had lately in a fifth of a second. A giver that does not answer,
or cannot give, makes way for the next. When all have failed, or this disk has no room, it is tried again after pauses
that grow; the reason is logged once, and told as `error`. A replica that keeps running out of free space asks the
others whether it may delete its old store (`cluster.replica.reset`).

A giver may have known of more commits than the next leader does. Its bodies then fit no state that anybody has, and if
the leader needs this replica to commit more, nobody ever will. So bodies that stay ahead of the leader are given up.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass
from math import inf

import structlog

from trimaran.cluster.raft.messages import (
    BodiesHeader,
    Message,
    SnapshotChunk,
    SnapshotRejected,
    SnapshotRequest,
    StateHeader,
)
from trimaran.cluster.raft.tuning import Tuning
from trimaran.cluster.raft.window import MEASURED_BYTES_MIN, Window
from trimaran.storage.base.protocols import BodyBatch, SnapshotError, SnapshotInstaller, Store
from trimaran.storage.database.formats import FORMAT_MAX

RETRY_S = (5.0, 600.0)
"""Pause after something could not be had, from the first time to the last: each is twice the one before."""

NO_ROOM_REMEDY = (
    "This node deletes its outdated messages by itself once a majority of the other nodes is healthy. If that is not "
    "enough, give it more disk space or raise --store-bytes-max"
)

FULL_FAILURES_MIN = 2
"""Consecutive attempts that must run out of free space before the old store is given up: one may be a passing peak."""

BODIES_PERCENT = 90
"""Share of the bodies in what is told of the progress: mostly they are more than the state."""

_log = structlog.get_logger()


class _Patience:
    """Pauses that grow while one thing after the other fails."""

    def __init__(self) -> None:
        self._pause_s = RETRY_S[0]
        self.until_s = -inf
        self.error: str | None = None
        self.full_failures = 0
        """The number of the latest failures, in a row, that were for lack of free space."""

    def failed(self, error: str, now_s: float, *, is_full: bool) -> None:
        """Begin a pause after a failure. The same reason is not logged twice in a row."""
        self.full_failures = self.full_failures + 1 if is_full else 0
        if error != self.error:
            _log.error("what this replica lacks cannot be had", cause=error)
        self.error = error
        self.until_s = now_s + self._pause_s
        self._pause_s = min(2 * self._pause_s, RETRY_S[1])


@dataclass(slots=True)
class _Asked:
    """The question under way, and how much of the answer has come."""

    ask: SnapshotRequest
    at_s: float
    heard_s: float
    came: int = 0


class SnapshotReceiver:
    """Asks for what this replica lacks, for as long as the leader says that it is behind."""

    def __init__(self, store: Store, tuning: Tuning, send: Callable[[str, Message], None], connected: Set[str]) -> None:
        """`connected`: the replicas that can be asked now."""
        self._store, self._tuning, self._send, self._connected = store, tuning, send, connected
        self._patience, self._window = _Patience(), Window()
        self._install: SnapshotInstaller | None = None
        self._last_index = 0
        self._givers: list[str] = []
        self._failed: set[str] = set()
        self._giver = ""
        self._number = 0
        self._asked: _Asked | None = None
        self._forget_all()
        self.next_s = inf
        """Monotonic time at which there is something to do, even if nothing arrives."""

    def _forget_all(self) -> None:
        self._is_near = self._is_checking = False
        """Whether the giver had no more bodies a moment ago; whether a whole state is being checked."""
        self._head: BodiesHeader | None = None
        self._bodies: list[bytes] = []
        """The bodies on their way, and what they are."""
        self._state: StateHeader | None = None
        self._state_came = 0
        self._ahead: tuple[int, float] | None = None
        """The leader's commit index, if the bodies need a later state, and since when it has stood there."""

    # --- what is told of it -------------------------------------------------------------------------------------------

    @property
    def error(self) -> str | None:
        """The reason why what is lacking cannot be had, or None."""
        return self._patience.error

    @property
    def needs_old_space(self) -> bool:
        """Whether the snapshot does not fit beside the old store, and that has more than every store's first entry."""
        return self._patience.full_failures >= FULL_FAILURES_MIN and self._store.checkpoint_index > 1

    @property
    def is_active(self) -> bool:
        """Whether the leader has said that this replica needs a snapshot, and the log has not continued since."""
        return bool(self._givers)

    @property
    def is_verifying(self) -> bool:
        """Whether all has come, and is being checked."""
        return self._is_checking

    @property
    def resume_after(self) -> int:
        """Entry after which the leader's log will be needed. 0: it cannot be said yet."""
        if self._state is not None:
            return self._state.index
        return self._install.bodies_upto if self._is_near and self._install is not None else 0

    @property
    def percent(self) -> int:
        """Estimate how much is here of all that there is."""
        upto = self._install.bodies_upto if self._install is not None else self._store.checkpoint_index
        percent = BODIES_PERCENT * min(upto, self._last_index) // max(1, self._last_index)
        if self._state is not None and self._state.size:
            percent += (100 - BODIES_PERCENT) * self._state_came // self._state.size
        return percent

    # --- what happens -------------------------------------------------------------------------------------------------

    def start(self, sources: list[str], last_index: int) -> None:
        """Begin, or go on: the leader's log does not help. `sources` can, the best first."""
        self._givers, self._last_index = sources, last_index

    def committed(self, commit_index: int, now_s: float) -> None:
        """Hear the leader's commit index, and begin anew if the bodies have been ahead of it for long."""
        install = self._install
        if (
            install is None
            or self._state is not None
            or commit_index >= max(install.bodies_upto, install.min_snapshot_index)
        ):
            self._ahead = None
        elif self._ahead is None or self._ahead[0] != commit_index:
            self._ahead = (commit_index, now_s)
        elif now_s - self._ahead[1] > self._tuning.snapshot_timeout_s:
            _log.warning("what was taken is newer than the leader's state: it is taken again", leader_has=commit_index)
            install.forget()
            self._asked = None
            self._forget_all()

    def stop(self) -> None:
        """Stop: the leader's log goes on after this one."""
        if self._givers or self._patience.error is not None:
            self._givers, self._asked, self._patience = [], None, _Patience()
            self._drop_state()
            self._forget_all()
            self.next_s = inf

    def disconnected(self, node: str) -> None:
        """Forget the question to `node`: it is asked again, or another one is."""
        if node == self._giver:
            self._asked = None

    def step(self, term: int, commit_index: int, now_s: float) -> None:
        """Ask for the next thing that is lacking, if it is time."""
        self.next_s = inf
        if not self._givers or self._is_checking:
            return
        if now_s < self._patience.until_s:
            self.next_s = self._patience.until_s
            return
        if self._asked is not None:
            if now_s - self._asked.heard_s <= self._tuning.snapshot_timeout_s:
                return
            self._give_up(f"{self._giver} does not answer", now_s)
        if now_s < self._patience.until_s or not self._choose():
            return
        if self._install is None:
            self._install = self._store.start_install()
        try:
            if self._install.is_busy:
                self.next_s = now_s + self._tuning.snapshot_poll_s
            else:
                self._ask(self._install, term, commit_index, now_s)
        except SnapshotError as error:
            self._fail(f"{error}. {NO_ROOM_REMEDY}", now_s, is_full=True)

    def _choose(self) -> bool:
        """Choose whom to ask. A state must come from one giver; bodies need not. Returns False if nobody is there."""
        if self._state is not None and self._giver in self._connected:
            return True
        giver = next((name for name in self._givers if name in self._connected - self._failed), None)
        if giver is None:
            self._failed.clear()
            return False
        if giver != self._giver:
            self._drop_state()
            self._giver, self._is_near, self._head = giver, False, None
        return True

    def _ask(self, install: SnapshotInstaller, term: int, commit_index: int, now_s: float) -> None:
        size, upto, state = (
            min(self._window.size, self._tuning.snapshot_request_bytes),
            install.bodies_upto,
            self._state,
        )
        if state is None and self._is_near:
            of_state, offset, size = True, 0, self._tuning.snapshot_chunk_bytes
            after = max(upto, install.min_snapshot_index, commit_index + 1)
        elif state is not None and upto >= state.index:
            of_state, after, offset = True, state.index, self._state_came
        else:
            of_state, after, offset = False, upto, sum(map(len, self._bodies)) if self._head is not None else 0
        self._number += 1
        ask = SnapshotRequest(term, self._number, of_state, after, offset, size)
        self._asked = _Asked(ask, now_s, now_s)
        self._send(self._giver, ask)

    # --- what comes ---------------------------------------------------------------------------------------------------

    def on_chunk(self, node: str, piece: SnapshotChunk, commit_index: int, now_s: float) -> None:
        """Take a piece of the answer to the present question."""
        asked = self._asked
        if asked is None or node != self._giver or piece.number != asked.ask.number:
            return
        asked.heard_s = now_s
        if piece.refusal:
            self._give_up(piece.refusal, now_s)
            return
        if piece.head is None:
            return
        asked.came += len(piece.data)
        end = piece.offset + len(piece.data)
        if end == piece.head.size or asked.came >= asked.ask.size:
            self._asked = None
            if asked.came >= MEASURED_BYTES_MIN:
                self._window.answered(asked.came, asked.came, now_s - asked.at_s)
        try:
            if isinstance(piece.head, BodiesHeader):
                self._take_bodies(piece.head, piece)
            else:
                self._take_state(piece.head, piece)
        except SnapshotError as error:
            self._fail(f"{error}. {NO_ROOM_REMEDY}", now_s, is_full=True)
        except ValueError as error:
            self._give_up(str(error), now_s)
        if self._is_whole:
            self._check(piece.term, now_s)

    def _take_bodies(self, head: BodiesHeader, piece: SnapshotChunk) -> None:
        if piece.offset == 0:
            self._head, self._bodies = head, []
        if head != self._head:  # the giver has read them anew, and they are others by now
            self._head, self._asked = None, None
            return
        self._bodies.append(piece.data)
        if piece.offset + len(piece.data) < head.size:
            return
        assert self._install is not None
        data, self._head, self._bodies = b"".join(self._bodies), None, []
        if head.after != self._install.bodies_upto:
            return  # this replica has applied and saved more of its own log meanwhile
        self._install.add(BodyBatch(head.after, head.upto, head.saved, data))
        self._is_near = head.is_end
        if self._state is not None and self._state.index < self._install.min_snapshot_index:
            self._drop_state()  # it needs what was left out

    def _take_state(self, head: StateHeader, piece: SnapshotChunk) -> None:
        if head != self._state:
            self._drop_state()
            if piece.offset:
                self._asked = None
                return
            if head.format > FORMAT_MAX:
                raise ValueError(
                    f"the state of {self._giver} has format {head.format}, this release knows formats up to "
                    f"{FORMAT_MAX}: run the same release on this node, too"
                )
            assert self._install is not None
            self._install.begin_state(head.size)
            self._state = head
        assert self._install is not None
        self._install.write(piece.offset, piece.data)
        self._state_came = piece.offset + len(piece.data)

    @property
    def _is_whole(self) -> bool:
        """Whether a state is here, and all bodies that it needs."""
        state, install = self._state, self._install
        return (
            state is not None
            and install is not None
            and self._state_came == state.size
            and install.bodies_upto >= state.index
        )

    def _check(self, term: int, now_s: float) -> None:
        """Begin to check the whole state."""
        assert self._install is not None
        assert self._state is not None
        try:
            self._install.check((self._state.index, self._state.index_term))
        except ValueError as error:
            self._doubt(str(error), term, now_s)
        else:
            self._is_checking, self._asked = True, None

    def finish_install(self, term: int, commit_index: int, now_s: float) -> bool:
        """See whether all is checked, and put it in the place of this store's state. Returns whether that is done now.

        Call this between transactions.
        """
        if not self._is_checking:
            return False
        assert self._install is not None
        assert self._state is not None
        try:
            if not self._install.checked:
                self.next_s = now_s + self._tuning.snapshot_poll_s
                return False
        except SnapshotError as error:
            self._fail(f"{error}. {NO_ROOM_REMEDY}", now_s, is_full=True)
            return False
        except ValueError as error:
            self._doubt(str(error), term, now_s)
            return False
        if self._state.index <= commit_index:  # the log was enough after all
            self._drop_state()
            return False
        self._install.finish()
        return True

    # --- what fails ---------------------------------------------------------------------------------------------------

    def _doubt(self, cause: str, term: int, now_s: float) -> None:
        """Tell that a whole state is not what it should be: the giver reads its store, and the leader compares all."""
        for node in sorted({self._giver, self._givers[-1]}):
            self._send(node, SnapshotRejected(term))
        self._give_up(cause, now_s)

    def _give_up(self, cause: str, now_s: float) -> None:
        """Ask another giver; if all have failed, begin again after a pause."""
        self._failed.add(self._giver)
        self._asked = None
        self._drop_state()
        if self._failed >= self._connected & set(self._givers):
            self._fail(cause, now_s)

    def _fail(self, cause: str, now_s: float, *, is_full: bool = False) -> None:
        """Begin a pause."""
        self._patience.failed(cause, now_s, is_full=is_full)
        self._failed.clear()
        self._asked, self._giver, self.next_s = None, "", self._patience.until_s
        self._drop_state()
        self._forget_all()

    def _drop_state(self) -> None:
        if self._state is not None and self._install is not None:
            self._install.abandon()
        self._state, self._state_came, self._is_checking = None, 0, False
