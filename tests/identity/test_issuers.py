"""A node's cache of signing keys, its requests to an issuer, and the problems that it reports."""

import asyncio
import json
import ssl

import pytest
from aiohttp import web

from tests.identity.issuer import SigningKey, running_issuer
from tests.identity.trusting import trusting_gateway
from tests.waiting import eventually
from trimaran.api.identity import issuer_client, issuers
from trimaran.api.identity.issuers import KEEP_S, REFETCH_INTERVAL_S, Issuers
from trimaran.api.identity.problems import describe_issuers, issuer_notices
from trimaran.cluster.network.wire import SelfChecks
from trimaran.node.certificates import create_ca, issue
from trimaran.storage.records import ExtendedAccessKey, Trust

DISCOVERY = "/.well-known/openid-configuration"


@pytest.mark.slow
async def test_new_signing_key_is_fetched_at_its_first_use(site):
    old = site.issuer.token()
    site.issuer.rotate()
    await asyncio.gather(*(site.temporary_key() for _ in range(20)))
    await site.temporary_key(old)
    assert site.issuer.key_fetches == 2


@pytest.mark.slow
async def test_unknown_signing_keys_cause_one_fetch_in_ten_seconds(site, step):
    for fetches in (2, 3):
        # Only a node that has just fetched the keys can refuse a token for good.
        statuses = [(await site.exchange(SigningKey().sign(site.issuer.claims())))[0] for _ in range(20)]
        assert statuses == [401] + 19 * [429]
        assert site.issuer.key_fetches == fetches
        step(REFETCH_INTERVAL_S)


async def test_withdrawn_signing_key_stops_working_without_any_request(issuer, monkeypatch):
    monkeypatch.setattr(issuers, "REFRESH_INTERVAL_S", 0.01)
    async with trusting_gateway(issuer) as site:
        withdrawn = issuer.token()
        issuer.keys = [SigningKey()]

        async def has_new_key():
            return [key.kid for key in site.cached.keys] == [issuer.keys[0].id]

        await eventually(has_new_key, "the keys are fetched again")
        assert "not signed by" in (await site.exchange(withdrawn))[1]["detail"]


FAILURES = {
    "error": ("/keys", lambda: web.Response(status=500), "responded with 500"),
    "needs a token": (DISCOVERY, lambda: web.Response(status=403), "set token_file"),
    "redirect": ("/keys", lambda: web.Response(status=302, headers={"Location": "/keys"}), "responded with 302"),
    "no list": ("/keys", lambda: {"keys": {}}, "not a JWK set"),
    "wrong field": (DISCOVERY, lambda: {"jwks_uri": 1}, "jwks_uri"),
    "sign-in page": ("/keys", lambda: web.Response(text="<html>"), "not a JWK set"),
    "empty": ("/keys", web.Response, "not a JWK set"),
    "too large": ("/keys", lambda: web.Response(body=b" " * (2**20 + 1)), "more than 1048576 bytes"),
    "no metadata": (DISCOVERY, lambda: {"issuer": 1}, "not an OIDC discovery document"),
    "other name": (DISCOVERY, lambda: {"issuer": "https://other/", "jwks_uri": ""}, "calls itself 'https://other/'"),
}


@pytest.mark.slow
@pytest.mark.parametrize("failure", FAILURES)
async def test_failed_fetch_keeps_the_last_keys_for_a_day(site, step, failure):
    path, response, cause = FAILURES[failure]
    site.issuer.documents[path] = response()
    await site.cached._refresh()
    [notice] = issuer_notices(site.node._server.issuers, "n1", [], {})
    assert (notice.code, notice.node) == ("issuer-unreachable", "n1")
    assert cause in notice.what
    site.issuer.is_down = True
    step(KEEP_S - 600)
    await site.temporary_key()
    step(600)
    assert (await site.exchange())[1]["type"] == "urn:trimaran:issuer-unavailable"


async def test_node_serves_while_its_issuer_is_down_and_recovers(issuer, step):
    issuer.is_down = True
    async with trusting_gateway(issuer) as site:
        assert (await site.send(None))[0] == 201
        status, problem = await site.exchange()
        assert (status, problem["outcome"]) == (503, "not_done")
        assert issuer.url not in str(problem)
        issuer.is_down = False
        step(REFETCH_INTERVAL_S)
        await site.temporary_key()
        assert not list(issuer_notices(site.node._server.issuers, "n1", [], {}))


