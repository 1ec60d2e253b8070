"""The applications to which the cluster posts: a FIFO queue with a push target, and an HTTP subscription of SNS.

Both deliver to endpoints inside the sandbox, which reject a tenth of the requests. Every message must be accepted, and
groups must stay in order. `standardwebhooks` verifies each request of the target, whose secret rotates with and without
an overlap. Its queue is often paused with a backlog, which then goes through the next procedure. After the seal key is
replaced, the target is set again with its URL, header and a new secret, and the endpoint is subscribed again. Failed
responses are stored, and the backoff is ended with `retry-now`.
"""

import base64
import json
import random
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import NamedTuple
from unittest.mock import patch

from aiohttp import web
from standardwebhooks import Webhook, WebhookVerificationError

from tests.chaos.network import HUB
from tests.lifetime.applications import YEAR_DAYS, Application
from tests.lifetime.aws import Aws, encode_attributes
from tests.lifetime.client import Client, decode
from tests.lifetime.contents import BODY_BYTES_MAX, KIB, TAG, Content, aws_content
from tests.lifetime.model import TargetModel
from tests.lifetime.queues import HOUR_S, Queue
from tests.lifetime.violation import Violation, until_none

PATH, HEADER, HEADER_VALUE = "/confidential-push-url", "x-api-key", "confidential-push-header"
SECRET_START, RESPONSE = b"confidential-push-secret", b"confidential-push-response"
SEALED = {
    "a push URL": PATH.encode(),
    "a push header": HEADER_VALUE.encode(),
    "a push secret": base64.b64encode(SECRET_START),
    "a decoded push secret": SECRET_START,
    "a push response": RESPONSE,
}
"""Markers that no file may contain, even without encryption."""
TIMEOUT_MS = 2000
"""After a crash, messages in flight return 10 s later than this."""
REJECTED_SHARE, ROTATION_STEPS = 0.1, 3


class Post(NamedTuple):
    headers: dict[str, str]
    body: bytes
    is_accepted: bool


class Receiver(Application):
    """Has an endpoint on the workstation, which records all requests and rejects some."""

    needs_recent_release = True

    async def create(self) -> None:
        await super().create()
        self._posts: list[Post] = []
        app = web.Application(client_max_size=8 * BODY_BYTES_MAX)
        app.router.add_post(PATH, self._record)
        self._runner = web.AppRunner(app, access_log=None)
        await self._runner.setup()
        await web.TCPSite(self._runner, HUB, 0).start()
        self.url = f"http://{HUB}:{self._runner.addresses[0][1]}{PATH}"

    async def _record(self, request: web.Request) -> web.Response:
        headers = {name.lower(): value for name, value in request.headers.items()}
        post = Post(headers, await request.read(), random.random() >= REJECTED_SHARE)
        self._posts.append(post)
        return web.Response(status=204) if post.is_accepted else web.Response(status=500, body=RESPONSE)

    def take_posts(self) -> list[Post]:
        posts, self._posts = self._posts, []
        return posts


