"""The WebSocket reader and the frame decoder, on generated input."""

import asyncio
from contextlib import suppress
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.api.fake_client import gateway
from tests.api.validated_requests import ask
from tests.stream.peer import JSON, MSGPACK, TIMEOUT_S, connect, streams_of
from tests.waiting import eventually
from trimaran.api.stream.frames import SUBPROTOCOLS
from trimaran.api.stream.websocket import BINARY, CONTINUATION, PING, TEXT, Reader, StreamError

pytestmark = pytest.mark.slow


def client_frame(opcode: int, payload: bytes, mask: bytes, is_final: bool = True) -> bytes:
    size = len(payload)
    length = bytes([size]) if size < 126 else b"\x7e" + size.to_bytes(2) if size < 2**16 else b"\x7f" + size.to_bytes(8)
    key = int.from_bytes((mask * (size // 4 + 1))[:size])
    head = bytes([0x80 * is_final | opcode, 0x80 | length[0]]) + length[1:]
    return head + mask + (int.from_bytes(payload) ^ key).to_bytes(size)


def read_all(reader: Reader, data: bytes, cuts: list[int]) -> list[tuple[int, bytes]]:
    found = []
    for start, end in pairwise([0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]):
        reader.buffer += data[start:end]
        while (message := reader.read()) is not None:
            if message[0] != CONTINUATION:
                found.append((message[0], bytes(message[1])))
    return found


payloads = st.binary(max_size=20) | st.sampled_from([125, 126, 127, 65_535, 65_536]).map(
    lambda size: b"ab" * (size // 2) + b"c" * (size % 2)
)
messages = st.tuples(st.sampled_from([TEXT, BINARY]), st.lists(payloads, min_size=1, max_size=3), st.booleans())
cuts = st.lists(st.integers(0, 40) | st.integers(0, 300_000), max_size=10)


@given(st.lists(messages, max_size=4), st.binary(min_size=4, max_size=4), cuts)
def test_reader_reassembles_messages_however_they_are_fragmented_and_cut(sent: list, mask: bytes, at: list) -> None:
    data, expected = b"", []
    for opcode, parts, has_pings in sent:
        for number, part in enumerate(parts):
            if has_pings:
                data += client_frame(PING, part[:125], mask)
                expected.append((PING, part[:125]))
            data += client_frame(CONTINUATION if number else opcode, part, mask, number == len(parts) - 1)
        expected.append((opcode, b"".join(parts)))
    reader = Reader(3 * 65_536)
    assert (read_all(reader, data, at), reader.size) == (expected, 0)


heads = st.tuples(st.sampled_from([0, 1, 2, 0x80, 0x81, 0x82, 0x88, 0x89]), st.integers(0x80, 0xFF)).map(bytes)


@given(st.lists(heads | st.binary(max_size=130), max_size=12).map(b"".join), cuts)
def test_reader_rejects_or_bounds_arbitrary_bytes(data: bytes, at: list) -> None:
    reader = Reader(100)
    with suppress(StreamError):
        assert all(len(payload) <= (100 if opcode <= BINARY else 125) for opcode, payload in read_all(reader, data, at))
        assert reader.size <= 100 + 14 + 125


FIELDS = "body body_json messages receipts notes credit filter consumer lease_ms delay_ms attributes group routing_key"
FIELDS += " receipt result message_id"
scalars = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.integers(0, 5000) | st.text(max_size=5)
values = st.recursive(
    scalars | st.floats() | st.binary(max_size=3) | st.just(["1000000000000000f1"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(FIELDS.split()), inner, max_size=3),
    max_leaves=6,
)
request_bodies = st.dictionaries(st.sampled_from(FIELDS.split()), values, max_size=2) | values
kinds = st.sampled_from(["send", "publish", "ack", "nack", "extend", "complete", "input", "subscribe"])
frames = st.one_of(
    st.tuples(kinds, st.just(0), st.just("jobs") | st.text(max_size=3), request_bodies),
    st.tuples(st.just("credit"), st.just(0), st.integers(0, 5), st.integers(-(2**63), 2**63 - 1)),
    st.tuples(st.just("unsubscribe"), st.just(0), st.integers(0, 5)),
)


@settings(max_examples=50)
@given(
    st.sampled_from([JSON, MSGPACK]), st.lists(frames | values, max_size=3), st.integers(0, 60), st.binary(max_size=3)
)
def test_decoder_returns_frames_or_a_close_code(subprotocol: str, sent: list, at: int, noise: bytes) -> None:
    encoding = SUBPROTOCOLS[subprotocol]
    data = encoding.encode(sent)
    try:
        decoded = encoding.read(encoding.opcode, data[:at] + noise + data[at + len(noise) :])
    except StreamError as error:
        code, reason = error.code, msgspec.json.decode(msgspec.json.encode(error.problem.document))
        assert (code, reason["status"]) == (1007, 400)
    else:
        assert all(0 <= frame.id < 2**53 for frame in decoded)


@settings(max_examples=12)
@given(st.sampled_from([JSON, MSGPACK]), st.lists(frames, min_size=10, max_size=30))
def test_every_well_formed_frame_gets_one_response_and_no_internal_error(subprotocol: str, sent: list) -> None:
    async def run() -> None:
        async with gateway() as node:
            await ask(node, "PUT", "/v1/queues/jobs", {})
            async with connect(node, subprotocol) as peer:
                await peer.write(*([kind, number, *rest] for number, (kind, _, *rest) in enumerate(sent, 1)))
                for number in range(1, len(sent) + 1):
                    kind, payload = await peer.take(number, "ok", "error")
                    assert kind == "ok" or payload["status"] < 500, payload
                assert not [frame for frame in peer.frames if frame[0] in ("ok", "error")]
            await eventually(lambda: not streams_of(node)._tasks and not node.budget.held, timeout_s=TIMEOUT_S)
            assert (node._server.meter.streams, node._server.meter.subscriptions) == (0, 0)

    asyncio.run(run())
