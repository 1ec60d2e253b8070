"""Authentication in the native API, and authorization by roles and patterns in all APIs."""

import asyncio
import re
import typing
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from tests.api.fake_client import FakeClient, Gateway, gateway
from tests.api.keys import SEAL, basic, keyed_gateway, make_key
from tests.api.validated_requests import Answer, ask
from trimaran.api.access import authentication as access
from trimaran.api.access import sealing, sign_ins
from trimaran.api.access.new_keys import new_secret
from trimaran.api.access.rights import NAMED_RESOURCES, ROLES, AccessKey, Grant
from trimaran.api.routes import RIGHTS
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.reply import Reply
from trimaran.storage.operations import entry
from trimaran.storage.operations.access_keys import ListAccessKeys, RevokeAccessKey
from trimaran.storage.operations.entry import AnyOperation, Keyed, Operation
from trimaran.storage.operations.queues import GetQueue, ListQueues, PutQueue
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.options import Plan
from trimaran.storage.records import KeyGrant
from trimaran.storage.records.topics import SigningKey
from trimaran.storage.rights import Need, Right
from trimaran.storage.settings import QueueSettings

ADMIN, PRODUCER, STRANGER = "TRIADMINADMINADMIN01", "TRIPRODUCERPRODUCE01", "TRISTRANGERSTRANGE01"
SECRET = "secret"
FROM_A_PROXY = {"X_Forwarded_For": "203.0.113.9"}


@pytest.fixture
async def node() -> AsyncIterator[Gateway]:
    """A gateway with a queue called jobs and an admin key."""
    async with keyed_gateway() as opened:
        await ask(opened, "PUT", "/v1/queues/jobs", {})
        make_key(opened, ADMIN, SECRET, "admin")
        yield opened


async def asked(node: Gateway, key_id: str, method: str, path: str, content: Any = None, **headers: str) -> Answer:
    return await ask(node, method, path, content, Authorization=basic(key_id, SECRET), **headers)


# --- without keys -----------------------------------------------------------------------------------------------------


async def test_keyless_cluster_serves_only_this_machine() -> None:
    async with gateway() as node:
        assert (await ask(node, "GET", "/v1/queues")).status == 200
        refused = await ask(node, "GET", "/v1/queues", **FROM_A_PROXY)
        assert (refused.status, refused["type"]) == (401, "urn:trimaran:unauthorized")
        assert "trimaran keys create --role admin" in refused["remedy"]
        assert (await ask(node, "GET", "/v1/queues", Origin="https://a.example")).status == 401
        assert (await ask(node, "GET", "/readyz", **FROM_A_PROXY)).status == 200


async def test_insecure_listen_serves_everyone_while_there_are_no_keys() -> None:
    async with keyed_gateway(insecure_listen=True) as node:
        assert (await ask(node, "GET", "/v1/queues", **FROM_A_PROXY)).status == 200
        make_key(node, ADMIN, SECRET, "admin")
        assert (await ask(node, "GET", "/v1/queues", **FROM_A_PROXY)).status == 401


# --- with keys --------------------------------------------------------------------------------------------------------


async def test_cross_site_request_cannot_use_cached_basic_credentials(node: Gateway) -> None:
    await asked(node, ADMIN, "PUT", "/v1/queues/jobs", {})
    own = f"http://127.0.0.1:{node.port}"
    for method, path in (("POST", "/v1/queues/jobs/purge"), ("GET", "/receive_message"), ("POST", "/v1/transactions")):
        for site in ({"Sec_Fetch_Site": "cross-site"}, {"Sec_Fetch_Site": "same-site"}, {"Origin": "null"}):
            refused = await asked(node, ADMIN, method, path, **site)
            assert (refused.status, refused["type"]) == (403, "urn:trimaran:foreign-page")
    assert (await asked(node, ADMIN, "POST", "/v1/queues/jobs/purge", Origin=own)).status == 200
    assert (await asked(node, ADMIN, "GET", "/v1/queues", Sec_Fetch_Site="cross-site")).status == 200, "it is a link"
    assert (await asked(node, ADMIN, "GET", "/v1/queues/jobs/messages", Sec_Fetch_Site="none")).status == 200, "typed"