async def test_issuer_that_hangs_delays_neither_the_start_nor_the_stop(issuer, monkeypatch):
    connected = asyncio.Queue()
    async with await asyncio.start_server(lambda _, writer: connected.put_nowait(writer), "127.0.0.1", 0) as server:
        settings = issuer.settings(issuer=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        monkeypatch.setattr(issuer_client, "TIMEOUT_S", 3600)
        hanging = Issuers({"k8s": settings})
        await hanging.start(None)
        writer = await connected.get()
        await hanging.stop(None)
        writer.close()
        monkeypatch.setattr(issuer_client, "TIMEOUT_S", 0.2)
        with pytest.raises(issuer_client.FetchError, match="did not respond"):
            await issuer_client.get(settings, settings.issuer)
        (await connected.get()).close()


async def test_token_file_is_read_for_each_fetch_and_sent_only_to_the_configured_host(issuer, tmp_path):
    (file := tmp_path / "token").write_text("first\n")
    async with running_issuer() as other, trusting_gateway(issuer, token_file=file) as site:
        file.write_text("second")
        issuer.documents[DISCOVERY] = {"issuer": issuer.url, "jwks_uri": f"{other.url}/keys"}
        await site.cached._refresh()
        assert issuer.requests == [(DISCOVERY, "Bearer first"), ("/keys", "Bearer first"), (DISCOVERY, "Bearer second")]
        assert other.requests == [("/keys", None)]

        site.cached.settings = issuer.settings(token_file=file, jwks_url=f"{other.url}/keys")
        await site.cached._refresh()
        assert other.requests[1:] == [("/keys", "Bearer second")]
        await site.cached._discover()
        assert issuer.requests[3:] == [(DISCOVERY, None)]

        for content, cause in (("", "does not hold one token"), ("a\nb", "does not hold one token"), (None, "No such")):
            file.unlink() if content is None else file.write_text(content)
            await site.cached._refresh()
            assert cause in site.cached.error


@pytest.mark.parametrize("url", ["http://keys.invalid/", "file:///keys", "https://a:b@127.0.0.1/", "", "http://["])
async def test_metadata_cannot_name_an_insecure_url(issuer, url):
    issuer.documents[DISCOVERY] = {"issuer": issuer.url, "jwks_uri": url}
    async with trusting_gateway(issuer) as site:
        assert "does not use HTTPS" in site.cached.error


async def test_key_file_needs_no_request_and_can_be_replaced(issuer, tmp_path):
    (file := tmp_path / "keys.json").write_text(json.dumps({"keys": [issuer.keys[0].jwk()]}), "utf-8-sig")
    async with trusting_gateway(issuer, jwks_file=file) as site:
        await site.temporary_key()
        issuer.rotate()
        file.write_text(json.dumps({"keys": [issuer.keys[0].jwk()]}), "utf-16")
        await site.temporary_key()
    assert not issuer.requests


async def test_certificate_of_the_issuer_is_verified(tmp_path):
    create_ca(tmp_path)
    issue(tmp_path, ["n1"], ["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "n1/node.crt", tmp_path / "n1/node.key")
    async with running_issuer(context) as issuer, running_issuer() as plain, trusting_gateway(issuer) as site:
        assert "is not trusted" in site.cached.error
        for ca, cause in (("missing", "No such file"), ("n1/node.key", "no PEM certificate"), ("ca.crt", None)):
            site.cached.settings = issuer.settings(ca=tmp_path / ca)
            await site.cached._refresh()
            assert site.cached.error is None if cause is None else cause in site.cached.error
        await site.temporary_key()
        issuer.documents[DISCOVERY] = {"issuer": issuer.url, "jwks_uri": f"{plain.url}/keys"}
        await site.cached._refresh()
        assert not plain.requests


async def test_problems_compare_the_nodes_and_the_trusts(issuer, tmp_path):
    def notices(trusted="k8s", **by_node):
        reports = {name: SelfChecks(issuers=describe_issuers(Issuers(each))) for name, each in by_node.items()}
        keys = [ExtendedAccessKey("", b"", [], [], trusts=[Trust(trusted, "sub", "a")])]
        return [each.what for each in issuer_notices(Issuers(by_node["n1"]), "n1", keys, reports | {"n9": None})]

    usual = {"k8s": issuer.settings()}
    assert notices(n1=usual, n2={"k8s": issuer.settings(ca=tmp_path)}) == []
    assert notices(n1={}, n2=usual, n3=usual) == ["The issuer k8s differs between nodes: n1 (none); n2, n3"]
    assert notices(n1=usual, n2={"k8s": issuer.settings(audience="x")}) == [
        "The issuer k8s differs between nodes: n1; n2"
    ]
    lacking = {"k8s": issuer.settings(client_secret_file=tmp_path / "missing")}
    assert notices(n1=lacking) == ["n1 cannot read the client_secret_file of the issuer k8s"]
    assert notices("okta", n1=usual) == ["Access keys trust the issuer okta, which no node has"]


@pytest.mark.parametrize("keys", [[], [{"kty": "oct", "k": "AA"}]])
async def test_key_set_without_a_signing_key_withdraws_the_old_ones(site, step, keys):
    site.issuer.documents["/keys"] = {"keys": keys}
    await site.cached._refresh()
    assert (await site.exchange())[0] == 503
    [notice] = issuer_notices(site.node._server.issuers, "n1", [], {})
    assert "no signing key" in notice.what
    site.issuer.documents.clear()
    step(REFETCH_INTERVAL_S)
    await site.temporary_key()


async def test_issuer_that_hangs_does_not_delay_another_with_its_url(issuer, monkeypatch):
    async with running_issuer() as west:
        async with trusting_gateway(issuer, {"west": issuer.settings(jwks_url=f"{west.url}/keys")}) as site:
            site.key_id = await site.trusting_key(issuer="west")
            monkeypatch.setattr(site.cached, "_fetch_keys", asyncio.Event().wait)
            async with asyncio.timeout(20):
                await site.temporary_key(west.token(iss=issuer.url))
                west.rotate()
                await site.temporary_key(west.token(iss=issuer.url))
                assert "expired" in (await site.exchange(west.token(iss=issuer.url, exp=1)))[1]["detail"]
        assert west.key_fetches == 2


async def test_null_in_metadata_counts_as_absent(issuer):
    nulls = dict.fromkeys(issuers.Metadata.__struct_fields__)
    issuer.documents[DISCOVERY] = nulls | {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"}
    async with trusting_gateway(issuer) as site:
        await site.temporary_key()


async def test_logout_token_gives_no_key(site):
    for kind, events, status in (
        ("at+jwt", {"fair": 1}, 201),
        ("logout+jwt", None, 401),
        ("application/secevent+JWT", None, 401),
        ("JWT", {"http://schemas.openid.net/event/backchannel-logout": {}}, 401),
    ):
        assert (await site.exchange(site.issuer.keys[0].sign(site.issuer.claims(events=events), typ=kind)))[0] == status
