"""Managing push targets through the native API."""

import asyncio
import time

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from tests.api.keys import basic, keyed_gateway
from tests.api.validated_requests import ask
from trimaran.api.push.endpoints import Endpoint
from trimaran.api.push.webhooks import new_secret, signature_headers

pytestmark = pytest.mark.slow

PATH = "/v1/queues/jobs/push"


def verifies(secret, body, headers):
    try:
        Webhook(secret).verify(body, dict(headers))
    except WebhookVerificationError:
        return False
    return True


@pytest.mark.parametrize("allow", ["", "public", "10.0.0.0/8"])
async def test_refusal_names_the_setting(hook, allow):
    async with keyed_gateway(push_allow=allow) as gateway:
        await ask(gateway, "PUT", "/v1/queues/jobs", {})
        response = await ask(gateway, "PUT", PATH, {"url": hook.url})
    assert (response.status, response["type"]) == (409, "urn:trimaran:push-not-allowed")
    assert "--push-allow" in response["detail"]


async def test_secrets_are_neither_stored_nor_shown_again(node, hook):
    url = hook.url.replace("//", "//user:hidden-password@") + "/private-path"
    secret = await node.target(url, headers={"X-Key": "hidden-value"})
    shown = [
        await node.ok("PUT", PATH, {"concurrency": 3}),
        await node.ok("GET", PATH),
        await node.ok("GET", "/v1/push-targets"),
    ]
    assert (shown[1]["url"], shown[1]["header_names"]) == (url.replace("hidden-password", "****"), ["X-Key"])
    assert not [each for each in (secret, "hidden") if each in str(shown)]
    kept = str([list(node.shard._store.scan(b"")), await node.ok("GET", "/v1/audit")])
    assert hook.url in kept
    assert not [each for each in (secret, "hidden", "private-path") if each in kept]


async def test_change_that_would_leak_or_lose_credentials_is_refused(node, hook):
    await node.target(hook.url.replace("//", "//user:password@"), headers={"X-Key": "x"})
    masked, other = (await node.ok("GET", PATH))["url"], hook.url.replace("127.0.0.1", "localhost")
    bodies = [{"url": masked}, {"url": other}, {"secret": "whsec_AAAA"}, {"secret": ""}, {"concurrency": 0}]
    fields = [(await ask(node, "PUT", PATH, body))["field"] for body in bodies]
    assert fields == ["$.url", "$.headers", "$.secret", "$.secret", "$.concurrency"]
    assert (await node.ok("PUT", PATH, {"url": other, "headers": {}}))["header_names"] == []


async def test_retried_requests_return_the_same_secret(node, hook):
    await node.ok("PUT", "/v1/queues/jobs", {})
    for method, path, body in (("PUT", PATH, {"url": hook.url}), ("POST", f"{PATH}/rotate-secret", {})):
        first, second = [await node.ok(method, path, body, Idempotency_Key=method) for _ in range(2)]
        assert first["secret"] == second["secret"]


async def test_concurrent_changes_and_a_replaced_queue_keep_the_target(node, hook):
    await node.target(hook.url)
    changes = {"concurrency": 3, "timeout_ms": 900, "format": "message"}
    await asyncio.gather(*(node.ok("PUT", PATH, {name: value}) for name, value in changes.items()))
    await node.ok("PUT", "/v1/queues/jobs", {})
    await node.ok("POST", "/v1/queues/jobs/purge")
    assert (await node.until("jobs/push")).items() > changes.items()


async def test_rotation_signs_with_every_secret_in_its_overlap(node, hook):
    secrets = [await node.target(hook.url)]
    for count, (overlap_ms, expected) in enumerate([(600_000, [1, 1]), (600_000, [1, 1, 1]), (0, [0, 0, 0, 1])], 1):
        secrets.append((await node.ok("POST", f"{PATH}/rotate-secret", {"overlap_ms": overlap_ms}))["secret"])
        await node.send("{}")
        post = await hook.wait_for(count)
        assert [verifies(each, post.body, post.headers) for each in secrets] == expected
    assert [(await ask(node, "POST", f"{PATH}/rotate-secret")).status for _ in range(5)] == [200] * 4 + [400]


def test_old_secret_stops_signing_when_its_overlap_ends():
    old = [(new_secret(), int(1000 * (time.time() + offset_s))) for offset_s in (-1, 600)]
    headers = signature_headers(Endpoint("", new_secret(), old_secrets=old), "id", b"{}")
    assert [verifies(secret, b"{}", headers) for secret, _ in old] == [False, True]


@pytest.mark.parametrize("status", [200, 410])
async def test_trial_request_is_signed_and_changes_nothing(node, hook, status):
    secret, hook.respond = await node.target(hook.url), lambda *_: status
    result = await node.ok("POST", f"{PATH}/test")
    assert (result["delivered"], result["status"], (await node.ok("GET", PATH))["state"]) == (
        status == 200,
        status,
        "active",
    )
    assert verifies(secret, hook.posts[0].body, hook.posts[0].headers)


async def test_node_without_keys_does_not_take_a_push_request_for_a_local_program(node):
    await node.target(f"http://127.0.0.1:{node.port}/v1/queues/jobs/purge")
    assert (await node.ok("POST", f"{PATH}/test", {"body": "{}"}))["status"] == 401


async def test_only_managers_of_the_queue_see_or_change_its_target(node, hook):
    await node.target(hook.url)
    admin = await node.ok("POST", "/v1/keys", {"roles": ["admin"]})
    requests = [
        *((each, PATH) for each in ("GET", "PUT", "DELETE")),
        *(("POST", f"{PATH}/{each}") for each in ("test", "resume", "rotate-secret")),
    ]
    for wanted in ({"roles": ["viewer", "producer", "consumer"]}, {"roles": ["manager"], "queues": ["other"]}):
        key = await node.ok("POST", "/v1/keys", wanted, Authorization=basic(admin["id"], admin["secret"]))
        header = basic(key["id"], key["secret"])
        assert {(await ask(node, *request, Authorization=header)).status for request in requests} == {403}
        assert hook.url not in str((await ask(node, "GET", "/v1/push-targets", Authorization=header)).document)
