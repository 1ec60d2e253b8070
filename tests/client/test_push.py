"""Push targets in the Python client. The blocking methods call the asynchronous ones."""

import asyncio
from datetime import timedelta
from types import MappingProxyType

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from tests.api.push_endpoint import SNS_QUEUE, pushing, subscribe
from trimaran import Client, Conflict, NotFound
from trimaran.api.openapi.examples import PUSH_SECRET


@pytest.mark.slow
async def test_push_target_is_set_tested_rotated_and_deleted():
    def use():
        with Client(f"http://127.0.0.1:{node.port}") as client:
            mails = client.queue("mails").create()
            first = mails.set_push_target(endpoint.url, timeout=2.5, headers=MappingProxyType({"X-Team": "shop"}))
            secrets = first.pop("secret"), mails.rotate_push_secret()
            assert (first["timeout_ms"], first["header_names"]) == (2500, ["X-Team"])
            assert mails.test_push_target("[1]")["delivered"]
            assert [Webhook(each).verify(*endpoint.requests[0]) for each in secrets] == [[1], [1]]
            assert mails.rotate_push_secret(overlap=timedelta(0), secret=PUSH_SECRET) == PUSH_SECRET
            endpoint.status = 503
            assert mails.test_push_target()["status"] == 503
            Webhook(PUSH_SECRET).verify(*endpoint.requests[1])
            with pytest.raises(WebhookVerificationError):
                Webhook(secrets[1]).verify(*endpoint.requests[1])
            changed = mails.set_push_target(headers={})
            assert changed == mails.push_target() == first | {"header_names": [], "revision": changed["revision"]}
            assert client.push_targets() == [mails.push_target()]
            mails.delete_push_target()
            with pytest.raises(NotFound, match=r"queue\('mails'\).set_push_target"):
                mails.push_target()

    async with pushing() as (node, endpoint):
        await asyncio.to_thread(use)


async def test_push_queue_of_an_sns_subscription_is_operated():
    def use():
        with Client(f"http://127.0.0.1:{node.port}") as client:
            queue = client.queue(SNS_QUEUE)
            assert [each["state"] for each in client.push_targets()] == ["disabled"]
            queue.resume_push_target()
            assert queue.push_target()["state"] == "active"
            queue.pause()
            assert queue.dead_letter_counts() == {"HTTP 500": 1}
            assert queue.retry(1)[0] == SNS_QUEUE
            assert queue.purge() == 1
            with pytest.raises(Conflict, match="SNS"):
                queue.delete_push_target()

    async with pushing() as (node, endpoint):
        await subscribe(node, endpoint)
        await asyncio.to_thread(use)
