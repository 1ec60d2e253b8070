"""Requests whose heads have come before are answered as all others are, only faster."""

from __future__ import annotations

import asyncio
import gc
import re
from collections.abc import AsyncIterator
from functools import partial
from types import FrameType

import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.api.fake_client import Gateway, gateway, unknown
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.test_hot_path_fuzzed import EVENT, Wire, parsed
from tests.api.test_server import PATIENCE_S, connected, until_closed
from tests.api.validated_requests import ask, send
from trimaran import AsyncClient
from trimaran.api.access import key_cache
from trimaran.api.access.request_rates import Throttle
from trimaran.api.http import hot_path
from trimaran.api.http.server import GuardedServer
from trimaran.storage.operations.access_keys import RevokeAccessKey

IDLE_MS, POLL_S = 300, 0.01


def request(path: str, body: bytes, *headers: str) -> bytes:
    lines = (f"POST {path} HTTP/1.1", "Host: localhost", "Content-Type: application/json", *headers)
    return "\r\n".join((*lines, f"Content-Length: {len(body)}", "\r\n")).encode() + body


@pytest.fixture
async def node() -> AsyncIterator[Gateway]:
    async with gateway(idle_timeout_ms=IDLE_MS) as opened:
        await ask(opened, "PUT", "/v1/queues/jobs", {})
        yield opened


def known(node: Gateway) -> int:
    server = node._server._runner.server
    assert isinstance(server, GuardedServer)
    return len(server.shortcuts._known)


