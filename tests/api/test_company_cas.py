"""Every outgoing connection accepts the company CAs that curl accepts, and trusts only what they have issued."""

import asyncio
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from opentelemetry.sdk.trace.export import SpanExportResult

import trimaran
from tests import programs
from tests.api.company_ca import Issued
from tests.push.test_sender import post
from trimaran.api.identity import issuer_client
from trimaran.api.input.issuers import IssuerSettings
from trimaran.api.monitoring import otlp
from trimaran.cli.loadgen.connection import Connection
from trimaran.cli.terminal import readiness
from trimaran.cli.terminal.ca import tls_context
from trimaran.cli.terminal.client import Client as CommandClient
from trimaran.client.transport.attempts import Request
from trimaran.client.transport.direct import DirectConnection
from trimaran.client.transport.settings import Settings
from trimaran.cluster.backup import s3
from trimaran.cluster.network.tls import Tls, TlsError, TlsFiles
from trimaran.common import pem


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    for variable in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "AWS_CA_BUNDLE", "SSL_CERT_DIR"):
        monkeypatch.delenv(variable, raising=False)
    tls_context.cache_clear()
    yield
    tls_context.cache_clear()
    otlp._tls_context.cache_clear()


@asynccontextmanager
async def serving(certificate: Issued) -> AsyncIterator[tuple[str, list[str]]]:
    """Yield the URL of an HTTPS server, and the paths of the requests that have reached it."""
    paths = []

    async def respond(request):
        paths.append(request.path)
        return web.json_response({}, headers={"ETag": "1"})

    server = RawTestServer(respond)
    await server.start_server(ssl=certificate.server_context())
    try:
        yield f"https://127.0.0.1:{server.port}", paths
    finally:
        await server.close()


async def async_client(url, ca, _):
    async with trimaran.AsyncClient(url, ca=ca, retry_timeout=0) as client:
        await client.request("GET", "/healthz")


async def blocking_send(url, ca, _):
    connection = DirectConnection(Settings(url, None, ca, "application/json"))
    try:
        await asyncio.to_thread(connection.send, url, Request("POST", "/v1/queues/q/messages", b"{}", {}, 10))
    finally:
        connection.close()


async def command(url, ca, monkeypatch):
    monkeypatch.setenv("TRIMARAN_CA", ca or "")
    await asyncio.to_thread(CommandClient(url, retry_timeout_s=1e-9).request, "GET", "/healthz")  # with aiohttp


async def single_send(url, ca, monkeypatch):
    monkeypatch.setenv("TRIMARAN_CA", ca or "")
    await asyncio.to_thread(CommandClient(url).request, "POST", "/v1/queues/q/messages", {}, returns=dict)


async def health_check(url, ca, monkeypatch):
    monkeypatch.setenv("TRIMARAN_CA", ca or "")
    await asyncio.to_thread(readiness.get, url)


async def load_generator(url, ca, monkeypatch):
    monkeypatch.setenv("TRIMARAN_CA", ca or "")
    connection = await Connection.open(url)
    await connection.request("GET", "/healthz")
    connection.close()


async def issuer(url, ca, _):
    await issuer_client.get(IssuerSettings(url, audience="trimaran", ca=ca and Path(ca)), url)


async def push(url, ca, monkeypatch):
    if ca:
        monkeypatch.setenv("SSL_CERT_FILE", ca)
    result = await post(url)
    if result.status != 200:
        raise ConnectionError(result.reason)


async def span_export(url, ca, monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CERTIFICATE", ca or "")
    if await asyncio.to_thread(otlp.create_exporter(url).export, []) is not SpanExportResult.SUCCESS:
        raise ConnectionError("the collector's certificate was refused")


async def backup(url, ca, monkeypatch):
    variables = {"ENDPOINT_URL": url, "ACCESS_KEY_ID": "dummy", "SECRET_ACCESS_KEY": "dummy", "CA_BUNDLE": ca or ""}
    for name, value in variables.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    monkeypatch.setattr(s3, "_RETRIES_MAX", 0)
    await asyncio.to_thread(s3.Bucket("s3://bucket").put, "object", b"")


CLIENTS = [async_client, blocking_send, command, single_send]
CALLERS = [*CLIENTS, health_check, load_generator, issuer, push, span_export, backup]


def company_ca(folder: Path, kind: str) -> Issued:
    root = Issued(folder, "root")
    return root if kind == "root without key usage" else root.intermediate("issuing")


KINDS = pytest.mark.parametrize("kind", ["intermediate", "root without key usage"])


@KINDS
@pytest.mark.needs("curl")
async def test_company_cas_of_these_tests_are_accepted_by_curl(kind, tmp_path):
    ca = company_ca(tmp_path, kind)
    async with serving(ca.leaf()) as (url, paths):
        await asyncio.to_thread(subprocess.run, [programs.need("curl"), "--cacert", ca.alone, url], check=True)
    assert paths == ["/"]


@KINDS
@pytest.mark.parametrize("is_named", [True, False], ids=["named", "of the system"])
@pytest.mark.parametrize("call", CALLERS)
async def test_company_ca_is_accepted(call, is_named, kind, tmp_path, monkeypatch):
    ca = company_ca(tmp_path, kind)
    if not is_named:
        monkeypatch.setenv("SSL_CERT_FILE", str(ca.alone))
    async with serving(ca.leaf()) as (url, paths):
        await call(url, str(ca.alone) if is_named else None, monkeypatch)
    assert paths


@pytest.mark.parametrize("call", CALLERS)
async def test_company_ca_that_is_named_is_the_only_one_trusted(call, tmp_path, monkeypatch):
    root = Issued(tmp_path, "root")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "0.7")  # too short for the pause before a retry
    if call is not backup:  # AWS_CA_BUNDLE adds to the system's CAs
        monkeypatch.setenv("SSL_CERT_FILE", str(root.alone))
    async with serving(root.intermediate("other").leaf()) as (url, paths):
        with pytest.raises(Exception, match="certificate"):
            await call(url, str(root.intermediate("issuing").alone), monkeypatch)
    assert not paths


