"""PySyncObj under the names of Raft's paper. No other file knows what its private parts are called.

`Core` is PySyncObj as a base class. PySyncObj keeps the roles, the terms, the votes, the election and the commit rule.
It opens no descriptor here, starts no thread, and reads no clock but the one given. The engine does the rest better:
the log, pre-votes, replication, and bringing back who fell behind. So `Core` has two halves: the state of Raft, and
what PySyncObj asks of the engine.

PySyncObj's private methods call each other through `self`, so a subclass that defines `_SyncObj__name` replaces one.
Each such name is checked when this module is imported, and the version is pinned.
"""
# ruff: noqa: N802, N803  (PySyncObj's names)

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.poller import Poller
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from trimaran.cluster.raft.journal import BrokenInvariantError, Journal
from trimaran.cluster.raft.tuning import Tuning

_PINNED = "0.3.17"
_METHODS = (
    *("connectedToAnyone", "onBecomeLeader", "sendAppendEntries", "applyLogEntries", "tryLogCompaction", "getEntries"),
    *("generateRaftTimeout", "onMessageReceived", "setCurrentTerm", "setState"),
)
_ATTRIBUTES = (
    *("raftLog", "raftState", "raftCurrentTerm", "votedForNodeId", "raftLeader", "raftElectionDeadline", "noopIDx"),
    *("raftCommitIndex", "raftLastApplied", "raftMatchIndex", "lastResponseTime", "transferInProgress"),
    *("newAppendEntriesTime", "needLoadDumpFile", "otherNodes"),
)

if VERSION != _PINNED:
    raise ImportError(f"pysyncobj {VERSION} is installed, but the engine was made for {_PINNED} and no other")
_missing = [name for name in _METHODS if not hasattr(SyncObj, f"_SyncObj__{name}")] + [
    name for name in _ATTRIBUTES if f"_SyncObj__{name}" not in SyncObj.__init__.__code__.co_names
]
if _missing:
    raise ImportError(f"pysyncobj {VERSION} lacks what the engine replaces or reads: {', '.join(_missing)}")

_FOLLOWER, _CANDIDATE, _LEADER = 0, 1, 2


def _alias(name: str) -> property:
    """Make another name for an attribute."""
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))


class _Clock:
    """The clock that PySyncObj reads: a module-wide name there, so each engine puts its own in before it calls."""

    read: Callable[[], float] = staticmethod(time.monotonic)

    def __call__(self) -> float:
        return self.read()


_clock = _Clock()
pysyncobj.syncobj.monotonicTime = _clock


class _NoPoller(Poller):  # type: ignore[misc]
    """Watches no descriptors, and never waits."""

    def poll(self, timeout: float) -> None:
        """Return at once."""


class _Log:
    """The journal as PySyncObj wants its log: it looks at the last entry, and adds the first one of a leader's term."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def __getitem__(self, position: int) -> tuple[bytes, int, int]:
        """The last entry as (payload, index, term), without its payload; no other is ever asked for."""
        if position != -1:
            raise IndexError(position)
        return b"", self._journal.last_index, self._journal.last_term

    def add(self, payload: bytes, index: int, term: int) -> None:
        """Append an entry."""
        self._journal.append(index, term, payload)

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        """Keep the term and the vote."""
        self._journal.set_hard(term, voted_for)

    def setRaftCommitIndex(self, index: int) -> None:
        """Do nothing: the commit index is not kept (`cluster.raft.journal`)."""

    def onOneSecondTimer(self) -> None:
        """Do nothing: all is written at once."""

    def _destroy(self) -> None:
        """Do nothing: the store belongs to the engine's caller."""


class _Name(str):
    """A replica's name, with the one attribute that PySyncObj wants of a node."""

    __slots__ = ()

    @property
    def id(self) -> str:
        """The name as a plain string."""
        return str(self)


class _Outlet(Transport):  # type: ignore[misc]
    """Passes on what PySyncObj sends: requests for votes, and votes. It sends nothing else."""

    ready = True

    def __init__(self, core: Core) -> None:
        super().__init__(None, None, ())
        self._core = core

    def send(self, node: str, message: dict[str, Any]) -> bool:
        """Have the engine send it."""
        if message["type"] == "request_vote":
            self._core._request_vote(str(node), message["term"], message["last_log_index"], message["last_log_term"])
        elif message["type"] == "response_vote":
            self._core._vote_for(str(node), message["term"])
        else:
            raise BrokenInvariantError(f"PySyncObj sends {message['type']}")
        return True