class WebhookReceiver(Receiver):
    """Between steps its queue is empty or paused, so the model is exact, and backlogs outlast procedures."""

    async def step(self) -> None:
        (queue,), site = self.queues, self.client.site
        if queue.model.target is None or queue.model.target.seal_key != site.seal_key_number:
            await self._set_target(queue)
        elif self.steps % ROTATION_STEPS == 0:
            await self._rotate_secret(queue, queue.model.target)
        await self._send(queue)
        await self.finish()
        if self.rng.random() < 0.4:  # not always: a change of settings would wake a pusher that has lost the target
            await self._set_paused(queue, is_paused=True)
            await self._send(queue)

    async def finish(self) -> str:
        (queue,) = self.queues
        if queue.model.target is None:
            return ""
        if queue.model.target.is_paused:
            if self.take_posts():
                raise Violation(f"queue {queue.name}: early: a message was posted during a pause")
            await self._set_paused(queue, is_paused=False)
        await until_none(lambda: self._retry_remaining(queue), f"the messages of {queue.name} are pushed")
        posts = self.take_posts()
        for post in posts:
            self._check_headers(post, queue.model.target)
        queue.model.pushed([(decode(json.loads(post.body)), post.is_accepted) for post in posts], queue.now_s())
        self.client.requests["webhook"] += len(posts)
        return ""

    async def _retry_remaining(self, queue: Queue) -> object:
        await self.client.request("POST", f"{queue.path}/retry-now", {})
        return await self.client.listing(queue.name)

    async def _send(self, queue: Queue) -> None:
        await queue.send([{"group": self.rng.choice("abc")} for _ in self.batch()])

    async def _set_paused(self, queue: Queue, *, is_paused: bool) -> None:
        await self.client.request("PATCH", queue.path, {"paused": is_paused})
        queue.model.target.is_paused = is_paused

    def _new_secret(self) -> str:
        return f"whsec_{base64.b64encode(SECRET_START + self.rng.randbytes(9)).decode()}"

    async def _set_target(self, queue: Queue) -> None:
        """After the seal key was replaced, only the sealed fields must be given again."""
        old, secret = queue.model.target, self._new_secret()
        request = {"url": self.url, "headers": {HEADER: HEADER_VALUE}, "secret": secret}
        if old is None:
            await self.client.request("PATCH", queue.path, {"backoff": {"base_ms": 100, "max_ms": 100}})
            request |= {"timeout_ms": TIMEOUT_MS, "format": "message"}
        await self.client.request("PUT", f"{queue.path}/push", request)
        queue.model.target = TargetModel(self.client.site.seal_key_number, secret, bool(old and old.is_paused))

    async def _rotate_secret(self, queue: Queue, target: TargetModel) -> None:
        """Rotate with and without an overlap in turn. An overlap also ends when days pass."""
        overlap_s = 0 if target.overlap_until_s > queue.now_s() else 12 * HOUR_S
        target.old_secret, target.secret = target.secret, self._new_secret()
        target.rotated_s, target.overlap_until_s = queue.now_s(), queue.now_s() + overlap_s
        request = {"secret": target.secret, "overlap_ms": overlap_s * 1000}
        await self.client.request("POST", f"{queue.path}/push/rotate-secret", request)

    def _check_headers(self, post: Post, target: TargetModel) -> None:
        if post.headers.get(HEADER) != HEADER_VALUE or not self._verifies(post, target.secret):
            raise Violation(f"queue {self.name}: a request lacks the target's header or signature: {post.headers}")
        clocks = self.client.site.clocks
        overlaps = target.overlap_until_s > clocks.now_s()
        is_predictable = clocks.settled_s <= target.rotated_s  # the overlap ends by the sending node's wall clock
        if target.old_secret and is_predictable and self._verifies(post, target.old_secret) != overlaps:
            raise Violation(f"queue {self.name}: the previous secret {'no longer' if overlaps else 'still'} signs")

    def _verifies(self, post: Post, secret: str) -> bool:
        with patch("standardwebhooks.webhooks.datetime", wraps=datetime) as clock:
            for offset_s in self.client.site.clocks.shown_offsets_s:
                clock.now.return_value = datetime.now(UTC) + timedelta(seconds=offset_s)
                with suppress(WebhookVerificationError):
                    Webhook(secret).verify(post.body, post.headers, json_parse=False)
                    return True
        return False


class SnsReceiver(Receiver):
    """Subscribes and confirms, and in each step waits for the notifications that it has published."""

    name = "hooks"
    _POLICY = json.dumps({"healthyRetryPolicy": {"minDelayTarget": 1, "maxDelayTarget": 1, "numRetries": 50}})

    def __init__(self, client: Client, rng: random.Random) -> None:
        super().__init__(client, rng)
        self._aws, self._topic, self._seal_key = Aws(client), "", 0
        self._published: dict[str, Content] = {}
        self._awaited: set[str] = set()
        """The tags of the notifications, or the type of the confirmation, that the endpoint has yet to accept."""

    async def step(self) -> None:
        if self._seal_key != self.client.site.seal_key_number:
            await self._subscribe()
        content = aws_content(self.rng, 256 * KIB)
        self._published[content.attributes[TAG]] = content
        message = {"Message": content.body, "MessageAttributes": encode_attributes(content)}
        if await self._aws.attempt("sns", "publish", TopicArn=self._topic, **message):
            self._awaited.add(content.attributes[TAG])
        await until_none(self._missing, "the SNS endpoint gets its notification")

    async def _subscribe(self) -> None:
        """A subscription stays confirmed when the seal key is replaced. Every backup is newer than both events."""
        if not self._topic:
            self._topic = (await self._aws.call("sns", "create_topic", Name=self.name))["TopicArn"]
            self._awaited.add("SubscriptionConfirmation")
        subscription = {"Protocol": "http", "Endpoint": self.url, "Attributes": {"DeliveryPolicy": self._POLICY}}
        await self._aws.call("sns", "subscribe", TopicArn=self._topic, **subscription)
        await until_none(self._missing, "the SNS endpoint is asked to confirm")
        self._seal_key = self.client.site.seal_key_number

    async def _missing(self) -> set[str]:
        for document in [json.loads(post.body) for post in self.take_posts() if post.is_accepted]:
            if document["Type"] == "Notification":
                self._check(document)
            elif document["Type"] in self._awaited:
                await self._aws.call("sns", "confirm_subscription", TopicArn=self._topic, Token=document["Token"])
                self._awaited.remove(document["Type"])
        return self._awaited

    def _check(self, notification: dict) -> None:
        attributes = {name: each["Value"] for name, each in notification["MessageAttributes"].items()}
        if (content := Content(notification["Message"], attributes)) != self._published.get(attributes[TAG]):
            raise Violation(f"topic {self.name}: altered: {content} was not published")
        self._awaited.discard(attributes[TAG])
        self.client.requests["notification"] += 1


def push_applications(client: Client, seed: str) -> list[Application]:
    queue = Queue(client, random.Random(f"{seed}/webhooks"), "webhooks.fifo", YEAR_DAYS, fifo=True)
    return [WebhookReceiver(client, queue.rng, queue), SnsReceiver(client, random.Random(f"{seed}/hooks"))]
