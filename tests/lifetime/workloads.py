"""Applications with the least privilege: one has a key with separate grants, and one has only temporary keys.

Both consume one queue and send to another in a transaction, and must be refused in the other direction. One has a
permanent key. The other exchanges tokens of an issuer in the sandbox for keys of 3 s, uses each on any node until it is
refused, and repeats every transaction under its next key. While the clocks are right, a key must expire neither early
nor late. In `lose_issuer` a node restarts during an outage of the issuer, and in `rotate_issuer_key` the issuer
replaces its signing key.
"""

import copy
import random
import time
import uuid
from typing import Any, NamedTuple

import aiohttp

from tests.lifetime.applications import YEAR_DAYS, Application
from tests.lifetime.client import Client, encode
from tests.lifetime.issuer import ISSUER_NAME, KEY_LIFETIME_S
from tests.lifetime.machine import Machine
from tests.lifetime.queues import Queue
from tests.lifetime.violation import Violation
from trimaran.api.identity.issuers import REFETCH_INTERVAL_S

SUBJECT = "system:serviceaccount:shop:parcels"
RETRY = 0, None
"""The result of an attempt that `Client.request` repeats."""


class RestrictedClient(Client):
    """Uses a key of its own in place of the admin's. Only for HTTP: a stream would have the admin's key."""

    def __init__(self, admin: Client) -> None:
        super().__init__(admin.site)
        self.requests, self._admin = admin.requests, admin
        self._key: dict[str, Any] = {}
        self._seal_key = 0

    async def prepare(self, grants: list[dict]) -> None:
        """Create the key, and again after the seal key was replaced. Every backup is newer than both events."""
        if self._seal_key != self.site.seal_key_number:
            self._key = await self._admin.request("POST", "/v1/keys", {"grants": grants})
            self._seal_key = self.site.seal_key_number

    def renew(self) -> None:
        """Make the next request use another temporary key. A permanent one stays."""

    async def _by_http(self, machine: Machine, *request: Any) -> tuple[int, Any]:
        return await self._with_key(self._key, machine, *request)

    async def _with_key(self, key: dict[str, Any], machine: Machine, *request: Any) -> tuple[int, Any]:
        *others, headers = request
        authorization = {"Authorization": aiohttp.encode_basic_auth(key["id"], key["secret"])}
        return await super()._by_http(machine, *others, headers | authorization)


class HeldKey(NamedTuple):
    """A temporary key, and the real times between which it was issued."""

    key: dict[str, Any]
    requested_s: float
    received_s: float


class TemporaryClient(RestrictedClient):
    """Uses each temporary key until a node refuses it, and checks the time of that while the clocks are right."""

    def __init__(self, admin: Client) -> None:
        super().__init__(admin)
        self._held: HeldKey | None = None
        self.expired = 0

    async def prepare(self, grants: list[dict]) -> None:
        """Create the key once. A new seal key ends its temporary keys, but the operator need not do anything."""
        if not self._key:
            trusts = [{"issuer": ISSUER_NAME, "claim": "sub", "value": SUBJECT}]
            self._key = await self._admin.request("POST", "/v1/keys", {"grants": grants, "trusts": trusts})
        if self._seal_key != self.site.seal_key_number:
            self._held, self._seal_key = None, self.site.seal_key_number

    def renew(self) -> None:
        self._held = None

    @property
    def key_id(self) -> str:
        return self._key["id"]

    def token(self) -> str:
        return self.site.issuer.token(SUBJECT, self.site.clocks.wall_s())

    async def exchange(self, machine: Machine, token: str = "") -> tuple[int, Any]:
        request = {"key": self._key["id"], "token": token or self.token()}
        return await self.site.call(machine, "POST", "/v1/temporary-keys", request)

    async def _by_http(self, machine: Machine, *request: Any) -> tuple[int, Any]:
        clocks = self.site.clocks
        if self._held is None:
            requested_s, began_s = clocks.now_s(), time.monotonic()
            issuing = random.choice(self.site.members)
            status, response = await self.exchange(issuing)
            may_lack_signing_key = began_s < self.site.issuer.rotated_s + REFETCH_INTERVAL_S
            if status in (0, 503) or (status == 401 and (may_lack_signing_key or clocks.settled_s > requested_s)):
                return RETRY
            if status != 201:
                raise Violation(f"{issuing.name} refused a valid token with {status}: {response}")
            self._held = HeldKey(response, requested_s, clocks.now_s())
        held, began_s = self._held, clocks.now_s()
        status, response = await self._with_key(held.key, machine, *request)
        is_predictable = clocks.settled_s <= held.requested_s  # a key expires by each node's wall clock
        if status == 401 and response["type"].endswith("key-expired"):
            if is_predictable and clocks.now_s() < held.requested_s + KEY_LIFETIME_S:
                raise Violation(f"early: {machine.name} refused a temporary key before its expiry")
            self._held, self.expired = None, self.expired + 1
            return RETRY
        if (
            200 <= status < 300 and is_predictable and began_s > held.received_s + KEY_LIFETIME_S + 1
        ):  # it is rounded up
            raise Violation(
                f"{machine.name} accepted a temporary key {began_s - held.received_s:.0f} s after its issue"
            )
        return status, response


