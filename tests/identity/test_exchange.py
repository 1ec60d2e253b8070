"""The exchange of a token: which tokens and keys it accepts, and what its refusals say."""

import hmac
import time

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from joserfc import jwk, jwt

from tests.api.validated_requests import ask
from tests.api.wires import ADMIN
from tests.identity.issuer import SUBJECT, SigningKey, encode, running_issuer
from tests.identity.trusting import trusting_gateway
from trimaran.api.identity.tokens import TOKEN_BYTES_MAX
from trimaran.storage.operations.entry import Query

HOUR_MS = 3_600_000


@pytest.mark.slow
async def test_exchange_gives_a_key_with_the_rights_of_the_stored_one(site):
    key = await site.temporary_key()
    assert key["holder"] == f"k8s:{SUBJECT}"
    assert HOUR_MS - 60_000 < key["lifetime_ms"] <= HOUR_MS + 1000
    assert (await site.send(key))[0] == 201
    assert (await site.call("PUT", "/v1/queues/mails", {}, key))[0] == 403
    assert (await site.call("GET", "/v1/keys", key=key))[0] == 403


async def test_exchange_matches_its_openapi_description(site):
    key = await ask(site.node, "POST", "/v1/temporary-keys", {"key": site.key_id, "token": site.issuer.token()})
    assert (await site.send(key))[0] == 201


@pytest.mark.slow
async def test_exchange_submits_no_command(site):
    index = site.node.client.store.last_index
    site.node.client.asked.clear()
    assert len({(await site.temporary_key(lifetime_ms=2000 * count))["id"] for count in range(1, 51)}) == 50
    assert site.node.client.store.last_index == index
    assert all(isinstance(each, Query) for each in site.node.client.asked)
    assert site.issuer.key_fetches == 1
    assert (await site.call("GET", f"/v1/keys/{site.key_id}"))[1]["last_used"] is None  # a use is written to a file


@pytest.mark.parametrize(
    ("asked_ms", "status"), [(999, 400), (1000, 201), (12 * HOUR_MS, 201), (12 * HOUR_MS + 1, 400)]
)
async def test_lifetime_has_bounds(site, asked_ms, status):
    assert (await site.exchange(lifetime_ms=asked_ms))[0] == status


async def test_issuer_caps_the_lifetime(issuer):
    async with trusting_gateway(issuer, lifetime_max_ms=60_000) as site:
        assert 30_000 < (await site.temporary_key(lifetime_ms=HOUR_MS))["lifetime_ms"] <= 61_000


def unsigned(issuer):
    return f"{encode({'alg': 'none'})}.{encode(issuer.claims())}."


def signed_with_the_public_key(issuer):
    signed = f"{encode({'alg': 'HS256', 'kid': issuer.keys[0].id})}.{encode(issuer.claims())}"
    return f"{signed}.{encode(hmac.digest(issuer.keys[0].jwk()['x'].encode(), signed.encode(), 'sha256'))}"


def with_own_key(issuer, **header):
    unknown_key = SigningKey()
    return unknown_key.sign(issuer.claims(), **{"kid": issuer.keys[0].id, "jwk": unknown_key.jwk()} | header)


def with_other_claims(issuer):
    head, _, signature = issuer.token("another").split(".")
    return f"{head}.{encode(issuer.claims())}.{signature}"


