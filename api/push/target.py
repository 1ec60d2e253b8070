"""One version of a push target: its decrypted endpoint, its flow control, and the requests for its messages."""

import asyncio
import time
from collections.abc import MutableSet

from trimaran.api.gateway.context import GatewayContext
from trimaran.api.push.circuit_breaker import CircuitBreaker
from trimaran.api.push.endpoints import open_endpoint
from trimaran.api.push.flow_control import FlowControl
from trimaran.api.push.payloads import Message, Payload, SnsEncoder, SnsFormat, webhook_payload
from trimaran.api.push.responses import Kind, Result
from trimaran.api.push.sender import Destination
from trimaran.api.push.stored_targets import SLOWED, UNREADABLE
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.push.commands import ReportPushHealth
from trimaran.storage.operations.push.queries import PushTargetInfo
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records.push import TargetState
from trimaran.storage.rules.releases import backoff_ms
from trimaran.storage.settings import MINUTE_MS, SECOND_MS, Backoff

DEFAULT_BACKOFF = Backoff(base_ms=5 * SECOND_MS, max_ms=60 * MINUTE_MS)
"""The default for a queue that has no backoff setting. Without a backoff, failed messages would be retried at once."""
THROTTLED_DELAY_MS_MAX = 10 * SECOND_MS
"""The longest time for which a Retry-After header delays a new message, if the header also pauses the whole target.

The message needs a delay of its own because the pusher may die before it has stored the target's pause in the cluster.
The next pusher would then send the message again at once.

The delay is capped because a user may end the target's pause early, which does not end the delays of messages.
"""


class Target:
    """One version of a push target.

    Each change of the target creates a new `Target` object. The results of requests that are still in flight go to the
    old object, so they do not affect the new version.
    """

    def __init__(
        self, context: GatewayContext, sns: SnsFormat, info: PushTargetInfo, outages: MutableSet[CircuitBreaker]
    ) -> None:
        """`outages` is the node's shared set of the circuit breakers that are currently in an outage."""
        self._context = context
        self.sns = sns
        self.info = info
        self.record = info.target
        self.outages = outages
        self.flow = FlowControl(info.target.health, time.monotonic(), time.time_ns() // 1_000_000, outages)
        self.is_fifo: bool | None = None
        """Whether the target's queue is a FIFO queue. It is None until `prepare` has succeeded."""
        self._reported = (info.target.health.state, info.target.health.reason, self.flow.paused_until_s)
        self._destination: Destination | None = None
        self._sns_encoder: SnsEncoder | None = None

    @property
    def url(self) -> str:
        """The endpoint's URL; empty until `open` has succeeded."""
        return "" if self._destination is None else self._destination.endpoint.url

    def open(self) -> Destination | None:
        """Decrypt the target's endpoint, and return it as a `Destination`.

        If this node's seal key cannot decrypt the endpoint, record a failure in the target's health and return None.
        """
        if self._destination is None:
            endpoint = open_endpoint(self._context.seal_file, self.record)
            if endpoint is None:
                self._record(Result(Kind.BLOCKED, UNREADABLE))
                return None
            if self.flow.reason == UNREADABLE:
                self._record(Result(Kind.DELIVERED, ""))
            self._destination = Destination(endpoint)
        return self._destination

    def _record(self, result: Result) -> None:
        self.flow.record_result(result, 0, time.monotonic(), is_retry=False)

    async def prepare(self, destination: Destination) -> None:
        """Find out whether the queue is FIFO and, for an SNS subscription, load the current signing key.

        Call this before leasing messages. Raises `ClusterError`.
        """
        if self.is_fifo is None:
            query = GetQueue(self.record.queue)
            queue = (await self._context.router.submit(query, timeout_ms=self._context.timeout_ms)).outcome
            if isinstance(queue, Refused):
                raise ClusterError("not_done", queue.code)
            self.is_fifo = queue.settings.fifo
        if destination.endpoint.sns is not None:
            self._sns_encoder = await self.sns.encoder()

    async def payload(self, destination: Destination, message: Message) -> Payload:
        """Return the headers and the body of the request for a message."""
        if self._sns_encoder is None:
            return webhook_payload(self.record, destination.endpoint, message)
        return await asyncio.to_thread(self._sns_encoder, self.record.queue, destination.endpoint, message)

    def retry_delay_ms(self, token: int, message: Message, result: Result, *, is_retry: bool) -> int:
        """Return how long a message should wait after a failed request.

        A delay that is given in a nack replaces the queue's backoff. This method therefore computes the backoff itself,
        and returns at least that much.
        """
        attempt = message.delivery.attempt
        sns = self._destination.endpoint.sns if self._destination else None
        if sns is not None and sns.retry_delays_s:
            delay_ms = SECOND_MS * sns.retry_delays_s[min(attempt, len(sns.retry_delays_s)) - 1]
        else:
            delay_ms = backoff_ms(self.info.backoff or DEFAULT_BACKOFF, attempt, token, message.id)
        pause_ms = result.pause_ms
        if pause_ms and self.flow.is_suspended(time.monotonic()):
            # The whole target is paused. If this request was already a retry, delay its message until one second after
            # the pause ends, so that other messages are tried first.
            pause_ms = pause_ms + SECOND_MS if is_retry else min(pause_ms, THROTTLED_DELAY_MS_MAX)
        return max(delay_ms, result.delay_ms, pause_ms)

    @property
    def is_report_due(self) -> bool:
        """Whether the target's current health differs from the health that was last stored in the cluster."""
        return self._health() != self._reported

    async def report(self) -> None:
        """Store the target's current health in the cluster. Raises `ClusterError`."""
        health = self._health()
        state, reason, paused_until_s = health
        pause_ms = max(0, int(1000 * (paused_until_s - time.monotonic())))
        report = ReportPushHealth(self.record.queue, self.record.version, state, reason, pause_ms)
        await self._context.router.submit(report, timeout_ms=self._context.timeout_ms)
        self._reported = health

    def _health(self) -> tuple[TargetState, str, float]:
        now_s = time.monotonic()
        state = self.flow.state(now_s)
        is_slowed = state == "active" and self.flow.is_slowed(now_s)
        return state, SLOWED if is_slowed else self.flow.reason, self.flow.paused_until_s
