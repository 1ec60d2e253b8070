"""Which callers a node accepts, and which routes they may use."""

import re
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.access.fakes import ADMIN, DOWN, NEW, NOW_S, SECRET, SHOP, Match, Request
from tests.access.test_signatures import signed
from tests.api.keys import basic, key_with
from trimaran.api.access import authentication, sign_ins
from trimaran.api.access.audit import AUDIT
from trimaran.api.access.authentication import GRANT, identify, sign_in
from trimaran.api.access.checks import http_request, is_local, is_on_this_machine
from trimaran.api.access.cross_site import reject_cross_site, reject_foreign_origin
from trimaran.api.access.key_cache import UnknownKeysError
from trimaran.api.access.request_rates import Excess
from trimaran.api.access.rights import Grant
from trimaran.api.access.temporary_keys import derive, holder_of
from trimaran.api.http.problem import Problem
from trimaran.api.management.calls import Call
from trimaran.api.management.runner import authorized
from trimaran.api.openapi.route import Route
from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.access_keys import RevokeAccessKey
from trimaran.storage.operations.quotas import PutQuota
from trimaran.storage.records import Quota, Trust
from trimaran.storage.rights import Need, Right

REMOTE = "192.0.2.1"
FOREIGN = {"Origin": "https://other.test"}
AS_ADMIN = {"Authorization": basic(ADMIN, SECRET)}


async def status_of(call):
    try:
        await call
    except Problem as problem:
        return problem.status
    except ClusterError:
        return 503
    return 200


async def put_queue(request):
    if "error" in request:
        raise request["error"]
    return SimpleNamespace(status=201)


def authorize_and_handle(request, right, handler):
    route = Route(request.method, "/route", handler, right, None, {})
    return authorized(Call(request), route, request.match_info, partial(handler, request), right)


def routed(node, grant, method, route="/route", **parameters):
    request = Request(node, method=method)
    request.match_info, request[GRANT] = Match(route, put_queue, **parameters), grant
    return request


@pytest.mark.parametrize("check", [is_local, is_on_this_machine])
def test_local_caller_has_a_loopback_address_and_host_and_no_proxy(node, check):
    own = ["127.0.0.2", "::1", "::ffff:127.0.0.1"]
    others = [REMOTE, f"::ffff:{REMOTE}", None, "127.0.0.6", "::ffff:127.0.0.6", "::6"]
    assert [each for each in own + others if check(Request(node, remote=each))] == own
    own = ["", "LOCALHOST:80", "a.localhost", "[::1]:80", "127.0.0.2:80"]
    others = ["0.0.0.0", "[::ffff:127.0.0.1]", "localhost.test", "notlocalhost", REMOTE]
    assert [each for each in own + others if check(Request(node, {"Host": each}))] == own
    for header in ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-IP"):
        assert not check(Request(node, {header: "a"})), header
    node.configure(insecure_listen=True)
    for request in (Request(node, remote=REMOTE), Request(node, FOREIGN), Request(node, {"Sec-Fetch-Site": "none"})):
        assert check(request) == (check is is_on_this_machine)


@pytest.mark.parametrize(
    ("headers", "settings", "allows_request", "allows_stream"),
    [
        ({}, {}, True, True),
        ({"Sec-Fetch-Site": "none"}, {}, True, True),
        ({"Sec-Fetch-Site": "same-site"}, {}, False, False),
        ({"Sec-Fetch-Site": "same-origin"} | FOREIGN, {}, True, False),
        ({"Sec-Fetch-Site": "cross-site"} | FOREIGN, {"public_url": "https://other.test/mq"}, False, True),
        ({"Origin": "http://localhost"}, {}, True, True),
        ({"Origin": "http://localhost:81"}, {}, False, False),
        ({"Origin": ""}, {}, False, False),
        ({"X-Forwarded-Host": "other.test"} | FOREIGN, {}, False, False),
        ({"X-Forwarded-Host": "other.test , inner"} | FOREIGN, {"trust_forwarded": True}, True, True),
    ],
)
def test_cross_site_check_allows_only_own_pages(node, headers, settings, allows_request, allows_stream):
    node.configure(**settings)
    for check, allows in ((reject_cross_site, allows_request), (reject_foreign_origin, allows_stream)):
        with nullcontext() if allows else pytest.raises(Problem, match="another site"):
            check(Request(node, headers))