REFUSED = {
    "empty": (lambda _: "", "not a JSON Web Token"),
    "one byte": (lambda _: "x", "not a JSON Web Token"),
    "not ASCII": (lambda _: "é.é.é", "not a JSON Web Token"),
    "with Bearer": (lambda each: f"Bearer {each.token()}", "not a JSON Web Token"),
    "claims in a list": (lambda _: f"{encode({'alg': 'ES256'})}.{encode(b'[]')}.AA", "not a JSON Web Token"),
    "header in a list": (lambda each: f"{encode(b'[1]')}.{encode(each.claims())}.AA", "not a JSON Web Token"),
    "deep claims": (lambda _: f"{encode({'alg': 'ES256'})}.{encode(b'[' * 20_000)}.AA", "not a JSON Web Token"),
    "too long": (lambda _: "x" * (TOKEN_BYTES_MAX + 1), "longer than 32768"),
    "unsigned": (unsigned, "asymmetric"),
    "symmetric": (signed_with_the_public_key, "asymmetric"),
    "algorithm in a list": (lambda each: each.keys[0].sign(each.claims(), alg=["ES256"]), "asymmetric"),
    "algorithm of another key type": (lambda each: each.keys[0].sign(each.claims(), alg="RS256"), "not signed by"),
    "unknown critical header": (lambda each: each.keys[0].sign(each.claims(), crit=["x"], x=1), "not signed by"),
    "own key": (with_own_key, "not signed by"),
    "own key by URL": (lambda each: with_own_key(each, jku=f"{each.url}/own"), "not signed by"),
    "changed claims": (with_other_claims, "not signed by"),
    "other issuer": (lambda each: each.token(iss=f"{each.url}/other"), "claim iss is"),
    "no issuer": (lambda each: each.token(iss=None), "claim iss is None"),
    "other audience": (lambda each: each.token(aud="sts.amazonaws.com"), "aud is 'sts.amazonaws.com'"),
    "part of the audience": (lambda each: each.token(aud="trimaran-test"), "aud is 'trimaran-test'"),
    "no audience": (lambda each: each.token(aud=None), "lacks the claim aud"),
    "no subject": (lambda each: each.token(None), "lacks the claim sub"),
    "empty subject": (lambda each: each.token(""), "claim sub is not valid"),
    "no expiry": (lambda each: each.token(exp=None), "lacks the claim exp"),
    "expiry as text": (lambda each: each.token(exp="never"), "claim exp is not valid"),
    "expired": (lambda each: each.token(exp=int(time.time()) - 61), "token expired"),
    "not valid yet": (lambda each: each.token(nbf=int(time.time()) + 3000), "nbf is in the future"),
}


async def test_refusal_names_its_cause_and_quotes_no_token(site, capsys):
    for name, (make, cause) in REFUSED.items():
        token = make(site.issuer)
        status, problem = await site.exchange(token)
        assert (status, problem["type"]) == (401, "urn:trimaran:invalid-token"), name
        assert cause in problem["detail"], name
        assert problem["remedy"]
        shown = str(problem) + str(capsys.readouterr())
        assert not [part for part in token.split(".") if len(part) > 20 and part[:40] in shown], name
    assert {path for path, _ in site.issuer.requests} == {"/.well-known/openid-configuration", "/keys"}


async def test_largest_token_and_usual_variations_are_accepted(site):
    issuer = site.issuer
    padding = (TOKEN_BYTES_MAX - len(issuer.token(groups=""))) * 3 // 4
    assert TOKEN_BYTES_MAX - 3 <= len(issuer.token(groups="g" * padding)) <= TOKEN_BYTES_MAX + 1
    for token in (
        issuer.token(groups="g" * (padding - 1)),
        f"{issuer.token()}\r\n",
        issuer.token(aud="trimaran"),
        issuer.token(aud=["other", "trimaran"], exp=time.time() - 5, nbf=time.time() + 30),
        issuer.keys[0].sign(issuer.claims(), kid=None),
        issuer.keys[0].sign(issuer.claims(), x5c=["A" * 2000], nonce="n"),
    ):
        await site.temporary_key(token)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size", "algorithms"),
    [("RSA", 2048, ["RS256", "PS512"]), ("EC", "P-384", ["ES384"]), ("OKP", "Ed25519", ["EdDSA", "Ed25519"])],
)
@pytest.mark.filterwarnings("ignore:EdDSA")
async def test_asymmetric_algorithms_are_accepted_beside_unusable_keys(issuer, kind, size, algorithms):
    key = jwk.generate_key(kind, size, auto_kid=True)
    unusable = [{"kty": "AKP"}, {"kty": "RSA"}, {"kty": "oct", "k": "AA"}, "text", None]
    issuer.documents["/keys"] = {"keys": [*unusable, key.as_dict(private=False)]}
    async with trusting_gateway(issuer) as site:
        for name in algorithms:
            await site.temporary_key(jwt.encode({"alg": name, "kid": key.kid}, issuer.claims(), key, [name]))


@pytest.mark.filterwarnings("ignore:Key size")
async def test_short_rsa_key_and_encryption_key_are_not_used(issuer):
    short = jwk.RSAKey.import_key(rsa.generate_private_key(65537, 1024))
    for_encryption = SigningKey()
    keys = [short.as_dict(private=False), for_encryption.jwk() | {"use": "enc"}, issuer.keys[0].jwk()]
    issuer.documents["/keys"] = {"keys": keys}
    async with trusting_gateway(issuer) as site:
        for token in (for_encryption.sign(issuer.claims()), jwt.encode({"alg": "RS256"}, issuer.claims(), short)):
            assert (await site.exchange(token))[0] == 401