@pytest.mark.slow
async def test_authentication_is_required_once_a_key_exists(node: Gateway) -> None:
    refused = await ask(node, "GET", "/v1/queues")
    assert (refused.status, refused["detail"]) == (401, "The request has no access key.")
    assert "HTTP Basic" in refused["remedy"]
    assert refused.headers["WWW-Authenticate"] == 'Basic realm="trimaran"'
    assert (await asked(node, ADMIN, "GET", "/v1/queues")).status == 200
    for path in ("/", "/healthz", "/readyz", "/openapi.json"):
        assert (await ask(node, "GET", path)).status == 200
    assert (await ask(node, "GET", "/nowhere")).status == 404
    assert (await ask(node, "PATCH", "/v1/queues/jobs/purge")).status == 405


@pytest.mark.parametrize(
    "authorization",
    [
        basic(STRANGER, SECRET),
        basic(ADMIN, "another"),
        basic(ADMIN, ""),
        basic(ADMIN, SECRET + "x"),
        basic("é", SECRET),
        "Basic",
        "Basic ====",
        "Basic " + "eA==",
        "Bearer " + SECRET,
        "AWS4-HMAC-SHA256 nothing",
        "AWS4-HMAC-SHA256 Credential=a/20260101/b/c/aws4_request, SignedHeaders=host, Signature=a",
    ],
)
async def test_invalid_credentials_are_refused(node: Gateway, authorization: str) -> None:
    refused = await ask(node, "GET", "/v1/queues", Authorization=authorization)
    assert (refused.status, refused["title"]) == (401, "Authentication failed")