class Forwarding(Application):
    """Consumes one queue and sends to another in one transaction. Its key allows nothing in the other direction."""

    needs_recent_release = True

    def __init__(self, admin: Client, worker: RestrictedClient, seed: str, name: str) -> None:
        rng = random.Random(f"{seed}/{name}")
        super().__init__(admin, rng, *(Queue(admin, rng, f"{name}-{end}", YEAR_DAYS) for end in ("new", "done")))
        self.worker = worker

    async def step(self) -> None:
        first, second = self.queues
        await self.worker.prepare(
            [{"roles": ["consumer"], "queues": [first.name]}, {"roles": ["producer"], "queues": [f"{second.name}*"]}]
        )
        await first.send([{}])
        as_worker = copy.copy(first)  # it shares the model
        as_worker.client = self.worker
        if received := await as_worker.receive(may_subscribe=False):
            await self._forward([first.model.messages.pop(each).receipt for each in received])
        await second.consume()

    async def _forward(self, receipts: list[str]) -> None:
        first, second = self.queues
        result, acks = second.message(second.content()), [{"queue": first.name, "receipts": receipts}]
        messages = [encode(result.content, "json")]
        await self._check_refused(f"{first.path}/messages", {"messages": messages})
        await self._check_refused(f"{second.path}/receive", {})
        await self._check_refused(
            "/v1/transactions", {"acks": acks, "sends": [{"queue": first.name, "messages": messages}]}
        )
        transaction, key = {"acks": acks, "sends": [{"queue": second.name, "messages": messages}]}, uuid.uuid4().hex
        await self.worker.request("POST", "/v1/transactions", transaction, "transaction", key=key)
        self.worker.renew()  # a retry must take effect once, also under the next key
        await self.worker.request("POST", "/v1/transactions", transaction, "transaction", key=key)
        second.model.arriving.append(result)
        await second.identify_arrivals()

    async def _check_refused(self, path: str, document: dict) -> None:
        if await self.worker.request("POST", path, document, allowed=(403,)) != 403:
            raise Violation(f"POST {path} succeeded with a key that has no grant for it")


class Federated(Forwarding):
    """The same with temporary keys."""

    worker: TemporaryClient

    async def finish(self) -> str:
        if self.worker.expired:
            return ""
        await self.worker.request("GET", self.queues[0].path)
        return "no temporary key has expired"


def workload_applications(client: Client, seed: str) -> list[Application]:
    return [
        Forwarding(client, RestrictedClient(client), seed, "claims"),
        Federated(client, TemporaryClient(client), seed, "parcels"),
    ]