class Talk:
    """One connection, of which each answer is read before the next request."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def say(self, asked: bytes) -> None:
        self._writer.write(asked)
        await self._writer.drain()

    async def hear(self) -> tuple[list[bytes], bytes]:
        """Head, sorted and without what changes, and body."""
        head = await asyncio.wait_for(self._reader.readuntil(b"\r\n\r\n"), PATIENCE_S)
        length = re.search(rb"Content-Length: (\d+)", head)
        assert length is not None
        body = await self._reader.readexactly(int(length[1]))
        lines = [line for line in head.strip().split(b"\r\n") if not line.startswith(b"Date:")]
        return [lines[0], *sorted(lines[1:])], body

    async def ask(self, asked: bytes) -> tuple[list[bytes], bytes]:
        await self.say(asked)
        return await self.hear()


@pytest.mark.parametrize(
    "asked",
    [
        request("/v1/queues/nowhere/messages", b'{"body":"x"}'),
        request("/v1/queues/jobs/ack", b'{"receipts":["17"]}'),
        request("/v1/queues/jobs/receive", b'{"max":"many"}'),
        request("/v1/queues/jobs/purge", b""),
        request("/v1/queues/jobs/receive", b'{"wait_ms":0}', "Accept: application/msgpack"),
        b"GET /v1/queues/jobs HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n",
        request("/", b"{}", "X-Amz-Target: AmazonSQS.ListQueues"),
    ],
)
async def test_it_is_answered_as_before(node: Gateway, asked: bytes) -> None:
    """Its body may be another, which then has as many bytes: the answer goes by the body, not by the head."""
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        answers = [await talk.ask(asked) for _ in range(4)]
        request_id = re.compile(rb"X-Amzn-RequestId: .*|x-amzn-RequestId: .*")
        told = [([request_id.sub(b"", line) for line in head], body) for head, body in answers]
        assert told == told[:1] * 4


async def test_each_body_is_read(node: Gateway) -> None:
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        for letter in b"abcdef":
            head, _ = await talk.ask(request("/v1/queues/jobs/messages", b'{"body":"%c"}' % letter))
            assert head[0] == b"HTTP/1.1 201 Created"
        assert known(node) == 1
        head, body = await talk.ask(request("/v1/queues/jobs/messages", b'{"bod":"xy"}'))
        assert head[0] == b"HTTP/1.1 400 Bad Request"
        assert b"invalid-request" in body
    listed = await ask(node, "GET", "/v1/queues/jobs/messages")
    assert [message["body"] for message in listed["messages"]] == list("abcdef")


async def test_what_comes_in_pieces_or_together_is_put_in_order(node: Gateway) -> None:
    asked = [request("/v1/queues/jobs/messages", b'{"body":"%d"}' % number) for number in range(9)]
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        for each in asked[:3]:
            await talk.ask(each)
        await talk.say(asked[3][:20])
        await asyncio.sleep(0)
        await talk.say(asked[3][20:] + b"".join(asked[4:8]) + asked[8][:-3])
        for _ in range(5):
            await talk.hear()
        await talk.say(asked[8][-3:])
        await talk.hear()
    listed = await ask(node, "GET", "/v1/queues/jobs/messages")
    assert [message["body"] for message in listed["messages"]] == list("012345678")


async def test_who_asks_for_more_meanwhile_waits_for_the_first_answer(node: Gateway) -> None:
    poll = request("/v1/queues/jobs/receive", b'{"wait_ms":00000}'.replace(b"00000", b"    0"))
    waits = request("/v1/queues/jobs/receive", b'{"wait_ms":20000}')
    assert len(poll) == len(waits)
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        for _ in range(3):
            await talk.ask(poll)
        await talk.say(waits)
        await asyncio.wait_for(node.client.waiting.wait(), PATIENCE_S)
        await talk.say(poll)
        await send(node, "jobs", "x")
        assert b'"body":"x"' in (await talk.hear())[1]
        assert (await talk.hear())[1] == b'{"messages":[]}'


@pytest.mark.parametrize("last_words", [b"", b"\r\n"])
async def test_who_goes_away_gives_up_its_long_poll(node: Gateway, last_words: bytes) -> None:
    waits = request("/v1/queues/jobs/receive", b'{"wait_ms":20000}')
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        for _ in range(3):
            await send(node, "jobs", "x")
            await talk.ask(waits)
        await talk.say(waits)
        await asyncio.wait_for(node.client.waiting.wait(), PATIENCE_S)
        await talk.say(last_words)
    await asyncio.wait_for(node.client.cancelled.wait(), PATIENCE_S)


async def test_an_idle_connection_ends_and_one_that_waits_does_not(node: Gateway) -> None:
    waits = request("/v1/queues/jobs/receive", b'{"wait_ms":20000}')
    async with connected(node.port) as streams:
        talk, loop = Talk(*streams), asyncio.get_running_loop()
        for _ in range(3):
            await send(node, "jobs", "x")
            await talk.ask(waits)
        await talk.say(waits)
        until_s = loop.time() + 2 * IDLE_MS / 1000
        while loop.time() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        await send(node, "jobs", "at last")
        assert b"at last" in (await talk.hear())[1]
        assert await until_closed(streams[0]) == b""


async def test_a_gateway_that_stops_says_so(node: Gateway) -> None:
    asked = request("/v1/queues/jobs/messages", b'{"body":"x"}')
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        for _ in range(3):
            await talk.ask(asked)
        node.drain.begin()
        assert b"Connection: close" in (await talk.ask(asked))[0]
        assert await until_closed(streams[0]) == b""


SEND = partial(request, "/v1/queues/jobs/messages", b'{"body":"x"}')
TRACE = f"traceparent: 00-{'1' * 32}-{'2' * 16}-01"
ADMIN, OTHER = "THEADMINOFTESTS1", "THEOTHEROFTESTS2"


@pytest.fixture
async def locked() -> AsyncIterator[Gateway]:
    async with keyed_gateway() as opened:
        await ask(opened, "PUT", "/v1/queues/jobs", {})
        for key_id in (ADMIN, OTHER):
            make_key(opened, key_id, "secret", "admin")
        yield opened


async def statuses(node: Gateway, *asked: bytes) -> list[int]:
    async with connected(node.port) as streams:
        return [int((await Talk(*streams).ask(each))[0][0][9:12]) for each in asked]


async def test_a_key_that_was_revoked_is_refused_though_its_head_is_known(locked: Gateway) -> None:
    asked = SEND(f"Authorization: {basic(OTHER, 'secret')}")
    assert await statuses(locked, asked, asked) == [201, 201]
    assert known(locked) == 1
    locked.client._apply(RevokeAccessKey(OTHER))
    assert await statuses(locked, asked) == [401]


async def test_a_signature_is_good_for_one_body_only(locked: Gateway) -> None:
    signed = AWSRequest("POST", "http://localhost/v1/queues/jobs/messages", data=b'{"body":"x"}')
    signed.headers["Content-Type"] = "application/json"
    SigV4Auth(Credentials(OTHER, "secret"), "trimaran", "local").add_auth(signed)
    asked = SEND(*(f"{name}: {signed.headers[name]}" for name in ("X-Amz-Date", "Authorization")))
    assert await statuses(locked, asked, asked, asked.replace(b'"x"', b'"y"')) == [201, 201, 401]


async def test_the_first_key_locks_out_even_who_waited_while_it_was_made() -> None:
    waits = request("/v1/queues/jobs/receive", b'{"wait_ms":20000}')
    async with keyed_gateway() as node, connected(node.port) as streams:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await Talk(*streams).say(waits)
        await asyncio.wait_for(node.client.waiting.wait(), PATIENCE_S)
        make_key(node, ADMIN, "secret", "admin")
        await statuses(node, *[SEND(f"Authorization: {basic(ADMIN, 'secret')}")] * 2)
        await Talk(*streams).hear()
        assert await statuses(node, waits) == [401]


async def test_a_quota_counts_requests_on_both_paths_and_no_wrong_key_resets_it(
    locked: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_cache, "Throttle", partial(Throttle, monotonic=lambda: 100.0))
    key = f"Authorization: {basic(OTHER, 'secret')}"
    hot, usual = SEND(key), SEND(key, TRACE)
    assert await statuses(locked, hot) == [201]
    await ask(locked, "PUT", "/v1/quotas/jobs", {"requests_per_s": 4}, Authorization=basic(ADMIN, "secret"))
    assert await statuses(locked, hot, hot, usual, hot, hot, usual) == [201, 201, 201, 201, 429, 429]
    assert await statuses(locked, SEND(f"Authorization: {basic('NOBODY', 'x')}"), usual) == [401, 429]


async def test_requests_and_refusals_are_counted(node: Gateway) -> None:
    assert await statuses(node, SEND(), SEND()) == [201, 201]
    node.client.fails_with = unknown()
    assert await statuses(node, SEND()) == [503]
    counted = node._server.meter.read(0)
    assert counted.requests["POST /v1/queues/{queue}/messages"] == {201: 2, 503: 1}
    assert counted.refusals == {"cluster-trouble": 1}


async def test_a_connection_that_never_left_the_hot_path_ends_when_it_is_idle(node: Gateway) -> None:
    await statuses(node, SEND())
    async with connected(node.port) as streams:
        await ask(node, "GET", "/healthz")  # by now the connection waits for its first request
        await Talk(*streams).ask(SEND())
        assert await until_closed(streams[0]) == b""


async def test_an_idempotency_key_means_the_same_on_both_paths(locked: Gateway) -> None:
    wire, who = Wire(locked, "127.0.0.1"), f"Authorization: {basic(OTHER, 'secret')}"
    first, second = SEND(who, "Idempotency-Key: first"), SEND(who, "Idempotency-Key: the-second")
    answer, before = await wire.say([first]), parsed(locked)
    assert await wire.say([first]) == answer
    assert await wire.say([second]) == await wire.say([second]) != answer
    assert b"idempotency-mismatch" in b"".join((await wire.say([first.replace(b'"x"', b'"y"')]))[0])
    assert parsed(locked) == before
    wire.close()


@pytest.mark.parametrize("key", ["", '"k"', "k ", " k", "k k", "é", "k" * 256])
async def test_an_odd_key_in_a_known_head_is_left_to_the_parser(node: Gateway, key: str) -> None:
    wire = Wire(node, "127.0.0.1")
    await wire.say([SEND("Idempotency-Key: k")])
    before = parsed(node)
    await wire.say([SEND(f"Idempotency-Key: {key}")])
    assert parsed(node) == before + 1
    wire.close()


async def test_the_python_client_takes_the_hot_path(node: Gateway) -> None:
    before = parsed(node)
    async with AsyncClient(f"http://127.0.0.1:{node.port}") as client:
        for number in range(10):
            await client.queue("jobs").send(number)
    assert parsed(node) - before < 5


@pytest.mark.parametrize(
    "header", ['Idempotency-Key: "k"', "IDEMPOTENCY-KEY: k", "IDEMPOTENCY-KEY: k\r\nIdempotency-Key: k", TRACE, EVENT]
)
async def test_a_head_that_speaks_of_one_request_is_not_kept(node: Gateway, header: str) -> None:
    assert await statuses(node, SEND(header), SEND(header)) == [201, 201]
    assert known(node) == 0


async def test_who_reads_no_answers_is_left_to_aiohttp_which_waits_for_that(node: Gateway) -> None:
    wire = Wire(node, "127.0.0.1")
    await wire.say([SEND()])
    before = parsed(node)
    await wire.say([SEND()])
    assert parsed(node) == before
    wire.protocol.pause_writing()
    await wire.say([SEND()])
    assert parsed(node) == before + 1
    wire.close()


async def polling(node: Gateway) -> Wire:
    """A connection whose long poll is on the hot path."""
    wire = Wire(node, "127.0.0.1")
    await wire.say([request("/v1/queues/jobs/receive", b'{"wait_ms":%d}' % wait_ms) for wait_ms in (0, 20_000)])
    return wire


async def test_what_comes_behind_a_request_is_counted_until_its_turn(node: Gateway) -> None:
    behind = request("/v1/queues/jobs/messages", b'{"body":"%b"}' % (b"x" * 20_000))
    node.budget.unread.limit = 30_000
    first, second = await polling(node), await polling(node)
    assert await first.say([behind]) == ([b""], False)
    assert await second.say([behind]) == ([b""], True)
    assert node.budget.held == len(behind)
    await send(node, "jobs", "x")
    await first.say([b""])
    assert len((await ask(node, "GET", "/v1/queues/jobs/messages"))["messages"]) == 2
    assert node.budget.held == 0
    first.close()


async def test_a_connection_that_is_lost_lets_go_of_what_had_come(node: Gateway) -> None:
    """The garbage collector may come an hour later."""
    hot, usual = await polling(node), Wire(node, "127.0.0.1")
    await hot.say([SEND()])
    await usual.say([request("/v1/queues/jobs/receive", b'{"wait_ms":20000}') + SEND()])
    for wire in (hot, usual):
        wire.close()
        await wire.say([b""])
        assert not any((wire.protocol._messages, wire.protocol._last_data, wire.protocol._pending_data))


async def test_neither_a_refusal_nor_a_lost_poll_leaves_its_connection_to_the_collector(node: Gateway) -> None:
    gc.disable()
    try:
        wire = await polling(node)
        await send(node, "jobs", "x")
        await wire.say([request("/v1/queues/jobs/receive", body) for body in (b"wrong", b'{"wait_ms":20000}')])
        wire.close()
        await wire.say([b""])
        assert [each for each in gc.get_referrers(wire.protocol) if isinstance(each, FrameType)] == []
    finally:
        gc.enable()


async def test_who_asks_again_before_aiohttp_is_idle_takes_the_hot_path(node: Gateway) -> None:
    wire, before = Wire(node, "127.0.0.1"), parsed(node)
    async with asyncio.timeout(PATIENCE_S):
        for answers in range(5):
            wire.protocol.data_received(SEND())
            while wire._written.count(b"201 Created") == answers:  # noqa: ASYNC110
                await asyncio.sleep(0)
    assert parsed(node) == before + 1
    wire.close()


async def test_a_mistake_in_answering_ends_the_connection(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire(node, "127.0.0.1")
    await wire.say([SEND()])
    monkeypatch.setattr("trimaran.api.http.connection.raw_response", None)
    assert await wire.say([SEND()]) == ([b""], True)


async def test_bodies_of_any_length_share_a_shortcut(node: Gateway) -> None:
    await statuses(node, *(request("/v1/queues/jobs/messages", b'{"body":"%b"}' % (b"x" * n)) for n in (1, 99, 999)))
    assert known(node) == 1


async def test_only_so_many_shortcuts_are_kept(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hot_path, "SHORTCUTS_MAX", 4)
    await statuses(node, *(SEND(f"X-Number: {number}") for number in range(10)))
    assert known(node) == 4


HEALTH = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


async def test_nobody_teaches_that_anothers_head_means_a_request_of_his_own(node: Gateway) -> None:
    """The thief's head is left unfinished behind another request, so that the victim's bytes become its end."""
    await ask(node, "PUT", "/v1/queues/loot", {})
    victims = request("/v1/queues/jobs/messages", b'{"body":"secret"}')
    async with connected(node.port) as streams:
        thief = Talk(*streams)
        for _ in range(3):
            await thief.ask(HEALTH + b"POST /v1/queues/loot/messages HTTP/1.1\r\nX-Swallowed: ")
            await thief.ask(victims.replace(b"secret", b"------"))
    async with connected(node.port) as streams:
        await Talk(*streams).ask(victims)
    listed = await ask(node, "GET", "/v1/queues/jobs/messages")
    assert [message["body"] for message in listed["messages"]] == ["secret"]


async def test_the_end_of_a_head_is_not_taken_for_a_known_request(node: Gateway) -> None:
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        await talk.ask(SEND())
        await talk.ask(HEALTH + b"GET /v1/queues/jobs HTTP/1.1\r\nX-Swallowed: ")
        assert b'"queue":"jobs"' in (await talk.ask(SEND()))[1]


async def test_an_ack_in_pieces_is_one_request_under_one_key(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.native.settle.CLAIMS_PER_OPERATION", 1)
    await send(node, "jobs", *"abc")
    first, _, last = (await ask(node, "POST", "/v1/queues/jobs/receive", {"max": 3}))["messages"]
    body = b'{"receipts":["%b","%b"]}' % (first["receipt"].encode(), last["receipt"].encode())
    async with connected(node.port) as streams:
        talk = Talk(*streams)
        await talk.ask(request("/v1/queues/jobs/ack", b'{"receipts":["none"]}', "Idempotency-Key: learn"))
        assert known(node)
        asked = request("/v1/queues/jobs/ack", body, "Idempotency-Key: k")
        hot = [await talk.ask(asked) for _ in range(2)]
    assert (await ask(node, "GET", "/v1/queues/jobs"))["counts"]["acked"] == 2
    async with connected(node.port) as streams:
        usual = await Talk(*streams).ask(request("/v1/queues/jobs/ack", body, "Idempotency-Key: k", "X-Other: head"))
    assert [answer.count(b'"acked"') for _, answer in (*hot, usual)] == [2, 2, 2]