async def test_cross_site_request_may_only_look_with_basic_credentials(node):
    node.add_key(ADMIN)
    for method, allowed in (("GET", {Right.OBSERVE, Right.INSPECT, Right.LOOK}), ("POST", ())):
        found = {right: await status_of(identify(Request(node, AS_ADMIN | FOREIGN, method), right)) for right in Right}
        assert found == {right: 200 if right in allowed else 403 for right in Right}


@pytest.mark.parametrize(
    ("remote", "headers", "insecure", "refusal"),
    [
        ("::1", {}, False, ""),
        (REMOTE, {}, True, ""),
        (REMOTE, {}, False, "serves only"),
        (REMOTE, FOREIGN, False, "serves only"),
        ("::1", FOREIGN, False, "no browsers"),
        (REMOTE, FOREIGN | {"Host": "node.test"}, True, "no browsers"),
    ],
)
async def test_keyless_cluster_serves_only_local_programs(node, remote, headers, insecure, refusal):
    node.configure(insecure_listen=insecure)
    request = Request(node, headers, remote=remote)
    with pytest.raises(Problem, match=refusal) if refusal else nullcontext():
        assert await identify(request, Right.SEND) == Grant(None, access_index=0)
    node.has_leader = node.has_own_data = False
    with pytest.raises(UnknownKeysError) if refusal else nullcontext():
        assert isinstance((await identify(request, Right.OBSERVE)).error, UnknownKeysError)


@pytest.mark.parametrize("is_signed", [False, True], ids=["basic", "signature"])
async def test_authentication_grants_charges_and_notes_the_key(node, is_signed):
    node.add_key(ADMIN)
    node.change(PutQuota(Quota("q", requests_per_s=1)))
    headers = signed("/a//b", "c=d", body=b"body") if is_signed else AS_ADMIN
    request = Request(node, headers, target="/a//b?c=d", body=b"body")
    known = await node.cache.current()
    assert await identify(request, Right.SEND) == Grant(node.cache.open(known.keys[ADMIN]), None, known.throttle, 2)
    assert (request.claimed, request.charged) == ([ADMIN] * is_signed, [ADMIN])
    assert await node.cache.uses.last_used() == ({ADMIN: NOW_S * 1000}, [])
    node.has_leader = False
    assert (await identify(request, Right.OBSERVE)).error is not None


@pytest.mark.parametrize(
    ("headers", "text", "failures"),
    [
        ({}, "has no access key", 0),
        ({"Authorization": "Digest a"}, "not supported.*AWS Signature", 0),
        ({"Authorization": "Bearer a"}, "not supported.*access key.*HTTP Basic.*OIDC token", 0),
        ({"Authorization": "Basic YQ=="}, "malformed", 0),
        ({"Authorization": basic(ADMIN, SECRET) + "!"}, "malformed", 0),
        ({"Authorization": basic(ADMIN, SECRET[:-1])}, "secret is wrong", 1),
        ({"Authorization": basic(NEW, "")}, "secret is wrong", 1),
        (signed(key_id=NEW), "no such access key", 1),
        (signed(secret="wrong"), "does not match", 1),
        (signed() | {"Idempotency-Key": "a"}, "must be a 'SignedHeader'", 1),
    ],
)
async def test_authentication_fails_alike_for_unknown_keys_and_wrong_secrets(node, headers, text, failures):
    node.add_key(ADMIN)
    with pytest.raises(Problem) as raised:
        await identify(request := Request(node, headers), Right.SEND)
    problem = raised.value
    assert re.search(text, f"{problem} {problem.document['remedy']}")
    assert (problem.status, problem.headers) == (401, {"WWW-Authenticate": 'Basic realm="trimaran"'})
    assert (node.refusals["failed-sign-in"], len(node.asked), request.charged) == (failures, 1 + failures, [])


