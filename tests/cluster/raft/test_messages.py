"""The replicas' messages: what may leave early, and that nothing but messages is ever decoded."""

from __future__ import annotations

import msgspec
import pytest

from trimaran.cluster.raft.messages import (
    Append,
    Appended,
    Ask,
    AskPatches,
    Behind,
    BodiesHead,
    CatchingUp,
    Part,
    Patches,
    Piece,
    PreVote,
    PreVoted,
    Reminder,
    RequestVote,
    StateHead,
    TimeoutNow,
    Unfit,
    Vote,
    Welcome,
    decode_message,
    encode_message,
)
from trimaran.storage.base.protocols import Hole, Patch

URGENT = [
    Append(3, 7, 2, [(3, b"\0payload"), (3, b"\1")], 6, 1_700_000_000_000, 12.5),
    Append(3, 7, 2, [], 6, 1_700_000_000_000, 12.5, Part(2, 100, 50, b"part")),
    PreVote(4, 9, 3, 17),
    PreVoted(3, 17, True),
    TimeoutNow(3),
    Welcome(3),
    Reminder(3, 70, 2),
    Behind(3, 900, 890, ["b", "a"]),
    Ask(3, 17, True, 70, 0, 1000),
    Piece(3, 17, BodiesHead(1000, 70, 90, 0, True), 300, b"data"),
    Piece(3, 17, StateHead(1000, 70, 2, 4), 300, b"data"),
    Piece(3, 17, refusal="there is no room"),
    Unfit(3),
    AskPatches(5, [Hole(70, b"seal", [(12, 4)])]),
    Patches(5, [Patch(70, b"seal", [(12, b"data")])]),
]
HELD = [
    Appended(3, True, 7, 9, 8, 12.5, 1_700_000_000_000, False, True),
    RequestVote(4, 9, 3, True),
    Vote(4),
    CatchingUp(3, 70, 50, 0),
]


@pytest.mark.parametrize("message", URGENT + HELD, ids=lambda message: type(message).__name__)
def test_every_message_survives_the_wire(message: Append) -> None:
    assert decode_message(encode_message(message)) == message


def test_promises_are_held_back_and_nothing_else() -> None:
    assert [type(message).__name__ for message in URGENT + HELD if not message.urgent] == [
        "Appended",
        "RequestVote",
        "Vote",
        "CatchingUp",
    ]


@pytest.mark.parametrize(
    "data", [b"", b"\x80", b"\x91\x63", encode_message(URGENT[0])[:-1], b"cos\nsystem\n(S'id'\ntR."]
)
def test_other_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        decode_message(data)