async def test_secrets_are_compared_in_constant_time(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[tuple[bytes, bytes]] = []

    def compare(one: bytes, other: bytes) -> bool:
        compared.append((one, other))
        return True

    monkeypatch.setattr(access.hmac, "compare_digest", compare)
    assert (await ask(node, "GET", "/v1/queues", Authorization=basic(ADMIN, "x"))).status == 200
    assert (await ask(node, "GET", "/v1/queues", Authorization=basic(STRANGER, "x"))).status == 401
    assert compared == [(b"x", SECRET.encode()), (b"x", b"")]


async def test_failed_sign_ins_are_counted_logged_and_delayed_without_lockout(
    node: Gateway, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    waited: list[float] = []

    async def note(seconds: float) -> None:
        waited.append(seconds)

    monkeypatch.setattr(sign_ins, "asyncio", SimpleNamespace(sleep=note))
    for key_id in (ADMIN, STRANGER):
        before = fetches(node)
        for _ in range(3):
            assert (await ask(node, "GET", "/v1/queues", Authorization=basic(key_id, "guess"))).status == 401
        assert fetches(node) - before >= 3, "the cluster is asked once more, whether there is such a key or not"
    assert waited == [number * sign_ins.DELAY_STEP_S for number in range(6)], "all came from one address"
    waited.clear()
    assert (await asked(node, ADMIN, "GET", "/v1/queues")).status == 200
    assert not waited
    async with node.http.get("/metrics", headers={"Authorization": basic(ADMIN, SECRET)}) as answer:
        assert 'problem="failed-sign-in"} 6' in await answer.text()
    output = capsys.readouterr().out
    assert output.count("sign-ins failed") == 1
    assert ADMIN in output
    assert "guess" not in output


@pytest.mark.parametrize("protocol", ["basic", "signature", "console"])
async def test_secret_that_is_given_as_the_key_id_is_not_logged(node: Gateway, capsys, protocol: str) -> None:
    secret = new_secret()
    scope = f"{secret}/20260101/us-east-1/sqs/aws4_request"
    signed = {"Authorization": f"AWS4-HMAC-SHA256 Credential={scope}, SignedHeaders=host, Signature={'0' * 64}"}
    signed |= {"X-Amz-Date": "20260101T000000Z", "X-Amz-Target": "AmazonSQS.ListQueues"}
    path, options = {
        "basic": ("/v1/queues/jobs/purge", {"headers": {"Authorization": basic(secret, ADMIN)}}),
        "signature": ("/", {"headers": signed, "data": b"{}"}),
        "console": ("/console/sign-in", {"data": {"id": secret, "secret": ADMIN}}),
    }[protocol]
    async with node.http.post(path, **options) as response:
        assert response.status in (400, 401, 403)
    output = capsys.readouterr().out
    assert ("sign-ins failed" in output, secret[:8] in output) == (True, False)


@pytest.mark.parametrize("spoil", [{}, {"data": b'{"body":"b"}'}, {"secret": "forged"}, {"service": "sqs"}])
async def test_signature_authenticates_a_native_request(node: Gateway, spoil: dict[str, Any]) -> None:
    body = b'{"body":"a"}'
    url = f"http://127.0.0.1:{node.port}/v1/queues/jobs/messages"
    request = AWSRequest("POST", url, headers={"Content-Type": "application/json"}, data=body)
    credentials = Credentials(ADMIN, spoil.get("secret", SECRET))
    SigV4Auth(credentials, spoil.get("service", access.SERVICE), "anywhere").add_auth(request)
    headers = dict(request.headers.items())
    async with node.http.post("/v1/queues/jobs/messages", data=spoil.get("data", body), headers=headers) as answer:
        assert answer.status == (401 if spoil else 201)


# --- rights -----------------------------------------------------------------------------------------------------------


async def test_route_without_a_listed_right_requires_admin(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    make_key(node, PRODUCER, SECRET, "manager")
    monkeypatch.delitem(RIGHTS, ("GET", "/messages"))
    assert (await asked(node, PRODUCER, "GET", "/messages")).status == 403
    assert (await asked(node, ADMIN, "GET", "/messages")).status == 200


FOR_SENDERS = {
    ("DELETE", "/v1/queues/{queue}/messages/{message_id}"),
    ("POST", "/v1/queues/{queue}/workflows/{workflow}/cancel"),
    ("POST", "/v1/queues/{queue}/workflows/{workflow}/signals/{signal}"),
}


class Names(dict[str, str]):
    """Values for path parameters; any other parameter is 1."""

    def __missing__(self, name: str) -> str:
        return "1"


@pytest.mark.parametrize(
    "role", [role if role == "admin" else pytest.param(role, marks=pytest.mark.slow) for role in ROLES]
)
async def test_role_allows_the_routes_of_its_rights_on_its_queues(node: Gateway, role: str) -> None:
    mine = "TRIMINEMINEMINEMIN01"
    await asked(node, ADMIN, "PUT", "/v1/queues/default", {})
    make_key(node, mine, SECRET, role, *(["*"] if role == "admin" else ["default", "j*s"]))
    for (method, path), right in RIGHTS.items():
        if path.endswith("/check"):  # without `read_only`, a check needs the right of its PUT
            right = RIGHTS.get(("PUT", path.removesuffix("/check")), right)
        if (method, path) in FOR_SENDERS:  # `test_pipelines.py` checks that only the sender succeeds
            right = Right.SEND
        for queue in ("jobs", "other"):
            may = right is Right.OPEN or right in ROLES[role]
            may = may and (
                role == "admin" or queue == "jobs" or not any(f"{{{name}}}" in path for name in NAMED_RESOURCES)
            )
            where = path.format_map(Names(dict.fromkeys(NAMED_RESOURCES, queue), member="n9", key=mine))
            if (method, where) in (("DELETE", f"/v1/keys/{mine}"), ("DELETE", "/v1/queues/jobs")) and may:
                continue  # needed below
            changes = {"lease_ms": 1234} if path == "/v1/queues/{queue}" else {}  # any role may declare it unchanged
            if path.endswith("{subscription}/check") and not may:  # any key may learn that a body is invalid
                changes = {"queue": queue}
            status = (await asked(node, mine, method, where, None if method == "GET" else changes)).status
            assert (status == 403) != may, (method, where, status)


async def test_forbidden_response_names_the_key_and_the_missing_right(node: Gateway) -> None:
    make_key(node, PRODUCER, SECRET, "producer", "orders-*")
    refused = await asked(node, PRODUCER, "POST", "/v1/queues/jobs/messages", {"body": "a"})
    assert (refused.status, refused["type"]) == (403, "urn:trimaran:forbidden")
    assert refused["detail"] == f"{PRODUCER}, producer of orders-*, lacks the role producer on the queue jobs."
    assert f"trimaran keys set {PRODUCER} --add-grant producer:jobs" in refused["remedy"]
    assert Send not in map(type, node.client.asked)


async def test_authorization_covers_queues_named_in_the_body(node: Gateway) -> None:
    """A manager must not route dead letters to a queue to which it cannot send."""
    make_key(node, PRODUCER, SECRET, "manager", "jobs", "jobs-dead")
    assert (await asked(node, PRODUCER, "PUT", "/v1/queues/jobs", {"dead_letter_queue": "others"})).status == 403
    assert (await asked(node, PRODUCER, "PUT", "/v1/queues/jobs", {"dead_letter_queue": "jobs-dead"})).status == 200


async def test_listing_shows_only_the_queues_of_the_key(node: Gateway) -> None:
    for number in range(10):
        for name in (f"a-{number}", f"b-{number}"):
            await asked(node, ADMIN, "PUT", f"/v1/queues/{name}", {})
    make_key(node, PRODUCER, SECRET, "producer", "b-*")
    first = await asked(node, PRODUCER, "GET", "/v1/queues?limit=6")
    assert [queue["queue"] for queue in first["queues"]] == [f"b-{number}" for number in range(6)]
    rest = await asked(node, PRODUCER, "GET", "/v1/queues?limit=6&after=b-5&consistency=local")
    assert [queue["queue"] for queue in rest["queues"]] == ["b-6", "b-7", "b-8", "b-9"]


def grant(role: str, *queues: str) -> Grant:
    return Grant(AccessKey("ID", SECRET, (KeyGrant((role,), queues),)))


def test_access_key_repr_omits_the_secret() -> None:
    shown = repr(grant("producer", "jobs"))
    assert "ID" in shown
    assert SECRET not in shown


def test_every_operation_needs_a_right() -> None:
    """Build one operation of each type, with only its names set."""
    kinds = typing.get_args(AnyOperation)
    assert len(kinds) > 20
    for kind in kinds:
        made = blank_operation(kind)
        assert made.required_rights(), kind
        assert Grant(AccessKey("ID", SECRET, ())).missing(made), kind
        assert grant("admin", "*").missing(made) is None
        assert Grant(None).missing(made) is None


def blank_operation(kind: type[Any]) -> Any:
    return entry._operation_decoder.decode(msgspec.msgpack.encode([kind.__struct_config__.tag, *_blank(kind)]))


def _blank(kind: type[Any]) -> list[Any]:
    """Return the minimal arguments for an operation of this type."""
    by_name: dict[str, Any] = {
        "settings": {},
        "operation": [4, "q", 1],
        "steps": [[4, "q", 1]],
        "plan": ["q", b""],
        "quota": ["q"],
        "kind": "producer",
    }
    if kind.__module__.endswith("shards.operations"):
        by_name = {"steps": 1 if kind.__name__ == "ListPart" else [], "query": msgspec.to_builtins(ListQueues())}
    if kind.__module__.endswith(("operations.bulk", "operations.responses")):
        by_name = {"response": None}
    if kind.__module__.endswith("push.commands"):
        by_name = {"settings": [b""], "state": "active"}
    if kind.__module__.endswith("key_record"):
        by_name = {"kind": "seal" if kind.__name__ == "RecordKeys" else "access-key"}
    if kind.__module__.endswith("bulk"):
        by_name = {}
    if kind.__name__ == "CopyKeyRights":
        by_name = {"grants": {}, "successors": {}}
    by_type = {str: "q", int: 1, bytes: b"", bool: True, SigningKey: [b"", b""]}
    required = [field for field in msgspec.structs.fields(kind) if field.required]
    return [by_name.get(field.name, by_type.get(field.type, [])) for field in required]


def test_operation_needs_the_right_on_each_queue_that_it_names() -> None:
    both = Keyed(bytes(16), bytes(16), Transaction([Send("a", 1), Ack("b", [])]))
    assert both.required_rights() == [Need(Right.SEND, "a"), Need(Right.RECEIVE, "b")]
    assert grant("manager", "a").missing(both) == Need(Right.RECEIVE, "b")
    assert grant("manager", "a", "b").missing(both) is None
    assert grant("producer", "*").missing(both) == Need(Right.RECEIVE, "b")
    for put in (PutQueue("a", QueueSettings(dead_letter_queue="b")), PutSchedule("a", Plan("b", b""))):
        kind = "queues" if isinstance(put, PutQueue) else "schedules"
        assert put.required_rights() == [Need(Right.MANAGE, "a", kind), Need(Right.SEND, "b")]


SUBMITTING = re.compile(r"(?<!self)(?<!submitter)(?<!call)(?<!visit)(\.submit|\.read_local)\(")


def test_operations_reach_the_cluster_only_through_authorization() -> None:
    """Only the submitter, authorized local reads and the key cache use the gateway's client for operations."""
    api = Path(access.__file__).parents[1]
    found = {
        str(path.relative_to(api)) for path in api.rglob("*.py") if re.search(r"(CLIENT|CONTEXT)\]", path.read_text())
    }
    entry_points = {"gateway/submitter.py", "gateway/submit.py", "access/key_cache.py"}
    submitting = {name for name in found if SUBMITTING.search((api / name).read_text())}
    assert submitting <= entry_points | {"console/sessions/sign_outs.py"}  # which is a part of authentication


def test_routes_that_submit_without_a_check_of_rights_are_listed() -> None:
    """A route that takes the router from its request must itself keep what the key may not see out of its response."""
    api = Path(access.__file__).parents[1]
    unchecked = re.compile(r"\.submit_to\(|(router_of\(request\)|call\.router)\.submit\b(?!_)")
    assert {str(path.relative_to(api)) for path in api.rglob("*.py") if unchecked.search(path.read_text())} == {
        "native/admin/removed_rights.py",  # only admins reach it
        "management/reading.py",  # checks the right first, or its callers hide the names that the key may not see
        "native/messages/tasks.py",  # checks the right first
        "management/stored_responses.py",  # the key is derived from the caller
    }


# --- how fresh the keys are -------------------------------------------------------------------------------------------


def fetches(node: Gateway) -> int:
    return sum(type(each) is ListAccessKeys for each in node.client.asked)


async def test_key_cache_fetches_only_after_a_change(node: Gateway) -> None:
    for _ in range(3):
        assert (await asked(node, ADMIN, "GET", "/v1/queues")).status == 200
    assert fetches(node) == 1
    make_key(node, PRODUCER, SECRET, "producer")
    for _ in range(3):
        assert (await asked(node, PRODUCER, "GET", "/v1/queues")).status == 200
    assert fetches(node) == 2


async def test_revoked_key_is_refused_on_the_next_request(node: Gateway) -> None:
    make_key(node, PRODUCER, SECRET, "producer")
    assert (await asked(node, PRODUCER, "GET", "/v1/queues")).status == 200
    await FakeClient.submit(node.client, RevokeAccessKey(PRODUCER), timeout_ms=1000)
    assert (await asked(node, PRODUCER, "GET", "/v1/queues")).status == 401


async def test_revoked_key_gets_no_messages_from_a_pending_long_poll(node: Gateway) -> None:
    make_key(node, PRODUCER, SECRET, "consumer")
    waiting = asyncio.create_task(asked(node, PRODUCER, "POST", "/v1/queues/jobs/receive", {"wait_ms": 20_000}))
    await node.client.waiting.wait()
    await FakeClient.submit(node.client, RevokeAccessKey(PRODUCER), timeout_ms=1000)
    await asked(node, ADMIN, "POST", "/v1/queues/jobs/messages", {"body": "secret"})
    answer = await waiting
    assert answer.status == 401
    received = await asked(node, ADMIN, "POST", "/v1/queues/jobs/receive", {"wait_ms": 20_000})
    assert [message["attempt"] for message in received["messages"]] == [1]


LONG_POLLS = {
    "Receive": ("POST", "/v1/queues/jobs/receive", {}),
    "AwaitCompletion": ("GET", "/v1/queues/jobs/await?message_id=1"),
    "AwaitCompletions": ("POST", "/v1/queues/jobs/await", {"message_ids": [1, 2]}),
    "GetWorkflow": ("GET", "/v1/queues/jobs/workflows/w"),
}
"""A request for each operation that waits."""


@pytest.mark.parametrize(
    "kind", [each for each in typing.get_args(AnyOperation) if "wait_ms" in each.__struct_fields__]
)
async def test_key_that_is_revoked_during_a_wait_gets_no_response(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, kind: type
) -> None:
    assert kind.__name__ in LONG_POLLS, "add a request for the new long poll to LONG_POLLS"
    make_key(node, PRODUCER, SECRET, "admin")
    await asked(node, PRODUCER, "POST", "/v1/queues/jobs/messages", {"messages": [{"body": "a"}, {"body": "b"}]})
    await asked(node, PRODUCER, "POST", "/v1/queues/jobs/workflows/w", {"nodes": [{"message": {"body": ""}}]})
    assert (await asked(node, PRODUCER, *LONG_POLLS[kind.__name__])).status == 200
    submit = node.client.submit

    async def revoke_first(operation: Operation, block: bytes = b"", *, timeout_ms: int) -> Reply:
        if isinstance(operation, kind):
            await submit(RevokeAccessKey(PRODUCER), timeout_ms=timeout_ms)
        return await submit(operation, block, timeout_ms=timeout_ms)

    monkeypatch.setattr(node.client, "submit", revoke_first)
    assert (await asked(node, PRODUCER, *LONG_POLLS[kind.__name__])).status == 401


async def test_revoking_the_last_key_leaves_the_cluster_closed(node: Gateway) -> None:
    assert (await asked(node, ADMIN, "DELETE", f"/v1/keys/{ADMIN}")).status == 409
    assert (await ask(node, "GET", "/v1/queues")).status == 401


async def test_key_cache_finds_a_new_key_before_the_leader_announces_it(
    node: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await asked(node, ADMIN, "GET", "/v1/queues")).status == 200
    index = node.client.access_index()
    monkeypatch.setattr(node.client, "access_index", lambda: index)
    assert (await asked(node, STRANGER, "GET", "/v1/queues")).status == 401
    make_key(node, PRODUCER, SECRET, "producer")
    assert (await asked(node, PRODUCER, "GET", "/v1/queues")).status == 200, "also just after a stranger was looked for"


async def test_key_cache_limits_refetches_for_unknown_keys(node: Gateway) -> None:
    await asked(node, ADMIN, "GET", "/v1/queues")
    answers = await asyncio.gather(*(asked(node, STRANGER, "GET", "/v1/queues") for _ in range(20)))
    assert {answer.status for answer in answers} == {401}
    assert fetches(node) <= 3


async def test_stale_key_cache_allows_no_changes_without_a_leader(node: Gateway) -> None:
    """Without a majority the cached keys may have been revoked, so they allow only local reads."""
    make_key(node, PRODUCER, SECRET, "producer", "jobs")
    assert (await asked(node, ADMIN, "GET", "/v1/queues")).status == 200
    node.client.has_leader = False
    node.client.fails_with = ClusterError("not_done", "this node cannot reach a majority of the cluster")
    for method, path, content in (
        ("GET", "/v1/queues", None),
        ("POST", "/v1/queues/jobs/messages", {"body": "a"}),
        ("POST", "/v1/queues/jobs/messages?consistency=local", {"body": "a"}),
        ("POST", "/v1/cluster/scrub?consistency=local", None),
    ):
        assert (await asked(node, ADMIN, method, path, content)).status == 503
    assert (await asked(node, PRODUCER, "GET", "/v1/queues/jobs?consistency=local")).status == 200
    assert (await asked(node, PRODUCER, "GET", "/v1/queues/other?consistency=local")).status == 403
    assert (await asked(node, PRODUCER, "GET", "/v1/cluster")).status == 200
    assert (await asked(node, STRANGER, "GET", "/v1/cluster")).status == 401
    assert (await ask(node, "GET", "/v1/cluster")).status == 401


async def test_empty_replica_without_keys_allows_no_changes(node: Gateway) -> None:
    """It dates from before the first key. Its state may be read, but requests that reach the cluster need a key."""
    node.client.has_leader = False
    blank = FakeClient()
    node.client.read_local = blank.read_local  # type: ignore[method-assign]
    assert (await ask(node, "GET", "/v1/queues?consistency=local"))["queues"] == []
    assert (await ask(node, "GET", "/receive_message?consistency=local")).status == 503
    assert {type(each) for each in node.client.asked} == {GetQueue, PutQueue}, "only before there was a key"
    assert (await ask(node, "GET", "/v1/queues")).status == 401
    assert (await ask(node, "GET", "/v1/queues?consistency=local")).status == 401, "now it is known here too"


# --- the resource -----------------------------------------------------------------------------------------------------


async def test_access_key_is_created_listed_without_its_secret_and_revoked() -> None:
    async with keyed_gateway() as node:
        made = await ask(node, "POST", "/v1/keys", {"roles": ["admin"], "note": "ops"})
        assert made.status == 201
        key_id, secret = made["id"], made.document.pop("secret")
        assert re.fullmatch("TRI[A-Z2-7]{17}", key_id)
        assert re.fullmatch("[A-Za-z0-9]{40}", secret)
        own = {"Authorization": basic(key_id, secret)}
        assert made.document.pop("last_used") is None
        (listed,) = (await ask(node, "GET", "/v1/keys", **own))["keys"]
        assert listed == made.document | {"last_used": listed["last_used"]}
        assert (await ask(node, "GET", f"/v1/keys/{key_id}", **own)).document == listed
        assert made.document == {
            "grants": [{"roles": ["admin"], "queues": ["*"]}],
            "trusts": [],
            "revision": 0,
            "id": key_id,
            "roles": ["admin"],
            "queues": ["*"],
            "note": "ops",
            "created": "2023-11-14T22:13:20.000Z",
        }
        store = node.client.store
        kept = b"".join(key + value for key, value in store.scan(b"")) + b"".join(
            store.read(index, 0, 1 << 20) for index in range(store.first_index, store.last_index + 1)
        )
        assert key_id.encode() in kept
        assert secret.encode() not in kept
        assert sealing.read(SEAL) not in kept
        other = await ask(node, "POST", "/v1/keys", {"roles": ["producer", "consumer"], "queues": ["a*"]}, **own)
        assert (await ask(node, "DELETE", f"/v1/keys/{key_id}", **own))["type"] == "urn:trimaran:last-admin"
        assert (await ask(node, "DELETE", f"/v1/keys/{other['id']}", **own)).status == 204
        assert (await ask(node, "DELETE", f"/v1/keys/{other['id']}", **own)).status == 404
        assert (await ask(node, "GET", f"/v1/keys/{other['id']}", **own)).status == 404


async def test_access_key_creation_retry_returns_the_same_secret() -> None:
    """The first response may have been lost, and the retried request generates another random secret."""
    async with keyed_gateway() as node:
        params = {"roles": ["admin"]}
        one = await ask(node, "POST", "/v1/keys", params, Idempotency_Key="k")
        again = {"Idempotency_Key": "k", "Authorization": basic(one["id"], one["secret"])}
        assert (await ask(node, "POST", "/v1/keys", params, **again)).document == one.document
        clash = await ask(node, "POST", "/v1/keys", {"roles": ["manager"]}, **again)
        assert clash.status == 422


@pytest.mark.parametrize(
    ("wish", "field"),
    [
        ({}, "$"),
        ({"roles": []}, "$.roles"),
        ({"roles": ["root"]}, "$.roles[0]"),
        ({"roles": ["manager"], "queues": []}, "$.queues"),
        ({"roles": ["manager"], "queues": ["ok", "a b"]}, "$.queues[1]"),
        ({"roles": ["manager"], "queues": ["*" * 9]}, "$.queues[0]"),
        ({"roles": ["manager"], "queues": ["a"] * 17}, "$.queues"),
        ({"roles": ["admin"], "queues": ["a"]}, "$.queues"),
        ({"roles": ["admin"], "note": "x" * 129}, "$.note"),
    ],
)
async def test_access_key_with_invalid_fields_is_refused(wish: dict[str, Any], field: str) -> None:
    async with keyed_gateway() as node:
        refused = await ask(node, "POST", "/v1/keys", wish)
        assert (refused.status, refused["field"]) == (400, field)
        assert not node.client.asked


async def test_first_access_key_must_be_an_admin_key() -> None:
    async with keyed_gateway() as node:
        refused = await ask(node, "POST", "/v1/keys", {"roles": ["manager"]})
        assert (refused.status, refused["type"]) == (409, "urn:trimaran:first-admin")


async def test_invalid_access_key_id_is_refused(node: Gateway) -> None:
    assert (await asked(node, ADMIN, "GET", "/v1/keys/nope"))["field"] == "key"


# --- the seal key -----------------------------------------------------------------------------------------------------


async def test_seal_key_is_required_to_create_access_keys(tmp_path: Path) -> None:
    async with keyed_gateway(seal_key=tmp_path / "seal.key") as node:
        refused = await ask(node, "POST", "/v1/keys", {"roles": ["admin"]})
        assert (refused.status, refused["type"]) == (409, "urn:trimaran:no-seal-key")
        assert "trimaran keys seal-key" in refused["detail"]
        assert sealing.make(tmp_path / "seal.key")
        assert (await ask(node, "POST", "/v1/keys", {"roles": ["admin"]})).status == 201, "it need not be restarted"


async def test_wrong_seal_key_is_reported_and_authenticates_no_one(tmp_path: Path) -> None:
    sealing.make(tmp_path / "seal.key")
    async with keyed_gateway(seal_key=tmp_path / "seal.key") as node:
        make_key(node, ADMIN, SECRET, "admin")
        refused = await asked(node, ADMIN, "GET", "/v1/queues")
        assert (refused.status, refused["outcome"]) == (503, "not_done")
        assert "another seal key" in refused["detail"]
        health = await ask(node, "GET", "/readyz?verbose=1")
        assert (health.status, "seal key" in health["troubles"][0]) == (503, True)
        (tmp_path / "copy").write_bytes(SEAL.read_bytes())
        (tmp_path / "copy").replace(tmp_path / "seal.key")
        assert (await ask(node, "GET", "/readyz")).status == 200
        assert (await asked(node, ADMIN, "GET", "/v1/queues")).status == 200


def test_seal_key_is_created_once_and_readable_only_by_its_owner(tmp_path: Path) -> None:
    path = tmp_path / "new" / "seal.key"
    assert sealing.make(path)
    made = path.read_bytes()
    assert not sealing.make(path)
    assert path.read_bytes() == made
    assert path.stat().st_mode & 0o777 == 0o600
    assert [each.name for each in path.parent.iterdir()] == ["seal.key"]


@pytest.mark.parametrize("content", ["", "short", "é" * 44, "A" * 40])
def test_invalid_seal_key_file_is_reported(tmp_path: Path, content: str) -> None:
    (tmp_path / "seal.key").write_text(content)
    with pytest.raises(sealing.SealError, match="is not a seal key"):
        sealing.read(tmp_path / "seal.key")
    with pytest.raises(sealing.SealError, match="cannot be read"):
        sealing.read(tmp_path)


def test_sealed_secret_decrypts_only_for_its_own_key() -> None:
    one, other = sealing.Sealer(bytes(32)), sealing.Sealer(bytes(31) + b"x")
    sealed = one.seal(ADMIN, SECRET)
    assert one.open(ADMIN, sealed) == SECRET
    assert one.seal(ADMIN, SECRET) != sealed, "equal secrets look different"
    for sealer, key_id, content in (
        (other, ADMIN, sealed),
        (one, PRODUCER, sealed),
        (one, ADMIN, sealed[:-1]),
        (one, ADMIN, sealed[:8]),
        (one, ADMIN, b""),
        (one, ADMIN, sealed[:-1] + bytes([sealed[-1] ^ 1])),
    ):
        with pytest.raises(sealing.SealError):
            sealer.open(key_id, content)


async def test_list_queues_is_bound_to_the_patterns_of_its_key() -> None:
    assert grant("producer", "a*").bound(ListQueues()) == ListQueues(patterns=["a*"])
    assert Grant(None).bound(ListQueues()) == ListQueues()


async def test_metrics_cache_is_not_shared_between_keys_with_different_patterns(node: Gateway) -> None:
    make_key(node, PRODUCER, SECRET, "producer", "jobs")
    for name in ("jobs", "other"):
        assert (await asked(node, ADMIN, "PUT", f"/v1/queues/{name}", {})).status in (200, 201)
    for key, queues in ((ADMIN, {"jobs", "other"}), (PRODUCER, {"jobs"}), (ADMIN, {"jobs", "other"})):
        async with node.http.get("/metrics", headers={"Authorization": basic(key, SECRET)}) as answer:
            found = set(re.findall(r'^trimaran_queue_bytes\{queue="(\w+)"', await answer.text(), re.MULTILINE))
        assert found == queues
    async with node.http.get("/metrics") as answer:
        assert answer.status == 401


# --- Idempotency-Keys -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["/v1/transactions", "/v1/queues/jobs/messages"])
async def test_idempotency_key_is_scoped_to_its_access_key(node: Gateway, path: str) -> None:
    make_key(node, PRODUCER, SECRET, "producer")
    make_key(node, STRANGER, SECRET, "producer")
    for who in (PRODUCER, STRANGER):
        sends = [{"queue": "jobs", "messages": [{"body": who}]}]
        content = {"sends": sends} if path == "/v1/transactions" else {"body": who}
        first = await asked(node, who, "POST", path, content, Idempotency_Key="order-1")
        again = await asked(node, who, "POST", path, content, Idempotency_Key="order-1")
        assert first.status in (200, 201)
        assert again.document == first.document
    assert (await asked(node, ADMIN, "GET", "/v1/queues/jobs"))["ready"] == 2


# --- producers and consumers ------------------------------------------------------------------------------------------


async def test_manager_is_limited_to_registrations_that_match_its_patterns(
    node: Gateway,
) -> None:
    make_key(node, PRODUCER, SECRET, "manager", "b-*")
    for name in ("a-shop", "b-shop"):
        assert (await asked(node, ADMIN, "PUT", f"/v1/producers/{name}", {})).status == 201
    for method in ("GET", "PUT", "DELETE"):
        assert (await asked(node, PRODUCER, method, "/v1/producers/a-shop")).status == 403
    reported = await asked(node, PRODUCER, "GET", "/v1/producers")
    assert [each["id"] for each in reported["producers"]] == ["b-shop"]
    assert (await asked(node, PRODUCER, "DELETE", "/v1/producers/b-shop")).status == 204


async def test_access_key_roles_may_repeat() -> None:
    async with keyed_gateway() as node:
        made = await ask(node, "POST", "/v1/keys", {"roles": ["admin"] * 5})
        assert (made.status, made["roles"]) == (201, ["admin"])


async def test_readiness_is_reported_when_the_keys_cannot_be_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.api.monitoring.health.KEYS_TIMEOUT_S", 0.01)
    async with keyed_gateway() as node:
        make_key(node, ADMIN, SECRET, "admin")
        for method in ("submit", "read_local"):
            monkeypatch.setattr(node.client, method, lambda *_, **__: asyncio.Event().wait())
        assert (await ask(node, "GET", "/readyz")).status == 200
