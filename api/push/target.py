"""One version of a push target: its decrypted endpoint, its breaker, and the requests for its messages."""

from __future__ import annotations

import asyncio
import time

from trimaran.api.gateway.context import GatewayContext
from trimaran.api.push.breaker import Breaker
from trimaran.api.push.endpoints import open_endpoint
from trimaran.api.push.payloads import Message, Payload, SnsEncoder, SnsFormat, webhook_payload
from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.sender import Destination
from trimaran.api.push.stored_targets import UNREADABLE
from trimaran.storage.operations.push.commands import ReportPushHealth
from trimaran.storage.operations.push.queries import PushTargetInfo
from trimaran.storage.records.push import TargetState
from trimaran.storage.rules.dead_letters import backoff_ms
from trimaran.storage.settings import MINUTE_MS, SECOND_MS, Backoff, QueueSettings

DEFAULT_BACKOFF = Backoff(base_ms=5 * SECOND_MS, max_ms=60 * MINUTE_MS)
"""For a queue without a backoff, which would otherwise retry immediately."""
THROTTLED_DELAY_MS_MAX = 10 * SECOND_MS
"""The part of a Retry-After that delays the message itself, in case the pusher dies before it has stored the target's
pause. Only that pause lasts longer, because a resume can end it.
"""


class Target:
    """A change replaces this object, so the late results of the earlier version do not affect the new one."""

    def __init__(self, context: GatewayContext, sns: SnsFormat, info: PushTargetInfo) -> None:
        self._context = context
        self.sns = sns
        self.info = info
        self.record = info.target
        self.breaker = Breaker(info.target.health, time.monotonic(), time.time_ns() // 1_000_000)
        self._reported = (info.target.health.state, info.target.health.reason, self.breaker.paused_until_s)
        self._destination: Destination | None = None
        self._sns_encoder: SnsEncoder | None = None

    @property
    def url(self) -> str:
        """The endpoint's URL; empty until `open` has succeeded."""
        return "" if self._destination is None else self._destination.endpoint.url

    def open(self) -> Destination | None:
        """Return the destination. If the seal key cannot decrypt it, record a failure and return None."""
        if self._destination is None:
            endpoint = open_endpoint(self._context.seal_file, self.record)
            if endpoint is None:
                self.breaker.record(Result(Kind.BLOCKED, UNREADABLE), 0, time.monotonic(), is_probe=True)
                return None
            if self.breaker.reason == UNREADABLE:
                self.breaker.record(Result(Kind.DELIVERED, ""), 0, time.monotonic(), is_probe=True)
            self._destination = Destination(endpoint)
        return self._destination

    async def load_signer(self, destination: Destination) -> None:
        """Get the current key of SNS, if the target needs it, before messages are leased. Raises `ClusterError`."""
        if destination.endpoint.sns is not None:
            self._sns_encoder = await self.sns.encoder()

    async def payload(self, destination: Destination, message: Message) -> Payload:
        """Return the headers and the body of the request for a message."""
        if self._sns_encoder is None:
            return webhook_payload(self.record, destination.endpoint, message)
        return await asyncio.to_thread(self._sns_encoder, self.record.queue, destination.endpoint, message)

    def retry_delay_ms(self, token: int, message: Message, result: Result) -> int:
        """Return the delay after a failure. A nack's delay replaces the queue's backoff, so it must include that."""
        settings = QueueSettings(backoff=self.info.backoff or DEFAULT_BACKOFF)
        about = message.delivery.about
        delay_ms = max(
            backoff_ms(settings, message.delivery.attempt, token, message.id),
            min(result.pause_ms, THROTTLED_DELAY_MS_MAX),
        )
        if result.pause_ms or result.kind not in (Kind.FAILED, Kind.UNAVAILABLE):
            return delay_ms
        aside_ms = self.breaker.set_aside_ms(time.monotonic())
        # A message that has a group is set aside for at most a minute, because it may block the rest of its group.
        return max(delay_ms, min(aside_ms, MINUTE_MS) if about and about.group else aside_ms)

    @property
    def is_report_due(self) -> bool:
        """Whether the health differs from the stored one."""
        return self._health() != self._reported

    async def report(self) -> None:
        """Store the health. Raises `ClusterError`."""
        state, reason, paused_until_s = health = self._health()
        pause_ms = max(0, int(1000 * (paused_until_s - time.monotonic())))
        report = ReportPushHealth(self.record.queue, self.record.version, state, reason, pause_ms)
        await self._context.router.submit(report, timeout_ms=self._context.timeout_ms)
        self._reported = health

    def _health(self) -> tuple[TargetState, str, float]:
        return self.breaker.state(time.monotonic()), self.breaker.reason, self.breaker.paused_until_s
