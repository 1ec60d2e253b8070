"""The hot path serves bodies that need a memory reservation, and holds that reservation as long as aiohttp would."""

import pytest

from tests.api.fake_client import Gateway, gateway
from tests.api.keys import basic
from tests.api.validated_requests import ask
from tests.api.wires import (
    OTHER,
    PATH,
    Wire,
    arrive,
    document,
    head_and_body,
    idle,
    parsed,
    request,
    sending,
    served,
    signed,
    sqs,
    statuses,
    still_clock,
)
from trimaran.api.http import connection
from trimaran.api.http.decoder import INLINE_BYTES

pytestmark = pytest.mark.slow

__all__ = ["still_clock"]

KIB = 1024
TEXT = "x" * 40 * KIB
LARGE = sending({"body": TEXT})
HEAD, BODY = head_and_body(LARGE)


@pytest.mark.parametrize("kib", [9, 64, 127])
@pytest.mark.parametrize("read_bytes", [16 * KIB, 256 * KIB])
async def test_large_send_and_receive_take_the_hot_path(node: Gateway, kib: int, read_bytes: int) -> None:
    text = "x" * kib * KIB
    wire = Wire(node, "127.0.0.1")
    for asked in (sending({"body": text}), sqs("SendMessage", MessageBody=text), request(f"{PATH[:-8]}receive", b"{}")):
        before = parsed(node)
        for _ in range(3):
            await wire.say([asked[at : at + read_bytes] for at in range(0, len(asked), read_bytes)])
            assert (statuses([wire])[0] // 100, node.budget.held) == (2, 0)
        assert parsed(node) - before == 1
    assert document(wire)["messages"][0]["body"] == text
    wire.close()


async def test_body_that_may_need_the_decoder_process_is_left_to_aiohttp(node: Gateway) -> None:
    await served(node, LARGE)
    assert await served(node, sending({"body": "x" * INLINE_BYTES})) == (201, "usual")


async def test_hot_path_keeps_the_request_size_limit() -> None:
    async with gateway(request_bytes_max=len(BODY)) as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await served(node, LARGE)
        assert await served(node, LARGE) == (201, "hot")
        assert await served(node, sending({"body": TEXT + "x"})) == (413, "usual")


async def test_complete_body_is_reserved_until_its_response(node: Gateway) -> None:
    await served(node, LARGE)
    held = []
    [wire] = await arrive(node, [LARGE], lambda _: held.append(node.budget.held))
    assert (held, statuses([wire]), node.budget.held) == ([len(BODY)], [201], 0)
    wire.close()


@pytest.mark.parametrize("has_timed_out", [False, True])
async def test_arriving_body_is_charged_to_its_caller_until_it_disconnects(
    locked: Gateway, has_timed_out: bool
) -> None:
    with_password = sending({"body": TEXT}, f"Authorization: {basic(OTHER, 'secret')}")
    for asked, account in ((with_password, OTHER), (signed(LARGE), f"127.0.0.1 {OTHER}")):
        await served(locked, asked)
        wire = Wire(locked, "127.0.0.1")
        await wire.say([asked[:1000], asked[1000:2000]])
        if has_timed_out:
            wire.end_body_wait()
            await idle()
        assert locked.budget.small.accounts == {account: len(BODY)}
        wire.close()
        await idle()
        assert locked.budget.held == 0


@pytest.mark.parametrize(("pool", "pieces"), [("small", [HEAD]), ("unread", [LARGE])], ids=["arriving", "complete"])
async def test_body_is_refused_while_the_budget_is_exhausted(node: Gateway, pool: str, pieces: list[bytes]) -> None:
    await served(node, LARGE)
    full = getattr(node.budget, pool)
    full.swap("others", 0, full.limit)
    wire = Wire(node, "127.0.0.1")
    await wire.say(pieces)
    assert statuses([wire]) == [503]
    wire.close()
    await idle()
    full.swap("others", full.limit, 0)
    assert (await served(node, LARGE), node.budget.held) == ((201, "hot"), 0)


@pytest.mark.parametrize("is_read", [True, False])
async def test_unread_response_stays_reserved_and_delays_the_next_request(node: Gateway, is_read: bool) -> None:
    receive = request(f"{PATH[:-8]}receive", b"{}")
    for asked in (LARGE, LARGE, LARGE, receive):
        await served(node, asked)
    wire = Wire(node, "127.0.0.1")
    await idle()
    async with node.client._sent:  # the fake cluster responds only after this block
        wire.protocol.data_received(receive)
        wire.protocol.pause_writing()
    await wire.say([b"", receive])
    assert (wire._written.count(b"200 OK"), node.budget.held > len(TEXT)) == (1, True)
    if is_read:
        wire.protocol.resume_writing()
    else:
        wire.close()
    await idle()
    assert (wire._written.count(b"200 OK"), node.budget.held) == (1 + is_read, 0)
    wire.close()


async def test_hot_path_closes_a_tls_connection_beyond_the_limit_of_large_buffers(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    await served(node, LARGE)
    monkeypatch.setattr(connection, "LARGE_TLS_BUFFERS_MAX", 1)
    wires = [Wire(node, "127.0.0.1") for _ in range(2)]
    for wire in wires:
        wire.protocol._encrypted = True
        await wire.say([LARGE])
    assert (statuses(wires), [wire.is_closing() for wire in wires]) == ([201, 201], [False, True])
    wires[0].close()