@pytest.fixture
def stores(tmp_path, monkeypatch):
    """Like conda's, this Python brings its own CA, as does certifi. The distribution's bundle has another CA."""
    own, system = Issued(tmp_path, "own"), Issued(tmp_path, "system")
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.setattr(ssl.SSLContext, "set_default_verify_paths", lambda self: self.load_verify_locations(own.alone))
    monkeypatch.setattr("requests.adapters.DEFAULT_CA_BUNDLE_PATH", str(own.alone))
    monkeypatch.setattr(pem, "SYSTEM_BUNDLES", (str(tmp_path / "of another distribution"), str(system.alone)))
    monkeypatch.setattr(pem, "SYSTEM_FOLDER", str(tmp_path / "folder"))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "0.7")
    pem._system_context.cache_clear()
    yield own, system
    pem._system_context.cache_clear()


@pytest.mark.parametrize("call", [each for each in CALLERS if each is not backup])  # obstore finds the bundle itself
async def test_system_cas_are_the_distributions_and_not_pythons(call, stores, monkeypatch):
    own, system = stores
    async with serving(system.leaf()) as (url, paths):
        await call(url, None, monkeypatch)
    assert paths
    async with serving(own.leaf()) as (url, paths):
        with pytest.raises(Exception, match="certificate"):
            await call(url, None, monkeypatch)
    assert not paths


@pytest.mark.parametrize(
    ("change", "trusted"),
    [
        ("an empty bundle", []),
        ("no bundle", ["own"]),
        ("macOS", ["own"]),
        ("SSL_CERT_FILE", ["own"]),  # OpenSSL's default paths, which follow the variable
        ("SSL_CERT_DIR", ["system"]),
    ],
)
def test_system_cas_give_way_to_openssls_only_if_they_are_absent_or_replaced(change, trusted, stores, monkeypatch):
    bundle = stores[1].alone
    if change == "an empty bundle":
        bundle.write_text("")
    elif change == "no bundle":
        bundle.unlink()
    elif change == "macOS":
        monkeypatch.setattr(pem, "sys", SimpleNamespace(platform="darwin"))
    else:
        monkeypatch.setenv(change, "")
    assert [each["subject"][0][0][1] for each in pem.context_trusting(None).get_ca_certs()] == trusted


@pytest.mark.parametrize("call", [*CLIENTS, issuer])
@pytest.mark.parametrize("has_expired", [False, True])
async def test_company_ca_error_does_not_ask_for_a_file_that_was_given(call, has_expired, tmp_path, monkeypatch):
    ca = Issued(tmp_path, "root")
    certificate = ca.leaf(days_left=-1) if has_expired else Issued(tmp_path, "other").leaf()
    async with serving(certificate) as (url, _):
        with pytest.raises(Exception, match="renew" if has_expired else "lacks the CA") as raised:
            await call(url, str(ca.alone), monkeypatch)
    assert "--ca" not in str(raised.value)
    assert "set ca" not in str(raised.value)


def node_with(ca: Issued, certificate: Issued) -> Tls:
    return Tls(TlsFiles(str(ca.alone), str(certificate.chain), str(certificate.key)), "n1")


def shake_hands(server_context: ssl.SSLContext, client_context: ssl.SSLContext) -> None:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    client = client_context.wrap_bio(to_client, to_server)
    for side in (client, server) * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert server.getpeercert()


@KINDS
def test_company_ca_connects_nodes(kind, tmp_path):
    ca = company_ca(tmp_path, kind)
    shake_hands(node_with(ca, ca.leaf("n1")).server_context(), node_with(ca, ca.leaf("n1")).client_context())


@pytest.mark.parametrize("signer", ["the root", "another intermediate", "a namesake", "a node"])
def test_company_ca_between_nodes_admits_only_what_the_intermediate_has_issued(signer, tmp_path, monkeypatch):
    root = Issued(tmp_path, "root")
    ca = root.intermediate("issuing")
    monkeypatch.setenv("SSL_CERT_FILE", str(root.alone))
    signers = {
        "the root": root,
        "another intermediate": root.intermediate("other"),
        "a namesake": root.intermediate("issuing"),
        "a node": ca.leaf("n2"),
    }
    foreign = signers[signer].leaf("n1")
    own = ca.leaf("n1")
    for chain in (own.chain, foreign.chain):
        chain.write_bytes(chain.read_bytes() + root.alone.read_bytes())
    node = node_with(ca, own)
    as_client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    as_client.check_hostname = False
    as_client.verify_mode = ssl.CERT_NONE
    as_client.load_cert_chain(foreign.chain, foreign.key)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(node.server_context(), as_client)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(foreign.server_context(), node.client_context())
    with pytest.raises(TlsError, match="is not accepted with"):
        node_with(ca, foreign)
