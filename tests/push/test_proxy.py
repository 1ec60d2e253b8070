"""Push requests through a proxy."""

import asyncio
import socket
import ssl
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from standardwebhooks import Webhook
from yarl import URL

from tests.api.keys import basic
from tests.api.test_https import Place
from tests.processes.nodes import LONG_TIMEOUTS, Cluster
from tests.push.receiver import receiver
from tests.push.test_sender import post, url_of
from tests.tcp_proxy import Link
from trimaran.api.input.proxy import Proxy, read_proxy
from trimaran.api.push import address_checks
from trimaran.api.push.allow_list import Refusal
from trimaran.api.push.responses import Kind
from trimaran.node.certificates import CA_CERT
from trimaran.node.config import ConfigError
from trimaran.node.config_loading import load


@asynccontextmanager
async def tunnels(port):
    """Yield a proxy that connects every CONNECT request to `port`, and the heads of those requests."""
    heads, link = [], Link(port)

    async def serve(reader, writer):
        heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await link.serve(reader, writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield url_of(server), heads
        link.disconnect()


@pytest.fixture
def credentials(tmp_path):
    (tmp_path / "proxy").write_bytes("\ufeffada:pä:ss\r\n".encode())
    return tmp_path / "proxy"


@pytest.fixture
def names(monkeypatch):
    """The addresses of host names, in place of DNS."""
    table = {"both.test": ["1.1.1.1", "10.0.0.1"], "public.test": ["1.1.1.1"], "1.1.1.1": ["1.1.1.1"]}
    monkeypatch.setattr(address_checks, "_resolve", lambda host: asyncio.sleep(0, table.get(host, [])))


async def test_plain_request_goes_to_the_proxy_with_its_credentials(hook, credentials):
    result = await post("http://10.0.0.1:8000/a%2Fb", "10.0.0.0/8", proxy=read_proxy(hook.url, credentials), times=2)
    assert result.kind is Kind.DELIVERED
    assert {(each.headers["Host"], each.headers["Proxy-Authorization"]) for each in hook.posts} == {
        ("10.0.0.1:8000", basic("ada", "pä:ss"))
    }


async def test_error_page_of_a_proxy_that_has_credentials_is_not_shown(hook, credentials):
    hook.respond = lambda _, request: web.Response(status=403, text=str(request.headers))
    results = [
        await post(hook.url, proxy=read_proxy(hook.url, each), excerpt_bytes=999) for each in (None, credentials)
    ]
    assert [bool(each.excerpt) for each in results] == [True, False]


async def test_https_is_verified_through_a_tunnel_and_the_endpoint_sees_no_proxy_credentials(
    tmp_path, credentials, monkeypatch
):
    place, tls = Place(tmp_path / "ca"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(place.cert, place.key)
    async with receiver(tls=tls) as hook, tunnels(URL(hook.url).port) as (url, heads):
        proxy = read_proxy(url, credentials)
        assert (await post(hook.url, proxy=proxy)).reason.startswith("the certificate was rejected")
        monkeypatch.setenv("SSL_CERT_FILE", str(place.directory / CA_CERT))
        assert (await post(hook.url, proxy=proxy)).kind is Kind.DELIVERED
    assert all(each.startswith("CONNECT 127.0.0.1:") and basic("ada", "pä:ss") in each for each in heads)
    assert (len(heads), "Proxy-Authorization" in hook.posts[0].headers) == (2, False)


@pytest.mark.extended
@pytest.mark.processes
async def test_node_with_push_proxy_delivers_to_an_https_endpoint_through_it(tmp_path, credentials, monkeypatch):
    place, tls = Place(tmp_path / "ca"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(place.cert, place.key)
    monkeypatch.setenv("SSL_CERT_FILE", str(place.directory / CA_CERT))
    async with receiver(tls=tls) as hook, tunnels(URL(hook.url).port) as (url, heads):
        flags = ("--push-allow", "loopback", "--push-proxy", url, "--push-proxy-credentials", str(credentials))
        async with Cluster(tmp_path, 1, (*flags, *LONG_TIMEOUTS)) as cluster:
            await cluster.ok("n1", "PUT", "/v1/queues/mail", {})
            target = await cluster.ok("n1", "PUT", "/v1/queues/mail/push", {"url": hook.url})
            await cluster.ok("n1", "POST", "/v1/queues/mail/messages", {"messages": [{"body": "[1]"}]})
            delivered = await hook.wait_for(1)
    assert Webhook(target["secret"]).verify(delivered.body, dict(delivered.headers)) == [1]
    assert heads[0].startswith(f"CONNECT 127.0.0.1:{URL(hook.url).port} ")
    assert basic("ada", "pä:ss") in heads[0]


@pytest.mark.parametrize(
    ("url", "allow", "refusal"),
    [
        ("https://both.test", "public", Refusal.NOT_LISTED),
        ("http://public.test", "public", Refusal.NEEDS_HTTPS),
        ("https://1.1.1.1", "loopback", Refusal.NOT_LISTED),
        ("http://unknown.test", "public,loopback", Refusal.UNRESOLVED),
        ("https://unknown.test", "loopback", Refusal.UNRESOLVED),
        ("https://public.test", "public", None),
        ("https://unknown.test", "public", None),
    ],
)
async def test_addresses_are_checked_before_the_proxy_is_asked(names, url, allow, refusal):
    heads = []

    async def refuse(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 403 secret\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        result = await post(url, allow, proxy=Proxy(URL(url_of(server)), {}))
    by_proxy = (Kind.UNREACHABLE, "the proxy has not passed the request on: HTTP 403 Forbidden", 1)
    assert (result.kind, result.reason, len(heads)) == ((Kind.BLOCKED, refusal.value, 0) if refusal else by_proxy)


async def test_failures_of_the_proxy_are_named_and_count_as_no_connection(hook):
    hook.respond = lambda *_: 407
    assert (await post(hook.url, proxy=read_proxy(hook.url, None))).kind is Kind.UNREACHABLE
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        result = await post(hook.url, proxy=read_proxy(f"http://127.0.0.1:{unused.getsockname()[1]}", None))
    assert (result.kind, result.reason) == (Kind.UNREACHABLE, "the proxy: cannot connect: Connection refused")


@pytest.mark.parametrize(
    ("url", "content", "error"),
    [
        ("http://ada:hush@proxy:3128", None, "must not contain a password"),
        ("proxy:3128", None, "expected http"),
        ("http://proxy/path", None, "expected http"),
        ("", b"a:hush", "needs --push-proxy"),
        *(("http://proxy", each, "one line") for each in (b"", b"hush", b"a:hush\nb")),
        ("http://proxy", "ä:hush".encode("cp1252"), "save it as UTF-8"),
    ],
)
def test_invalid_proxy_setting_is_refused_without_quoting_a_secret(credentials, url, content, error):
    credentials.write_bytes(content or b"")
    with pytest.raises(ConfigError, match=error) as raised:
        load({"push_proxy": url} | ({} if content is None else {"push_proxy_credentials": str(credentials)}))
    assert "hush" not in str(raised.value)