if TYPE_CHECKING:

    class _Stock:
        """PySyncObj, as far as the engine uses it: it has no types of its own."""

        _SyncObj__raftState: int
        _SyncObj__votedForNodeId: str | None
        _SyncObj__raftMatchIndex: dict[str, int]
        _SyncObj__lastResponseTime: dict[str, float]
        _SyncObj__noopIDx: int | None
        _SyncObj__raftLog: _Log
        _SyncObj__otherNodes: set[str]
        _SyncObj__needLoadDumpFile: bool
        _poller: Poller

        def __init__(
            self, name: str, others: tuple[()], conf: SyncObjConf, *, nodeClass: type, transport: Transport
        ) -> None: ...
        def doTick(self, timeToWait: float) -> None: ...
        def _SyncObj__setState(self, state: int) -> None: ...
        def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None: ...
        def _SyncObj__onMessageReceived(self, node: _Name, message: dict[str, Any]) -> None: ...
        def _SyncObj__onBecomeLeader(self) -> None: ...

else:
    _Stock = SyncObj


class Core(_Stock):
    """The state of Raft, and the rules of PySyncObj. `cluster.raft.engine.Engine` is the whole."""

    def __init__(
        self,
        name: str,
        voters: Collection[str],
        journal: Journal,
        monotonic: Callable[[], float],
        tuning: Tuning,
    ) -> None:
        """Begin as a follower, where the journal ends.

        NB: PySyncObj's constructor reads every property of the engine, so what they stand on must be there before.
        """
        self.name = name
        self._journal, self._monotonic, self._tuning = journal, monotonic, tuning
        self._voting = frozenset(voters)
        _clock.read = monotonic
        super().__init__(name, (), self._settings(), nodeClass=_Name, transport=_Outlet(self))
        self._poller = _NoPoller()
        self._SyncObj__needLoadDumpFile = False
        self._set_voters(voters)
        self._match_index: dict[str, int] = self._SyncObj__raftMatchIndex
        """Index up to which each of the other voters is known to hold the log. Kept by a leader."""
        self._answered_s: dict[str, float] = self._SyncObj__lastResponseTime
        """Time at which each of them last answered. Kept by a leader."""
        self._SyncObj__raftLog = _Log(journal)
        term, voted_for = journal.hard()
        self.current_term = max(term, journal.last_term)
        self._SyncObj__votedForNodeId = voted_for if term == self.current_term else None
        self.commit_index, self.applied_index = journal.committed_index, journal.applied_index

    def _settings(self) -> SyncObjConf:
        tuning = self._tuning
        return SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            commandsWaitLeader=False,
            dynamicMembershipChange=False,
            pollerType="poll",
            appendEntriesPeriod=tuning.heartbeat_s,
            raftMinTimeout=tuning.election_min_s,
            raftMaxTimeout=tuning.election_max_s,
            leaderFallbackTimeout=tuning.election_min_s,
            connectionTimeout=tuning.election_max_s,
            onStateChanged=self._role_changed,
        )

    # --- the state of Raft --------------------------------------------------------------------------------------------

    # These are read dozens of times for each entry, so they are plain attributes, and PySyncObj's names lead to them.

    is_leader = False
    """Whether this replica believes that it leads. Others may already know better."""
    leader: str | None
    """The leader, as far as this replica knows."""
    current_term: int
    """The latest term that this replica has seen."""
    commit_index: int
    """Index of the last entry known to be committed."""
    applied_index: int
    """Index of the last applied entry."""
    _election_deadline_s: float
    """Time at which a follower asks to be elected, unless it hears a leader, and at which a candidate gives up."""
    _is_handed_over_to: bool
    """Whether the leader has told this replica to campaign at once."""
    _next_heartbeat_s = 0.0
    """Time at which this leader sends the next heartbeat to everybody."""

    _SyncObj__raftLeader = _alias("leader")
    _SyncObj__raftCurrentTerm = _alias("current_term")
    _SyncObj__raftCommitIndex = _alias("commit_index")
    _SyncObj__raftLastApplied = _alias("applied_index")
    _SyncObj__raftElectionDeadline = _alias("_election_deadline_s")
    _SyncObj__transferInProgress = _alias("_is_handed_over_to")
    _SyncObj__newAppendEntriesTime = _alias("_next_heartbeat_s")

    @property
    def _noop_index(self) -> int:
        """Index of the empty entry with which this leader began its term."""
        return self._SyncObj__noopIDx or 0

    def _set_voters(self, names: Collection[str]) -> None:
        """Replace the voters."""
        self._voting = frozenset(names)
        self._SyncObj__otherNodes = set(self._voting - {self.name})

    def _set_term(self, term: int, voted_for: str | None) -> None:
        """Be in `term`, and remember who has this replica's vote in it."""
        self._SyncObj__setCurrentTerm(term, voted_for)

    def _enter_term(self, term: int) -> None:
        """Become a follower in a higher term, whose leader is not known yet."""
        self._set_term(term, None)
        self._SyncObj__setState(_FOLLOWER)
        self.leader, self._is_handed_over_to = None, False

    def _begin_following(self, leader: str) -> None:
        """Follow `leader` in the current term. A candidate gives up."""
        if self._SyncObj__raftState == _CANDIDATE:
            self._SyncObj__setState(_FOLLOWER)
        self.leader = leader

    # --- what PySyncObj is told ---------------------------------------------------------------------------------------

    def _let_time_pass(self) -> None:
        """Begin an election, commit, apply and send heartbeats, whatever is due."""
        _clock.read = self._monotonic
        self.doTick(0.0)

    def _take_vote_request(self, candidate: str, term: int, last_index: int, last_term: int) -> None:
        self._take(candidate, "request_vote", term, last_log_index=last_index, last_log_term=last_term)

    def _take_vote(self, voter: str, term: int) -> None:
        self._take(voter, "response_vote", term)

    def _take_timeout_now(self, leader: str, term: int) -> None:
        self._take(leader, "timeout_now", term)

    def _take(self, sender: str, kind: str, term: int, **more: int) -> None:
        _clock.read = self._monotonic
        self._SyncObj__onMessageReceived(_Name(sender), {"type": kind, "term": term, **more})

    # --- what PySyncObj asks of the engine ----------------------------------------------------------------------------

    def _request_vote(self, voter: str, term: int, last_index: int, last_term: int) -> None:
        """Ask `voter` for its vote."""
        raise NotImplementedError

    def _vote_for(self, candidate: str, term: int) -> None:
        """Tell `candidate` that it has this replica's vote."""
        raise NotImplementedError

    def _campaigns(self) -> bool:
        """Whether to begin a term now. Asked when an election is due."""
        raise NotImplementedError

    def _election_timeout_s(self) -> float:
        """Time that a follower waits for a leader, and a candidate for votes."""
        raise NotImplementedError

    def _apply_committed(self) -> None:
        """Apply entries up to the commit index, as many as fit into a tick."""
        raise NotImplementedError

    def confirm_leadership(self) -> None:
        """Send a heartbeat to every follower with the next `replicate`."""
        raise NotImplementedError

    def _begin_leading(self) -> None:
        """Prepare to lead: this replica was elected."""
        raise NotImplementedError

    def _end_leading(self) -> None:
        """Stop leading."""
        raise NotImplementedError

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Answer what PySyncObj asks exactly when an election is due: it campaigns if this says yes."""
        return self._campaigns()

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._election_timeout_s()

    def _SyncObj__applyLogEntries(self) -> bool:
        self._apply_committed()
        return False

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing: the engine drops entries by itself."""

    def _SyncObj__sendAppendEntries(self) -> None:
        """Send heartbeats, which are due."""
        self._next_heartbeat_s = self._monotonic() + self._tuning.heartbeat_s
        self.confirm_leadership()

    def _SyncObj__onBecomeLeader(self) -> None:
        self._match_index.clear()
        self._begin_leading()
        super()._SyncObj__onBecomeLeader()
        self.leader = self.name

    def _SyncObj__getEntries(
        self, index: int, count: int | None = None, bytes_max: int | None = None
    ) -> list[tuple[bytes, int, int]]:
        """Tell the commit rule an entry's term. It counts this replica as having every entry that it gets here, so it
        gets durable ones only."""
        return [(b"", index, self._journal.term(index))] if index <= self._journal.durable_index else []

    def _role_changed(self, old: int, new: int) -> None:
        self.is_leader = new == _LEADER
        if old == _LEADER:
            self._end_leading()

    def _checkCommandsToApply(self) -> None:
        """Do nothing: proposals do not pass through PySyncObj's queue."""
