"""Single requests to endpoints that misbehave."""

import asyncio
import socket
import ssl
import struct
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import uvloop
from aiohttp import web

from tests.api.fake_client import FakeClient
from tests.api.test_https import Place
from tests.push.job_handlers import work_step
from tests.push.receiver import hang, receiver
from tests.waiting import eventually
from trimaran.api.push import sender as sender_module
from trimaran.api.push.allow_list import AllowList, Refusal
from trimaran.api.push.endpoints import Endpoint
from trimaran.api.push.own_ports import OwnPorts
from trimaran.api.push.responses import Kind
from trimaran.api.push.sender import Destination, Sender
from trimaran.cluster.network.wire import MemberReport

INVALID = "the response is not valid HTTP, or its headers exceed 32 KiB"
BROKEN = "HTTP 200 OK, but the response broke off"
UNFINISHED = "HTTP 200 OK, but the response did not end within 2 s"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"


def url_of(server):
    return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def post(url, allow="loopback", timeout_s=30, member="", times=1, body=b"x", **options):
    router = FakeClient()
    router.links.members, router.self_checks = [MemberReport("n2", member, True)], dict
    sender = Sender(AllowList.parse(allow), OwnPorts(router), **options)
    await sender.own_ports.refresh()
    try:
        return [await sender.post(Destination(Endpoint(url, "")), {}, body, timeout_s) for _ in range(times)][-1]
    finally:
        await sender.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "0x7f000001"])
async def test_no_spelling_of_a_refused_address_is_called(hook, host):
    result = await post(hook.url.replace("127.0.0.1", host), allow="public,10.0.0.0/8")
    assert (result.kind, result.reason, hook.posts) == (Kind.BLOCKED, Refusal.NOT_LISTED.value, [])


async def test_port_of_a_member_is_refused(hook):
    result = await post(hook.url, member=hook.url.replace("http://127.0.0.1", "localhost"))
    assert (result.reason, hook.posts) == (Refusal.OWN_PORT.value, [])


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
async def test_redirects_cookies_and_proxies_are_ignored(hook, status, monkeypatch):
    async with receiver() as other:
        monkeypatch.setenv("http_proxy", other.url)
        monkeypatch.setenv("no_proxy", "")
        hook.respond = lambda *_: web.Response(status=status, headers={"Location": other.url, "Set-Cookie": "a=b"})
        result = await post(hook.url.replace("127.0.0.1", "localhost"), times=2)
    assert (result.kind, result.status, other.posts) == (Kind.FAILED, status, [])
    assert "Cookie" not in hook.posts[1].headers


async def test_url_is_sent_unchanged_with_its_credentials_as_a_header(hook):
    await post(hook.url.replace("//", "//us%40er:p%C3%A4%3A@") + "/a%2Fb/%7e?sig=a%2Bb%3D&p=%2F#part")
    (request,) = hook.posts
    assert (request.target, request.headers["Authorization"]) == (
        "/a%2Fb/%7e?sig=a%2Bb%3D&p=%2F",
        "Basic dXNAZXI6cMOkOg==",
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("head", "repeated", "reason"),
    [
        (b"HTTP/1.1 200 secret\r\n\r\n", b"x" * 65536, UNFINISHED),
        (b"HTTP/1.1 500 secret\r\n" + CHUNKED, b"1\r\nx\r\n" * 99, "HTTP 500 Internal Server Error"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n", None, UNFINISHED),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nx", b"", BROKEN),
        (b"HTTP/1.1 200 OK\r\n" + CHUNKED + b"1\r\nx\r\n", b"", BROKEN),
        (b"HTTP/1.1 200 OK\r\n" + CHUNKED + b"1\r\nx\r\nsecret\r\n", None, BROKEN),
        (b"HTTP/1.1 200 OK\r\n" + CHUNKED + b"1;", b"x" * 9999, BROKEN),
        (b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 1\r\n\r\nx", b"", "HTTP 200 OK"),
        (b"HTTP/1.1 200 OK\r\n", b"X: secret\r\n", INVALID),
        (b"", b"HTTP/1.1 102 Processing\r\n\r\n" * 100, INVALID),
        (b"", b"HTTP/1.1 204 OK\r\n\r\n" * 9999, "HTTP 204 No Content"),
        (b"SSH-2.0-secret\r\n", b"", INVALID),
        (b"", b"", "the connection was closed before the response"),
    ],
    ids=[
        "endless",
        "chunks",
        "stalled",
        "truncated",
        "no last chunk",
        "bad chunk",
        "extension",
        "not gzip",
        "headers",
        "interim",
        "surplus",
        "not HTTP",
        "closed",
    ],
)
async def test_endless_or_broken_response_ends_without_being_quoted(head, repeated, reason):
    closed = asyncio.Event()

    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\nx")
        with suppress(ConnectionError):
            writer.write(head)
            while repeated:
                writer.write(repeated)
                await asyncio.gather(writer.drain(), asyncio.sleep(0))
            if repeated is None:
                await reader.read()
        writer.close()
        closed.set()

    async with asyncio.timeout(20), await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        is_streaming = reason in (UNFINISHED, "HTTP 500 Internal Server Error")
        result = await post(url_of(server), timeout_s=2 if is_streaming else 600)
        assert (result.reason, result.kind is Kind.DELIVERED) == (reason, reason.endswith(("OK", "No Content")))
        await closed.wait()


@pytest.mark.parametrize(("is_reset", "reason"), [(False, "HTTP 200 OK"), (True, BROKEN)])
async def test_response_without_a_length_is_complete_only_if_its_connection_closes_normally(is_reset, reason):
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\nx")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\nworking")
        if is_reset:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        assert (await post(url_of(server))).reason == reason