@pytest.mark.parametrize("slug", ["key-expired", "unauthorized"], ids=["expiry", "revocation"])
async def test_temporary_key_ends_with_its_expiry_or_its_stored_key(node, clock, slug):
    node.add_key(ADMIN)
    node.add_key(SHOP, trusts=[Trust("k8s", "sub", "a")])
    key = derive(node.cache.open(node.stored_keys()[SHOP]), holder_of("k8s", "a", "a"), NOW_S + 1)
    ways = {"Authorization": basic(key.presented_id, key.secret)}, signed(key_id=key.presented_id, secret=key.secret)
    assert [(await identify(Request(node, headers), Right.SEND)).key for headers in ways] == [key, key]
    if slug == "key-expired":
        clock.advance(1)
    else:
        node.change(RevokeAccessKey(SHOP))
    for headers in ways:
        with pytest.raises(Problem) as raised:
            await identify(Request(node, headers), Right.SEND)
        assert (raised.value.status, raised.value.slug, [*raised.value.headers]) == (401, slug, ["WWW-Authenticate"])


async def test_authentication_without_a_leader_serves_only_local_reads(node):
    node.add_key(ADMIN)
    node.has_leader, node.fails_with = False, DOWN
    assert [await status_of(sign_in(Request(node), ADMIN, secret)) for secret in (SECRET, "wrong")] == [200, 401]
    assert not node.asked
    requests = ("GET", "/?consistency=local"), ("POST", "/?consistency=local"), ("GET", "/")
    found = [await status_of(identify(Request(node, AS_ADMIN, *each), Right.READ)) for each in requests]
    assert found == [200, 503, 503]


def test_signature_covers_the_forwarded_host_only_behind_a_trusted_proxy(node):
    forwarded = Request(node, {"X-Forwarded-Host": "outer, inner"}, target="/a")
    assert http_request(forwarded, b"") == ("GET", "/a", forwarded.headers, b"", (), ())
    node.configure("https://public.test/mq", trust_forwarded=True)
    assert [http_request(each, b"").headers["Host"] for each in (forwarded, Request(node))] == ["outer", "localhost"]
    assert http_request(forwarded, b"")[4:] == (("public.test",), ("/mq/a", "/a"))


async def test_route_needs_an_admin_key_unless_its_right_is_listed(node):
    node.add_key(ADMIN)
    node.add_key(SHOP, "manager")
    middleware = authentication.authentication_middleware({("GET", "/open"): Right.OPEN, ("GET", "/read"): Right.READ})
    for secret, expected in ((SECRET, [200, 200, 200, 403]), ("wrong", [200, 200, 401, 401])):
        requests = [routed(node, None, "GET", route) for route in (None, "/open", "/read", "/unlisted")]
        for request in requests:
            request.headers["Authorization"] = basic(SHOP, secret)
        assert [await status_of(middleware(request, put_queue)) for request in requests] == expected


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_route_needs_its_right_on_every_resource_in_the_path(node, method):
    grant, own = (
        Grant(key_with("manager:q")),
        dict.fromkeys(("queue", "topic", "schedule", "producer", "consumer"), "q"),
    )
    requests = [routed(node, grant, method, **own | {name: "other"}) for name in ("id", *own)]
    found = [await status_of(authorize_and_handle(each, Right.MANAGE, put_queue)) for each in requests]
    assert found == [200] + [403] * len(own)


