"""The part of `AsyncQueue` that received messages depend on: the requests that settle them."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol
from urllib.parse import quote
from uuid import uuid4

from trimaran.client.base_client import BaseClient
from trimaran.client.batcher import Batcher
from trimaran.client.cached_settings import CachedSettings
from trimaran.client.codec import BodyCodec
from trimaran.client.errors import APIError, NotFound, TrimaranError
from trimaran.client.leases import RECEIPTS_MAX
from trimaran.client.nodes import Response
from trimaran.client.tracebacks import shorten

LEASE_S = 30.0
"""The lease of a consumer whose queue has a `lease_ms` of 0, as SQS allows."""
LEASE_AGE_S_MAX = 1.0
"""How long the queue's lease is cached."""
RECEIPT_BYTES = 40
ACKS_BYTES_MAX = 100_000
"""Size limit for a batch of acks, slightly below the nodes' limit for requests that carry no messages."""
OMIT_TRACEBACKS_S = 60.0
"""After a nack was refused because of its traceback, the client sends no tracebacks for this long."""
_CREATED_BY = {"queue-not-found": "create()", "push-target-not-found": "set_push_target(url)"}


class Ack(NamedTuple):
    """A receipt to ack, with the note to store."""

    receipt: str
    note: str | None


def ack_bytes(ack: Ack) -> int:
    """Estimate the encoded size of an ack."""
    return RECEIPT_BYTES if ack.note is None else 2 * RECEIPT_BYTES + 3 * len(ack.note)


class AckCarrier(Protocol):
    """A subscription that is about to receive by HTTP, which saves a request if it takes acks along."""

    def carry(self, receipts: list[str]) -> asyncio.Future[Response | None]:
        """Send the acks. The result is the response of an ack request, or None if they must be sent again."""


class BaseQueue[T]:
    """A queue's name and body codec, and the requests that settle its messages."""

    def __init__(self, client: BaseClient, name: str, body_type: type[T] | None) -> None:
        self.client = client
        self.name = name
        self.codec = BodyCodec(body_type)
        self.path = f"/v1/queues/{quote(name, safe='')}"
        self.acks: Batcher[Ack, bool | None] = Batcher(self._post_acks, ack_bytes, ACKS_BYTES_MAX)
        """Batches acks. A result is True if the ack succeeded, False if the lease was lost, and None if an earlier
        attempt, whose response was lost, may have acked the message.
        """
        self.ack_carriers: dict[AckCarrier, None] = {}
        self._settings = CachedSettings(client.nodes, self.path, LEASE_AGE_S_MAX)
        # The callers that wait for a read of the settings to start share that request.
        self.settings_reads: Batcher[None, dict[str, Any]] = Batcher(self._read_settings, lambda _: 0)
        self._omits_tracebacks_until_s = 0.0

    async def _read_settings(self, callers: Sequence[None]) -> list[dict[str, Any]]:
        return [(await self.client.nodes.request("GET", self.path)).document["settings"]] * len(callers)

    async def _with_lease(self, params: dict[str, Any]) -> dict[str, Any]:
        """Add the queue's lease to the fields of a receive, unless they have one. Extensions need its length too."""
        if "lease_ms" in params:
            return params
        try:
            settings = await self._settings.read()
        except NotFound as rejection:
            raise self._with_remedy(rejection) from None
        return params | {"lease_ms": settings["lease_ms"] or round(1000 * LEASE_S)}

    async def post_nack(self, params: dict[str, Any], traceback: str) -> Response:
        """Internal: send a nack with a traceback. If the nack is refused, send it again without the traceback.

        A proxy may refuse a request because of the size or the content of the traceback.
        """
        if not traceback or time.monotonic() < self._omits_tracebacks_until_s:
            return await self.post("nack", params, deduplicate=False)
        try:
            return await self.post("nack", params | {"traceback": shorten(traceback)}, deduplicate=False)
        except APIError as rejection:
            response = await self.post_nack(params, "")
            self._omits_tracebacks_until_s = time.monotonic() + OMIT_TRACEBACKS_S
            return response._replace(is_repeat=True) if rejection.outcome == "unknown" else response

    async def release(self, receipts: Sequence[str]) -> None:
        """Internal: return unprocessed messages for immediate redelivery, without counting an attempt."""
        params = {"reason": "prefetched but not processed", "delay_ms": 0, "failed": False}
        with suppress(TrimaranError):
            for start in range(0, len(receipts), RECEIPTS_MAX):
                await self.post_nack(params | {"receipts": receipts[start : start + RECEIPTS_MAX]}, "")

    async def post(
        self,
        action: str,
        params: Any = None,
        *,
        idempotency_key: str | None = None,
        deduplicate: bool = True,
        trace: dict[str, str] | None = None,
    ) -> Response:
        """Internal: send a POST request to one of the queue's routes, such as `ack` or `purge`."""
        try:
            return await self.client.nodes.request(
                "POST",
                f"{self.path}/{action}",
                params,
                idempotency_key=idempotency_key,
                deduplicate=deduplicate,
                trace=trace,
            )
        except NotFound as rejection:
            raise self._with_remedy(rejection) from None

    def _with_remedy(self, rejection: NotFound) -> NotFound:
        """If the queue or its push target does not exist, return an error that says how to create it in Python."""
        if (call := _CREATED_BY.get(rejection.error_type)) is None:
            return rejection
        overrides = {"detail": self.name, "remedy": f"Create it: client.queue({self.name!r}).{call}"}
        return NotFound(rejection.status, rejection.problem | overrides)

    async def _receive(self, params: dict[str, Any]) -> Response:
        idempotency_key = str(uuid4())
        try:
            return await self.post("receive", params, idempotency_key=idempotency_key)
        except asyncio.CancelledError:
            self.client.run_cleanup(self._release_cancelled_receive(params, idempotency_key))
            raise

    async def _release_cancelled_receive(self, params: dict[str, Any], idempotency_key: str) -> None:
        """Release the messages that a cancelled receive may have leased, by repeating it to obtain their receipts."""
        with suppress(TrimaranError):
            document, _ = await self.post("receive", params | {"wait_ms": 0}, idempotency_key=idempotency_key)
            await self.release([item["receipt"] for item in document["messages"]])

    async def _post_acks(self, acks: Sequence[Ack]) -> list[bool | None]:
        notes = {ack.receipt: ack.note for ack in acks if ack.note is not None}
        receipts = [ack.receipt for ack in acks]
        is_carried = bool(self.ack_carriers) and not notes
        response = await self.ack_carriers.popitem()[0].carry(receipts) if is_carried else None
        if response is None:
            params = {"receipts": receipts} | ({"notes": notes} if notes else {})
            response = await self.post("ack", params, deduplicate=False)
            response = response._replace(is_repeat=True) if is_carried else response
        document, is_repeat = response
        return [item["status"] == "acked" or (None if is_repeat else False) for item in document["results"]]
