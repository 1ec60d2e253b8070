"""Engines that break one rule each, to show that the simulation would notice."""

from __future__ import annotations

from typing import Any

import msgspec

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.entry_parts import EntryAssembler
from trimaran.cluster.raft.messages import Admit, AppendEntries, AppendResponse, EntryPart, Message, Vote
from trimaran.cluster.raft.replication import Progress


class Truncates(Engine):
    """Drops whatever follows the entry before a message, also what is the same."""

    def _take_entries(self, index: int, entries: list[tuple[int, bytes]]) -> None:
        if self.commit_index < index <= self.last_index:
            self._truncate(index)
        super()._take_entries(index, entries)


class TrustsOldAnswers(Engine):
    """Counts acknowledgements of other terms."""

    def receive(self, node: str, message: Message) -> None:
        if isinstance(message, AppendResponse) and message.term < self.current_term:
            message = msgspec.structs.replace(message, term=self.current_term)
        super().receive(node, message)


class CommitsUnverified(Engine):
    """Commits up to its own last entry, whether the leader has shown it to be the same or not."""

    def _advance_commit(self, leader_commit_index: int, verified_index: int) -> None:
        super()._advance_commit(leader_commit_index, self.last_index)


class ForgetsThatItForgot(Engine):
    """A wiped replica votes and acknowledges as if it remembered."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._trust.may_vote = lambda: True

    def _answer(self, peer: Any, message: AppendEntries, **kwargs: Any) -> None:
        known = self._trust._value
        self._trust._value = known or b"0"
        super()._answer(peer, message, **kwargs)
        self._trust._value = known


class AnswersAlone(Engine):
    """Answers queries without asking whether it still leads."""

    def confirmed_since(self) -> float:
        return self._monotonic() if self.is_leader else super().confirmed_since()


class AnswersTooSoon(Engine):
    """Answers queries before the first entry of its term is applied."""

    _is_asked = False

    def confirmed_since(self) -> float:
        self._is_asked = True
        try:
            return super().confirmed_since()
        finally:
            self._is_asked = False

    @property
    def _noop_index(self) -> int:
        return 0 if self._is_asked else super()._noop_index


class CompactsWhatIsNotSaved(Engine):
    """Lets go of the log up to what it has applied in a state that is not saved."""

    def _compact(self) -> None:
        store: Any = self._store
        saved, store._saved_applied = store._saved_applied, store.applied
        super()._compact()
        store._saved_applied = saved


class CountsItselfTooSoon(Engine):
    """A leader counts its own copy of an entry before that is durable."""

    def propose(self, payload: bytes) -> int:
        index = self._journal.durable_index = super().propose(payload)
        return index


class BelievesItsJournal(Engine):
    """Takes whatever is in its journal at the start for committed."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.commit_index = self.last_index


class CountsVotesTwice(Engine):
    """Counts votes without asking who gave them."""

    def _on_vote(self, peer: Any, message: Vote) -> None:
        self._voters.discard(peer)
        super()._on_vote(peer, message)


class WelcomesAtOnce(Engine):
    """A leader vouches for whoever has forgotten everything."""

    def _consider_welcome(self, peer: Any, follower: Progress) -> None:
        self._send(peer, Admit(self.current_term))


class AsksNobodyBefore(Engine):
    """Campaigns without a pre-vote."""

    def _campaigns(self) -> bool:
        self._granted = set(self._voting)
        return super()._campaigns()


class _Hoard(EntryAssembler):
    """Keeps the parts of each index until they are whole, whatever term and connection they are of."""

    def __init__(self, *, in_order: bool) -> None:
        super().__init__()
        self._kept: dict[int, bytes] = {}
        self._in_order = in_order

    def take(self, index: int, part: EntryPart) -> int:
        self._index, kept = index, self._kept.get(index, b"")
        if part.offset == len(kept) or not self._in_order:
            kept = self._kept[index] = kept + part.data
        return len(kept)

    def whole(self) -> bytes:
        return self._kept.pop(self._index)


class MixesParts(Engine):
    """Goes on with an entry's parts where those of another term's entry ended."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._gathering = _Hoard(in_order=True)


class HeapsParts(Engine):
    """Puts parts together as they come, those that are sent again among them."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._gathering = _Hoard(in_order=False)


BROKEN: dict[str, dict[str, Any]] = {
    "releases-early": {"release_early": True},
    "truncates": {"engine_class": Truncates},
    "trusts-old-answers": {"engine_class": TrustsOldAnswers},
    "commits-unverified": {"engine_class": CommitsUnverified},
    "forgets-that-it-forgot": {"engine_class": ForgetsThatItForgot},
    "answers-alone": {"engine_class": AnswersAlone},
    "answers-too-soon": {"engine_class": AnswersTooSoon},
    "compacts-too-much": {"engine_class": CompactsWhatIsNotSaved},
    "asks-nobody-before": {"engine_class": AsksNobodyBefore},
    "counts-itself-too-soon": {"engine_class": CountsItselfTooSoon},
    "believes-its-journal": {"engine_class": BelievesItsJournal},
    "counts-votes-twice": {"engine_class": CountsVotesTwice},
    "welcomes-at-once": {"engine_class": WelcomesAtOnce},
    "heaps-parts": {"engine_class": HeapsParts},
}