@pytest.mark.parametrize(("error", "expected"), [(DOWN, [200, 200, 503]), (UnknownKeysError(DOWN), [200, 503, 503])])
async def test_route_is_limited_for_unconfirmed_keys(node, error, expected):
    cases = ("GET", Right.OBSERVE), ("GET", Right.INSPECT), ("POST", Right.OBSERVE)
    calls = [authorize_and_handle(routed(node, Grant(None, error), how), right, put_queue) for how, right in cases]
    assert [await status_of(call) for call in calls] == expected


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (None, (201, "")),
        (Problem(403, "forbidden", "", ""), (403, "forbidden")),
        (Problem(401, "unauthorized", "", ""), (401, "unauthorized")),
        (ClusterError("unknown", "the leader fell silent"), (503, "cluster-trouble")),
        (KeyError(), (500, "unexpected")),
    ],
)
async def test_route_that_changes_something_is_audited_with_its_outcome(node, error, outcome):
    node.add_key(ADMIN)
    key = derive(await sign_in(Request(node), ADMIN, SECRET), holder_of("k8s", "a", "ann"), NOW_S)
    request = routed(node, Grant(key), "PUT", queue="q", id="7")
    request.update({"error": error} if error else {})
    with pytest.raises(type(error)) if error else nullcontext():
        await authorize_and_handle(request, Right.MANAGE, put_queue)
    await node.app[AUDIT].flush()
    fields = NOW_S * 1000, "", ADMIN, "127.0.0.1", "put queue", "q/7", *outcome
    assert node.audited == [ChangeRecord(*fields, key_note="admin", holder="k8s:ann")]


async def test_route_is_not_audited_for_reads_and_messages(node):
    for right in Right:
        for route in (("GET", "/route"), ("POST", "/route")):
            await authorize_and_handle(routed(node, Grant(None), *route, queue=right.name), right, put_queue)
    await node.app[AUDIT].flush()
    assert [(each.on, each.times) for each in node.audited] == [("SUBSCRIBE", 1), ("MANAGE", 1), ("ADMINISTER", 1)]


def test_access_problems_name_the_missing_right_or_the_quota():
    for name, where in ((None, ""), ("q" * 101, " on the queue " + "q" * 100)):
        problem = authentication.forbidden(Grant(key_with("monitor:a")), Need(Right.READ_SCHEDULES, name))
        assert str(problem) == f"ID, monitor of a, lacks the role viewer{where}."
    problem = authentication.too_many(Excess(Quota("q", requests_per_s=5), 3))
    assert (problem.status, problem.headers, problem.document["limit"]) == (429, {"Retry-After": "3"}, 5)


def test_access_problem_for_a_hidden_queue_also_names_the_roles_that_use_it():
    def remedy(need):
        return authentication.forbidden(Grant(key_with("producer:a")), need).document["remedy"]

    assert "--add-grant monitor:b`" in remedy(Need(Right.LOOK, "b"))
    assert "give it that role instead of monitor" in remedy(Need(Right.LOOK, "b"))
    assert "give it that role instead of monitor" in remedy(Need(Right.LOOK, "b", "topics"))
    assert "instead" not in remedy(Need(Right.SEND, "b"))
    assert "instead" not in remedy(Need(Right.LOOK, "b", "schedules"))


async def test_failed_sign_ins_are_delayed_by_address_and_by_key(node, clock, monkeypatch):
    async def delays(*attempts):
        clock.pauses.clear()
        for address, key_id in attempts:
            await node.app[sign_ins.SIGN_INS].failed(Request(node, remote=address), key_id)
        return clock.pauses

    assert await delays(("a", ADMIN), ("a", SHOP), ("b", NEW), ("c", NEW), ("d", NEW + "A")) == [0.02, 0.02, 0.04]
    clock.advance(sign_ins.FORGET_S)
    assert (await delays(*[("a", ADMIN)] * 100))[::99] == [0.04, sign_ins.DELAY_MAX_S]
    clock.advance(1)
    assert await delays(("a", ADMIN), ("a", ADMIN)) == [0.02]
    monkeypatch.setattr(sign_ins, "REMEMBERED_MAX", 2)
    assert await delays(("b", ADMIN), ("a", ADMIN)) == [0.04]


@pytest.mark.parametrize(
    ("given", "logged", "more"), [(ADMIN, ADMIN, {"cause": "late"}), (SECRET, "(not a key id)", {})]
)
async def test_failed_sign_in_is_logged_without_a_secret(node, given, logged, more):
    with capture_logs() as logs:
        await sign_ins.FailedSignIns().failed(Request(node, remote="a"), given, **more)
    assert logs == [
        {"event": "sign-ins failed", "log_level": "warning", "count": 1, "address": "a", "key": logged} | more
    ]