TRUSTS = [
    ("groups", "support", {"groups": [*(f"g{number}" for number in range(600)), "support"]}, True),
    ("groups", "support", {"groups": "support"}, True),
    ("groups", "support", {"groups": ["support-eu", "Support", ["support"]]}, False),
    ("groups", "support", {"groups": "support admins"}, False),
    ("groups", "support", {"groups": {"support": True}}, False),
    ("groups", "None", {}, False),
    ("kubernetes.io.namespace", "shop", {"kubernetes.io": {"namespace": "shop"}}, True),
    ("realm_access.roles", "ops", {"realm_access": {"roles": ["ops"]}}, True),
    ("https://example.com/team", "a", {"https://example.com/team": "a"}, True),
    ("project_id", "7", {"project_id": 7}, True),
    ("ref_protected", "true", {"ref_protected": True}, True),
    ("ref_protected", "1", {"ref_protected": True}, False),
    ("email", "a@example.com", {"email": "a@example.com", "email_verified": True}, True),
    ("email", "a@example.com", {"email": "a@example.com", "email_verified": False}, False),
    ("email", "a@example.com", {"email": "a@example.com", "email_verified": "false"}, False),
    ("email", "a@example.com", {"email": "a@example.com", "email_verified": "true"}, True),
    ("email", "a@example.com", {"email": "a@example.com"}, False),
]


@pytest.mark.slow
async def test_trust_needs_an_exact_match(site):
    for claim, value, claims, is_trusted in TRUSTS:
        status, response = await site.exchange(site.issuer.token(**claims), key=await site.trusting_key(claim, value))
        assert status == (201 if is_trusted else 403), (claim, claims)
        assert is_trusted or f"whose {claim} is" in response["detail"]


async def test_untrusted_token_learns_its_own_claim_but_not_the_trusted_value(site):
    status, problem = await site.exchange(site.issuer.token("system:serviceaccount:shop:other\x1b"))
    assert (status, problem["type"]) == (403, "urn:trimaran:token-not-trusted")
    assert "sub is 'system:serviceaccount:shop:other\\x1b'" in problem["detail"]
    assert "billing" not in str(problem)


async def test_only_a_key_that_trusts_the_issuer_gives_temporary_keys(site):
    temporary = await site.temporary_key()
    for key_id, cause in (
        (await site.trusting_key(issuer="other"), "trusts no token of the issuer k8s"),
        (ADMIN, "trusts no token of the issuer k8s"),
        ("TRI" + "A" * 17, "There is no access key TRIAAA"),
        (temporary["id"], "There is no access key with this id"),
        (temporary["secret"], "There is no access key with this id"),
        ("", "There is no access key with this id"),
    ):
        status, problem = await site.exchange(key=key_id)
        assert status == 403
        assert cause in problem["detail"]


async def test_anonymous_caller_cannot_tell_whether_a_key_exists(site):
    forged = with_own_key(site.issuer)
    assert await site.exchange(forged) == await site.exchange(forged, key="TRI" + "A" * 17)


async def test_issuers_with_one_url_are_told_apart_by_their_keys(issuer):
    async with running_issuer() as second:
        others = {"staging": issuer.settings(jwks_url=f"{second.url}/keys")}
        async with trusting_gateway(issuer, others) as site:
            token = second.keys[0].sign(issuer.claims())
            assert "trusts no token of the issuer staging" in (await site.exchange(token))[1]["detail"]
            key = await site.temporary_key(token, key=await site.trusting_key(issuer="staging"))
            assert key["holder"] == f"staging:{SUBJECT}"
            assert "aud is" in (await site.exchange(second.keys[0].sign(issuer.claims(aud="x"))))[1]["detail"]


async def test_issuer_without_an_audience_serves_only_the_console(issuer):
    async with trusting_gateway(issuer, audience="", client_id="console") as site:
        for audience in ("console", "", "trimaran"):
            status, problem = await site.exchange(issuer.token(aud=audience))
            assert (status, problem["detail"]) == (401, "This node has no OIDC issuer for workloads.")


async def test_exchange_works_without_a_leader(site):
    await site.temporary_key()
    site.node.client.has_leader = False
    await site.temporary_key()
    assert (await site.exchange(key="TRI" + "A" * 17))[0] == 503


async def test_request_is_bounded(site):
    assert (await site.exchange("x" * 70_000))[0] == 413


async def test_token_sent_in_place_of_a_key_gets_the_remedy(site):
    status, problem = await site.call("GET", "/v1/queues", Authorization=f"Bearer {site.issuer.token()}")
    assert (status, "/v1/temporary-keys" in problem["remedy"]) == (401, True)
