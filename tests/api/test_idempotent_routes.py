"""Every route that writes takes effect once under its idempotency key, and a retry gets the first response."""

import re

import pytest

from tests.api.examples import example_cluster
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask
from trimaran.api.openapi.examples import EXAMPLE_KEY_ID
from trimaran.api.openapi.route import KEY
from trimaran.api.routes import ROUTES
from trimaran.storage import keys
from trimaran.storage.operations.queues import DeleteQueue, ListQueues
from trimaran.storage.operations.schedules import DeleteSchedule
from trimaran.storage.operations.topics import DeleteTopic

STORES_NOTHING = {
    *(f"POST {route.path}" for route in ROUTES if route.path.endswith("/check")),
    "POST /v1/queues/{queue}/await",
    "POST /v1/queues/{queue}/push/test",
    "POST /v1/shards/plan",
    "POST /v1/temporary-keys",
    "POST /v1/cluster/scrub",
}
SETS_A_STATE = {
    *(f"{method} /v1/cluster/members/{{member}}" for method in ("PUT", "PATCH", "DELETE")),
    *("PUT /v1/shards/change", "DELETE /v1/shards/change"),
    *("PUT /v1/cluster/level", "POST /v1/cluster/resync"),
    *("DELETE /v1/cluster/backup", "POST /v1/cluster/resume"),
    *("PUT /v1/cluster/encryption", "POST /v1/cluster/encryption/retire"),
}
"""Each of these names a state of the cluster. A repetition finds that state, and changes nothing."""
NEEDS_ITS_QUEUE = {
    *("POST /v1/queues/{queue}/receive", "GET /receive_message"),
    *("PUT /v1/queues/{queue}/push", "POST /v1/queues/{queue}/push/rotate-secret"),
}
"""The leases and the secrets in these responses are deleted with their queue."""
AWS = "POST /"
ADMIN = "TRIADMINADMINADMIN01"
AS_ADMIN = {"Authorization": basic(ADMIN, "secret")}


def test_every_route_that_writes_has_an_idempotency_key_or_needs_none():
    unkeyed = {f"{each.method} {each.path}" for each in ROUTES if each.method != "GET" and KEY not in each.parameters}
    assert unkeyed == STORES_NOTHING | SETS_A_STATE | {AWS}


async def more_work(node, repeat, headers):
    """Messages arrive, fail and die."""
    for queue, failure in (("orders", {"delay_ms": 60_000}), ("trips", {}), ("mails", {"give_up": True})):
        path = f"/v1/queues/{queue}"
        await ask(node, "POST", f"{path}/messages", {"messages": [{"body": "later"}] * 2}, **headers)
        received = await ask(node, "POST", f"{path}/receive", {"max": 2}, **headers)
        leases = [each["receipt"] for each in received.document.get("messages", [])]
        await ask(node, "POST", f"{path}/nack", {"receipts": leases, **failure}, **headers)


async def same_request_by_another_client(node, repeat, headers):
    await repeat(node, "another")


async def deletion_of_everything(node, repeat, headers):
    queues = (await node.client.submit(ListQueues(), timeout_ms=1000)).outcome.queues
    for operation in (DeleteSchedule("digest"), DeleteTopic("shop"), *(DeleteQueue(each.queue) for each in queues)):
        await node.client.submit(operation, timeout_ms=1000)


async def other_settings(node, repeat, headers):
    """Another client undoes the changes of queues, and changes a further setting."""
    settings = {"lease_ms": 1000, "wait_ms": 1000, "paused": False}
    assert (await ask(node, "PATCH", "/v1/queues/orders", settings, **headers)).status in (200, 404)


def resources(node):
    """Return the stored records, except the clock and the sessions, which every log entry changes."""
    ignored = (keys.SHARD_KEY, keys.SESSIONS, b"o")
    return {key: value for key, value in node.client.store.scan(b"") if key[:1] not in ignored}


def comparable(answer):
    """A retried receive reports the time that is left of its leases."""
    document = answer.document
    if isinstance(document, dict):
        document = {name: value for name, value in document.items() if name != "lease_remaining_ms"}
    return answer.status, document


async def send_twice(copy, route, example, body, change):
    """Return the first response, the response to the retry on another node, and whether the retry had an effect."""
    headers = {} if example.is_run else AS_ADMIN
    path = example.path.replace("dry_run=true", "dry_run=false")
    if isinstance(body, dict) and body.get("dry_run"):
        body = body | {"dry_run": False}

    def request(node, key):
        return ask(node, route.method, path, body, Idempotency_Key=key, **headers)

    async with copy() as node, keyed_gateway(client=node.client, push_allow="loopback") as other:
        await node.client.time_out_polls()
        if headers:
            make_key(node, ADMIN, "secret", "admin")
            for key_id in (EXAMPLE_KEY_ID, *re.findall(r"TRI\w{17}", str(body))):
                make_key(node, key_id, "secret", "consumer")
        first = await request(node, "once")
        assert first.status < 300, (path, first.document)
        node.client.pass_time(1)
        await change(node, request, headers)
        before = resources(node)
        return comparable(first), comparable(await request(other, "once")), resources(node) != before


@pytest.mark.slow
@pytest.mark.parametrize("change", [more_work, same_request_by_another_client, other_settings, deletion_of_everything])
async def test_every_keyed_route_takes_effect_once_and_repeats_its_response_on_another_node(change):
    faults = []
    async with example_cluster() as (copy, endpoint):
        for route in filter(lambda each: KEY in each.parameters, ROUTES):
            line = f"{route.method} {route.path}"
            for example in filter(lambda each: each.status < 300, route.examples):
                body = endpoint.from_example(example.body)
                first, second, had_effect = await send_twice(copy, route, example, body, change)
                if first[1] == {"messages": []}:
                    continue  # a receive without messages had no effect, so its retry is a new request
                if had_effect:
                    faults.append(f"{line} took effect again")
                if second != first and not (change is deletion_of_everything and line in NEEDS_ITS_QUEUE):
                    faults.append(f"{line}: {first} became {second}")
    assert not faults, "\n".join(faults)