async def test_response_of_ordinary_size_does_not_wait_for_the_budget_of_large_ones(hook, monkeypatch):
    monkeypatch.setattr(sender_module, "LARGE_BODY_BYTES_PER_S", 100_000)
    hook.respond = lambda *_: web.Response(body=bytes(2**20))
    assert (await post(hook.url, timeout_s=5)).kind is Kind.DELIVERED


async def test_date_in_retry_after_is_measured_by_the_clock_of_the_endpoint(hook):
    headers = {"Date": "Thu, 01 Jan 2015 00:00:00 GMT", "Retry-After": "Thu, 01 Jan 2015 00:00:07 GMT"}
    hook.respond = lambda *_: web.Response(status=429, headers=headers)
    assert (await post(hook.url)).pause_ms == 7000


async def test_success_with_large_headers_is_a_delivery(hook):
    headers = {"Content-Security-Policy": "x" * 20_000} | {f"X-{number}": "" for number in range(300)}
    hook.respond = lambda *_: web.Response(headers=headers)
    assert (await post(hook.url, times=2)).kind is Kind.DELIVERED


async def test_network_failures_are_named(hook, tmp_path):
    place, tls = Place(tmp_path / "ca"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(place.cert, place.key)
    async with receiver(tls=tls) as untrusted:
        assert (await post(untrusted.url)).reason.startswith("the certificate was rejected: unable to get")
    assert (await post(hook.url.replace("http", "https"))).reason == "the TLS handshake failed"
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert (
            await post(f"http://127.0.0.1:{unused.getsockname()[1]}")
        ).reason == "cannot connect: Connection refused"
    hook.respond = hang
    assert (await post(hook.url, timeout_s=2)).reason == "no response within 2 s"


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, 3 * 2**20])
async def test_request_lasts_until_its_response_has_ended(hook, size):
    ended = []

    async def respond(request, _):
        await (response := web.StreamResponse()).prepare(request)
        for _ in range(3):
            await work_step()
            await response.write(b"x" * size)
        ended.append(request.transport.get_extra_info("peername"))
        return response

    hook.respond = respond
    assert (await post(hook.url, times=2)).kind is Kind.DELIVERED
    assert ended == ended[:1] * 2, "both handlers finish, on one connection"


@pytest.mark.parametrize(
    ("closes", "requests", "kind"), [({2}, 3, Kind.DELIVERED), ({2, 3}, 3, Kind.FAILED), ({1, 2}, 2, Kind.FAILED)]
)
async def test_request_is_repeated_once_if_a_reused_connection_closes(hook, closes, requests, kind, monkeypatch):
    def respond(request, _):
        if len(hook.posts) in closes:
            request.transport.abort()
        return 204

    monkeypatch.setattr(sender_module, "STALE_S", 30)
    hook.respond = respond
    assert ((await post(hook.url, times=2)).kind, len(hook.posts)) == (kind, requests)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports a socket's unsent bytes with TIOCOUTQ")
@pytest.mark.parametrize("size", [48_000, 2**20])
def test_request_cannot_arrive_after_its_timeout(size):
    """It would follow its own retry and later messages of its group, perhaps signed with a replaced secret."""

    async def read_after_timeout(listener):
        result = await post(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout_s=2, body=bytes(size))
        assert result.reason == "no response within 2 s"
        connection, _ = listener.accept()
        with connection:
            connection.settimeout(30)
            received = 0
            with suppress(ConnectionResetError):
                while data := await asyncio.to_thread(connection.recv, 65536):
                    received += len(data)
        return received

    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # the rest waits at the sender
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        assert uvloop.run(read_after_timeout(listener)) < size


@pytest.mark.parametrize(("response", "kind"), [(b"HTTP/1.1 204 OK\r\n\r\n", Kind.DELIVERED), (b"", Kind.FAILED)])
async def test_connection_is_not_reset_if_its_request_has_arrived(response, kind):
    """After a reset, a handler that responds late would fail at its first write."""
    ended = asyncio.Future()

    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\nx")
        writer.write(response)
        ended.set_result(await asyncio.gather(reader.read(), return_exceptions=True))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        assert ((await post(url_of(server), timeout_s=2)).kind, await ended) == (kind, [b""])


async def test_connections_have_tcp_keepalive(hook):
    async def respond(request, _):
        port = request.transport.get_extra_info("peername")[1]
        table = await asyncio.to_thread(Path("/proc/net/tcp").read_text)
        (row,) = [each for each in map(str.split, table.splitlines()) if each[1:4:2] == [f"0100007F:{port:04X}", "01"]]
        timer, _, ticks = row[5].partition(":")
        return 204 if timer == "02" and int(ticks, 16) <= 3000 else 500

    hook.respond = respond
    await eventually(lambda: is_delivered(hook.url), "the keepalive timer runs", 30)


async def is_delivered(url):
    return (await post(url)).kind is Kind.DELIVERED


@pytest.mark.parametrize(
    ("status", "size", "body", "excerpt"),
    [
        (422, 0, b"secret", ""),
        (200, 9, b"secret", ""),
        (422, 3, "aää".encode(), "aä"),
        (500, 2, b"\xff\0" * 99_999, "\ufffd\0"),
    ],
    ids=["off", "success", "cut", "binary"],
)
async def test_result_has_the_start_of_a_failed_response_if_allowed(hook, status, size, body, excerpt):
    hook.respond = lambda *_: web.Response(status=status, body=body)
    assert (await post(hook.url, excerpt_bytes=size)).excerpt == excerpt


async def test_one_non_ascii_character_leaves_the_rest_of_a_url_unchanged(hook):
    await post(f"{hook.url}/ä/%7e?sig=a%2Fb&name=ö")
    assert hook.posts[0].target == "/%C3%A4/%7e?sig=a%2Fb&name=%C3%B6"
