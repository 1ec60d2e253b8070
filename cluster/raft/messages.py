"""Messages between replicas.

A message is *urgent* when it promises nothing: it may leave before this tick's transaction is durable. All others are
promises (votes, acknowledgements, whatever names a term that was just adopted) and must be held back until the store
has committed, else a crash would break a promise already given. The caller of the engine does the holding back; it
looks at the class attribute.

All but those of mending name their sender's term. Bytes travel as MessagePack with a small tag; nothing is ever
unpickled.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from trimaran.cluster.raft.membership import Membership
from trimaran.storage.base.protocols import DamagedEntry, Patch


class EntryPart(msgspec.Struct, array_like=True, frozen=True):
    """`data` of an entry of `size` bytes, from `offset` on. `term` is the entry's."""

    term: int
    size: int
    offset: int
    data: bytes

    @property
    def end(self) -> int:
        """Offset of what follows. The last part ends at `size`."""
        return self.offset + len(self.data)


class AppendEntries(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The leader's entries after `prev_index`, perhaps none (a heartbeat). → `AppendResponse`.

    An entry too large for one message comes in parts, as `part` of messages without entries: each is a heartbeat too.

    Urgent: an entry counts for its leader only when it is durable there, and a term only leads once it is.
    `prev_index` 0 precedes everything and always matches. `clock_ms` is the leader's cluster time (0: unknown), `echo`
    its monotonic clock (seconds), which comes back in the answer.
    """

    urgent: ClassVar[bool] = True
    term: int
    prev_index: int
    prev_term: int
    entries: list[tuple[int, bytes]]
    commit_index: int
    clock_ms: int
    echo: float
    part: EntryPart | None = None


class AppendResponse(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The answer to an `AppendEntries` with this `prev_index` and `echo`.

    ok: every entry up to `match_index` is durable here and the same as the leader's.
    not ok: the entry before was another one; the leader may go on at `next_index`.
    trusted: this answer may count towards a majority (`cluster.raft.trust`).
    has_space: there is enough room on this replica's disk.
    wall_ms, clock_ms: its wall clock, and the cluster time it has come to (0: unknown).
    part_end: so many bytes of the entry after `match_index` are here, if a part of it was sent.
    """

    urgent: ClassVar[bool] = False
    term: int
    ok: bool
    prev_index: int
    match_index: int
    next_index: int
    echo: float
    wall_ms: int
    has_space: bool
    trusted: bool
    clock_ms: int = 0
    part_end: int = 0


class PreVote(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Asks: would you vote for me in `term`, which I have not begun? → `PreVoteResponse` with the same `round`."""

    urgent: ClassVar[bool] = True
    term: int
    last_index: int
    last_term: int
    round: int


class PreVoteResponse(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Answers a `PreVote`. `term` is the answerer's own."""

    urgent: ClassVar[bool] = True
    term: int
    round: int
    granted: bool


class RequestVote(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Asks for a vote: the sender has begun `term`. → `Vote`, or silence. `forced`: the leader itself asked it to."""

    urgent: ClassVar[bool] = False
    term: int
    last_index: int
    last_term: int
    forced: bool


class Vote(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """Gives the sender's only vote in `term`."""

    urgent: ClassVar[bool] = False
    term: int


class TimeoutNow(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Hands over leadership: the receiver shall campaign at once."""

    urgent: ClassVar[bool] = True
    term: int


class Admit(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """Makes the receiver trusted: it holds again all it may have promised before it forgot (`cluster.raft.trust`)."""

    urgent: ClassVar[bool] = True
    term: int


class AckReminder(msgspec.Struct, array_like=True, frozen=True, tag=14):
    """Tells a follower, first on a new connection, the last entry that it has acknowledged in this term.

    One that lacks it is lost (`cluster.raft.trust`). `index_term` is None if the leader's log has let go of the entry.
    """

    urgent: ClassVar[bool] = True
    term: int
    index: int
    index_term: int | None


class SnapshotNeeded(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """Tells a follower that the leader's log does not lead on from its own any more. → `SnapshotProgress`.

    `sources` have what it lacks (`cluster.raft.snapshot_receiver`), the best first. The indexes are the leader's.
    """

    urgent: ClassVar[bool] = True
    term: int
    last_index: int
    commit_index: int
    sources: list[str]


class SnapshotProgress(msgspec.Struct, array_like=True, frozen=True, tag=10):
    """Answers a `SnapshotNeeded`: everything before `next_index` is here and committed.

    percent: how much is here of all that there is, by a rough estimate.
    comes_back_after: an entry after which the log will be needed, for a state is on its way. 0: not yet.
    """

    urgent: ClassVar[bool] = False
    term: int
    next_index: int
    percent: int
    resume_after: int


class SnapshotRequest(msgspec.Struct, array_like=True, frozen=True, tag=11):
    """Asks for `size` bytes from `offset` on of what the sender lacks. → `SnapshotChunk`s with the same `number`.

    That is bodies of the entries after `after`, or, if `of_state`, a state: the one with `after` for its last entry if
    the receiver still has that copy, else any that is as new.
    """

    urgent: ClassVar[bool] = True
    term: int
    number: int
    of_state: bool
    after: int
    offset: int
    size: int


class BodiesHeader(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Tells what a piece is of: bodies, in `size` bytes (`storage.base.protocols.Bodies`).

    is_end: when they were read, the giver's saved state had no more.
    """

    size: int
    after: int
    upto: int
    saved: int
    is_end: bool


class StateHeader(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Tells what a piece is of: a state of `size` bytes, whose last applied entry is `(index, index_term)`.

    `format` is the store's (`storage.database.formats`).
    """

    size: int
    index: int
    index_term: int
    format: int


class SnapshotChunk(msgspec.Struct, array_like=True, frozen=True, tag=12):
    """Carries `data` of what the `SnapshotRequest` of this number wants, from `offset` on.

    Without a `head` it says that the sender is still preparing it, or, with a `refusal`, why it cannot be had.
    """

    urgent: ClassVar[bool] = True
    term: int
    number: int
    head: BodiesHeader | StateHeader | None = None
    offset: int = 0
    data: bytes = b""
    refusal: str = ""


class SnapshotRejected(msgspec.Struct, array_like=True, frozen=True, tag=13):
    """Says that a state came whole and is not what it should be: the store that it was made of may be damaged."""

    urgent: ClassVar[bool] = True
    term: int


class Digest(msgspec.Struct, array_like=True, frozen=True, tag=20):
    """Tells the digest of the span of the sender's state that the mark at `index` asks for, in the pass `pass_ms`
    (`cluster.replica.scrub`).

    `format` is that of its store. A replica ignores the digest of a format that it does not know.
    """

    urgent: ClassVar[bool] = True
    term: int
    index: int
    pass_ms: int
    format: int
    digest: bytes


class ResetRequest(msgspec.Struct, array_like=True, frozen=True, tag=21):
    """Asks whether the sender, whose store is damaged, can be spared. → `ResetApproved` with the same `round`, or
    silence.

    Whoever spares it must hold everything up to `index` (`cluster.replica.reset`).
    """

    urgent: ClassVar[bool] = True
    term: int
    round: int
    index: int
    cause: str


class ResetApproved(msgspec.Struct, array_like=True, frozen=True, tag=22):
    """Says that the receiver can be spared: the sender is sound and trusted, and has durably what was asked for.

    `membership` is the one that the sender has applied: a replica that cannot read its store may remember members that
    have gone.
    """

    urgent: ClassVar[bool] = True
    term: int
    round: int
    membership: Membership | None = None


class PatchRequest(msgspec.Struct, array_like=True, frozen=True, tag=23):
    """Asks for the bytes of log entries that are damaged at the sender (`replica.entry_repair`). →
    `PatchResponse`."""

    urgent: ClassVar[bool] = True
    number: int
    holes: list[DamagedEntry]


class PatchResponse(msgspec.Struct, array_like=True, frozen=True, tag=24):
    """Answers the `PatchRequest` of this number with what the sender has, perhaps nothing."""

    urgent: ClassVar[bool] = True
    number: int
    patches: list[Patch]


_Consensus = (
    AppendEntries | AppendResponse | PreVote | PreVoteResponse | RequestVote | Vote | TimeoutNow | Admit | AckReminder
)
_CatchingUp = SnapshotNeeded | SnapshotProgress | SnapshotRequest | SnapshotChunk | SnapshotRejected
Message = _Consensus | _CatchingUp | Digest | ResetRequest | ResetApproved | PatchRequest | PatchResponse

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_message(message: Message) -> bytes:
    """Encode one message."""
    return _encoder.encode(message)


def decode_message(data: bytes | memoryview) -> Message:
    """Decode one message. Raises `ValueError` (msgspec's is one) when the bytes are none."""
    return _decoder.decode(data)
