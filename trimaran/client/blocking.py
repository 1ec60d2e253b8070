"""The blocking interface: wrappers that run the asyncio classes on a background thread."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Any, Self, Unpack, overload

from trimaran.client.background import ASYNC_CLIENTS, CLIENTS, LOOP
from trimaran.client.blueprint import Arguments, Blueprint, PortableClient
from trimaran.client.client import RETRY_TIMEOUT_S, AsyncClient
from trimaran.client.credentials import TemporaryKey
from trimaran.client.errors import NotFound
from trimaran.client.messages import AsyncMessage, AsyncTransaction, BaseMessage
from trimaran.client.options import Changes, Duration, Options, PushOptions, Settings
from trimaran.client.outgoing import Outgoing
from trimaran.client.queue_watch import QueueOutcome, QueueProgress, QueueWatch
from trimaran.client.queues import SECRET_OVERLAP_S, AsyncQueue
from trimaran.client.receiver import Receiver
from trimaran.client.redriven import Redriven
from trimaran.client.schedules import AsyncSchedule, ScheduleOptions
from trimaran.client.sent import Published, message_ids, read_published
from trimaran.client.subscription import WAIT_S, receive_params
from trimaran.client.topics import AsyncTopic
from trimaran.client.transport.direct import DirectConnection


class Client(PortableClient):
    """A blocking client for a Trimaran cluster, for scripts, threads, Django and Flask.

        with Client("http://a:7700,http://b:7700") as client:
            client.queue("orders").create().send("sloop")

    It has the same methods and the same failover as `AsyncClient`. It is thread-safe, and can be passed to a
    child process.

    Args:
        urls: Comma-separated node URLs. Defaults to the environment variable `TRIMARAN_URL`. If that is not set, the
            addresses of the development cluster that `trimaran local` starts are used.
        key: An access key, as `ID:SECRET`, or a `TemporaryKey`. Defaults to the environment variable `TRIMARAN_KEY`.
            Alternatively, set `TRIMARAN_KEY_ID` and `TRIMARAN_TOKEN_FILE` to use a `TemporaryKey`.
        ca: The path of the CA certificate to trust for HTTPS. Defaults to `TRIMARAN_CA`.
        retry_timeout: How long to retry a failing request before raising `Unavailable`.
        stream: Whether to use a WebSocket if the node supports it. A WebSocket is faster than HTTP requests. Defaults
            to the environment variable `TRIMARAN_STREAM`, or to true if that is not set.

    Raises:
        ValueError: A URL, the key or `TRIMARAN_STREAM` is malformed, or the CA file does not exist.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | TemporaryKey | None = None,
        ca: str | None = None,
        retry_timeout: Duration = RETRY_TIMEOUT_S,
        stream: bool | None = None,
    ) -> None:
        self._initialize(Arguments(urls, key, ca, retry_timeout, stream).resolve())

    def _open(self, blueprint: Blueprint) -> None:
        LOOP.check_fork()
        self.core = AsyncClient.from_blueprint(blueprint)
        CLIENTS.add(self)

    @property
    def blueprint(self) -> Blueprint:
        """Internal: the client's current settings."""
        return self.core.blueprint

    @property
    def core(self) -> AsyncClient:
        """The underlying `AsyncClient`, which runs on the background loop."""
        LOOP.check_fork()
        return self._core

    @core.setter
    def core(self, core: AsyncClient) -> None:
        ASYNC_CLIENTS.discard(core)
        self._core = core
        self._direct = DirectConnection(core.nodes.settings)

    def reset_after_fork(self) -> AsyncClient:
        """Internal: replace the client inherited from the parent process, and return the inherited one.

        The parent keeps its connections and leases.
        """
        inherited = self._core
        self.core = AsyncClient.from_blueprint(inherited.blueprint)
        return inherited

    @overload
    def queue(self, name: str) -> Queue[Any]: ...
    @overload
    def queue[T](self, name: str, body_type: type[T]) -> Queue[T]: ...
    def queue(self, name: str, body_type: type[Any] | None = None) -> Queue[Any]:
        """Return a handle for a queue, without making a request. See `AsyncClient.queue` for `body_type`."""
        return Queue(self, name, body_type)

    @overload
    def topic(self, name: str) -> Topic[Any]: ...
    @overload
    def topic[T](self, name: str, body_type: type[T]) -> Topic[T]: ...
    def topic(self, name: str, body_type: type[Any] | None = None) -> Topic[Any]:
        """Return a handle for a topic, without making a request. See `AsyncClient.queue` for `body_type`."""
        return Topic(self, name, body_type)

    def schedule(self, name: str) -> Schedule:
        """Return a handle for a schedule, without making a request."""
        return Schedule(self, name)

    def push_targets(self) -> list[dict[str, Any]]:
        """List all push targets by the name of their `queue`."""
        return LOOP.run(self.core.push_targets())

    def request(self, method: str, path: str, body: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Call any route of the HTTP API and return the decoded response. See `AsyncClient.request`."""
        return LOOP.run(self.core.request(method, path, body, idempotency_key=idempotency_key))

    def close(self, *, timeout: Duration | None = None) -> None:
        """Release all unsettled messages and close the connections. See `AsyncClient.close` for `timeout`."""
        LOOP.run(self.core.close(timeout=timeout))
        self._direct.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Queue[T]:
    """A handle for a queue, returned by `Client.queue`. `AsyncQueue` documents each method's arguments and errors."""

    def __init__(self, client: Client, name: str, body_type: type[T] | None) -> None:
        self._client = client
        self.name = name
        self._body_type = body_type
        self._core: AsyncQueue[T] | None = None

    @property
    def core(self) -> AsyncQueue[T]:
        """The underlying `AsyncQueue`."""
        client = self._client.core
        if self._core is None or self._core.client is not client:
            self._core = client.queue(self.name, self._body_type)  # type: ignore[arg-type]
        return self._core

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_core": None}

    def create(self, **settings: Unpack[Settings]) -> Self:
        """Create the queue, or update the given settings if it exists: `create(lease=60, attempts_max=5)`."""
        LOOP.run(self.core.create(**settings))
        return self

    def send(self, body: T, *, idempotency_key: str | None = None, **options: Unpack[Options]) -> int:
        """Send a message, and return its id once a majority of the replicas has it on disk."""
        core = self.core
        direct = self._client._direct
        if not direct.acquire():  # Concurrent sends are batched on the background loop.
            return LOOP.run(core.send(body, idempotency_key=idempotency_key, **options))
        try:
            document = core.client.nodes.perform_blocking(core._send_request(body, idempotency_key, options), direct)
        except NotFound as rejection:
            raise core._with_remedy(rejection) from None
        finally:
            direct.release()
        return message_ids(document["messages"])[0]

    def send_batch(
        self, bodies: Iterable[T | Outgoing[T]], *, idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> list[int]:
        """Send up to 1,000 messages atomically, and return their ids."""
        return LOOP.run(self.core.send_batch(bodies, idempotency_key=idempotency_key, **options))

    def receive_batch(
        self,
        max_messages: int = 1,
        *,
        wait: Duration = WAIT_S,
        lease: Duration | None = None,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
        one_per_group: bool = True,
    ) -> list[Message[T]]:
        """Receive up to `max_messages` messages. Returns an empty list if none arrives within `wait`."""
        receiving = self.core.receive_batch(
            max_messages, wait=wait, lease=lease, consumer=consumer, where=where, one_per_group=one_per_group
        )
        return [Message(message) for message in LOOP.run(receiving)]

    def receive(
        self,
        *,
        prefetch: int = 1,
        lease: Duration | None = None,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> Generator[Message[T]]:
        """Iterate over messages as they arrive, indefinitely. Process each one in a `with message:` block."""
        receiver = Receiver(self.core, prefetch, receive_params(lease, consumer, where))
        try:
            while True:
                yield Message(receiver.take() or LOOP.run(receiver.next()))
        finally:
            if not LOOP.is_shut_down:
                closing = LOOP.start(receiver.close())
                if LOOP.can_block:  # False when the garbage collector closes this generator on the loop's thread.
                    closing.result()

    def peek(self, *, after: int = 0, max_messages: int = 100) -> list[dict[str, Any]]:
        """List messages in any state, ordered by id, without receiving them."""
        return LOOP.run(self.core.peek(after=after, max_messages=max_messages))

    def find(self, key: str) -> list[dict[str, Any]]:
        """List the messages that were sent with `key`, without receiving them."""
        return LOOP.run(self.core.find(key))

    def info(self) -> dict[str, Any]:
        """Return the queue's settings and message counts."""
        return LOOP.run(self.core.info())

    def cancel(self, message_id: int) -> None:
        """Delete a message in any state."""
        LOOP.run(self.core.cancel(message_id))

    def reschedule(self, message_id: int, **changes: Unpack[Changes]) -> None:
        """Change the delivery time, TTL, priority or attributes of a message that is not leased."""
        LOOP.run(self.core.reschedule(message_id, **changes))

    def retry(self, message_id: int) -> tuple[str, int]:
        """Move one dead letter of this queue back to its source queue. Return that queue's name and the id there."""
        return LOOP.run(self.core.retry(message_id))

    def dead_letter_counts(self) -> dict[str, int]:
        """Return the number of dead letters for each reason, most frequent first."""
        return LOOP.run(self.core.dead_letter_counts())

    def redrive(
        self,
        *,
        to: Queue[Any] | None = None,
        reason: str = "",
        where: Mapping[str, Any] | None = None,
        where_body: Mapping[str, Any] | None = None,
        per_second: int | None = None,
        include_ready: bool = False,
    ) -> Redriven:
        """Move dead letters back for redelivery. Waits for completion, and returns the number moved."""
        core = None if to is None else to.core
        return LOOP.run(
            self.core.redrive(
                to=core,
                reason=reason,
                where=where,
                where_body=where_body,
                per_second=per_second,
                include_ready=include_ready,
            )
        )

    def why(self, message_id: int) -> list[dict[str, Any]]:
        """Return the reasons why a message cannot be delivered now."""
        return LOOP.run(self.core.why(message_id))

    def history(self, message_id: int) -> list[dict[str, Any]]:
        """Return a message's events, oldest first."""
        return LOOP.run(self.core.history(message_id))

    def wait_for(
        self, message_id: int | None = None, *, key: str | None = None, timeout: Duration | None = None
    ) -> dict[str, Any]:
        """Wait until a message is acked, removed or dead-lettered, and return its final state."""
        return LOOP.run(self.core.wait_for(message_id, key=key, timeout=timeout))

    def wait_for_all(self, message_ids: Iterable[int], *, timeout: Duration | None = None) -> list[dict[str, Any]]:
        """Like `wait_for`, for any number of messages. Returns their final states in order, and needs few requests."""
        ids = message_ids if isinstance(message_ids, Sequence) else list(message_ids)  # a generator may block
        return LOOP.run(self.core.wait_for_all(ids, timeout=timeout))

    def wait_until_done(
        self, timeout: Duration | None = None, *, on_progress: Callable[[QueueProgress], object] | None = None
    ) -> QueueOutcome:
        """Wait until the queue has no unfinished message. The result has the number of `dead` letters."""
        watch = QueueWatch(self.core.client.nodes, self.name, timeout)
        # The callback runs in the caller's thread, where it may use the client.
        while isinstance(state := LOOP.run(watch.poll()), QueueProgress):
            if on_progress is not None:
                on_progress(state)
        return state

    def pause(self) -> None:
        """Stop delivering messages. Sends are still accepted, and leased messages can still be acked."""
        LOOP.run(self.core.pause())

    def resume(self) -> None:
        """Resume deliveries after `pause`, or end a throttle that `RetryLater` has asked for."""
        LOOP.run(self.core.resume())

    def retry_now(self) -> int:
        """End the delay of all messages that wait for a retry, and return how many there were."""
        return LOOP.run(self.core.retry_now())

    def purge(self) -> int:
        """Delete all messages, and return how many there were."""
        return LOOP.run(self.core.purge())

    def delete(self, *, confirm: bool = False) -> list[dict[str, Any]]:
        """Delete the queue with its messages and its subscriptions. See `AsyncQueue.delete`."""
        return LOOP.run(self.core.delete(confirm=confirm))

    def set_push_target(self, url: str | None = None, **options: Unpack[PushOptions]) -> dict[str, Any]:
        """Create or change the push target, and return it. It includes the `secret` only if this call generated it."""
        return LOOP.run(self.core.set_push_target(url, **options))

    def push_target(self) -> dict[str, Any]:
        """Return the push target's settings and health."""
        return LOOP.run(self.core.push_target())

    def test_push_target(self, body: str | None = None) -> dict[str, Any]:
        """Send one signed trial request to the push target. The result says whether it was `delivered`."""
        return LOOP.run(self.core.test_push_target(body))

    def rotate_push_secret(self, *, overlap: Duration = SECRET_OVERLAP_S, secret: str | None = None) -> str:
        """Replace the push target's signing secret, and return the new one."""
        return LOOP.run(self.core.rotate_push_secret(overlap=overlap, secret=secret))

    def resume_push_target(self) -> None:
        """Make a disabled, probing or throttled push target active."""
        LOOP.run(self.core.resume_push_target())

    def delete_push_target(self, *, confirm: bool = False) -> None:
        """Delete the push target. See `AsyncQueue.delete_push_target`."""
        LOOP.run(self.core.delete_push_target(confirm=confirm))


class Topic[T]:
    """A handle for a topic, returned by `Client.topic`. `AsyncTopic` documents each method's arguments and errors."""

    def __init__(self, client: Client, name: str, body_type: type[T] | None) -> None:
        self._client = client
        self.name = name
        self._body_type = body_type

    @property
    def core(self) -> AsyncTopic[T]:
        """The underlying `AsyncTopic`."""
        result: AsyncTopic[T] = self._client.core.topic(self.name, self._body_type)  # type: ignore[arg-type]
        return result

    def create(self, *, fifo: bool | None = None) -> Self:
        """Create the topic if it does not exist."""
        LOOP.run(self.core.create(fifo=fifo))
        return self

    def subscribe(
        self,
        queue: Queue[Any],
        *,
        name: str = "",
        pattern: str = "",
        where: Mapping[str, Any] | None = None,
        where_body: Mapping[str, Any] | None = None,
    ) -> None:
        """Subscribe a queue to the messages that match a routing-key pattern and a filter."""
        LOOP.run(self.core.subscribe(queue.core, name=name, pattern=pattern, where=where, where_body=where_body))

    def unsubscribe(self, name: str, *, confirm: bool = False) -> None:
        """Delete a subscription. Its name defaults to the name of its queue. `confirm` accepts a loss of messages."""
        LOOP.run(self.core.unsubscribe(name, confirm=confirm))

    def publish(
        self, body: T, *, routing_key: str = "", idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> Published:
        """Publish a message, and return the names of the queues that received it."""
        core = self.core
        direct = self._client._direct
        if not direct.acquire():
            return LOOP.run(core.publish(body, routing_key=routing_key, idempotency_key=idempotency_key, **options))
        try:
            request = core._publish_request(body, routing_key, idempotency_key, options)
            return read_published(core.client.nodes.perform_blocking(request, direct))
        finally:
            direct.release()

    def delete(self, *, confirm: bool = False) -> None:
        """Delete the topic and its subscriptions. See `AsyncTopic.delete`."""
        LOOP.run(self.core.delete(confirm=confirm))


class Schedule:
    """A handle for a schedule, returned by `Client.schedule`. See `AsyncSchedule` for arguments and errors."""

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self.name = name

    @property
    def core(self) -> AsyncSchedule:
        """The underlying `AsyncSchedule`."""
        return self._client.core.schedule(self.name)

    def create[T](self, to: Queue[T] | Topic[T], body: T, **options: Unpack[ScheduleOptions]) -> Self:
        """Create or replace the schedule: `create(emails, "daily digest", cron="0 9 * * *")`."""
        LOOP.run(self.core.create(to.core, body, **options))
        return self

    def info(self) -> dict[str, Any]:
        """Return the schedule's settings, its upcoming times (`next`), and a record of past sends."""
        return LOOP.run(self.core.info())

    def pause(self) -> None:
        """Stop sending until `resume` is called."""
        LOOP.run(self.core.pause())

    def resume(self) -> None:
        """Resume a paused schedule."""
        LOOP.run(self.core.resume())

    def delete(self) -> None:
        """Delete the schedule. Messages that it has already sent remain."""
        LOOP.run(self.core.delete())


class Message[T](BaseMessage[T]):
    """A received message. `with message:` acks it if the block succeeds, and nacks it if the block raises.

    It behaves like `AsyncMessage`, except that losing the lease cannot interrupt the block, because Python cannot
    cancel a thread. Long-running code should check `is_lost`.
    """

    def __init__(self, core: AsyncMessage[T]) -> None:
        super().__init__(core.raw, core.queue.codec.decode)
        self.core = core

    @property
    def is_lost(self) -> bool:
        """Whether the lease was lost, because it expired or the message was cancelled. If so, stop processing."""
        return self.core.is_lost

    @property
    def result(self) -> str | None:
        """The note to store with the ack when the `with` block succeeds."""
        return self.core.result

    @result.setter
    def result(self, note: str | None) -> None:
        self.core.result = note

    def ack(self, note: str | None = None) -> None:
        """Acknowledge the message, which removes it from the queue. Raises `LeaseLost`."""
        LOOP.run(self.core.ack(note))

    def note(self, note: str) -> None:
        """Store a progress note with the message, replacing the previous one. Raises `LeaseLost`."""
        LOOP.run(self.core.note(note))

    def nack(self, reason: str = "", *, delay: Duration | None = None) -> None:
        """Record a failed attempt, and return the message for redelivery. Raises `LeaseLost`."""
        LOOP.run(self.core.nack(reason, delay=delay))

    def release(self, reason: str = "", *, delay: Duration = 0) -> None:
        """Return the message for redelivery without counting an attempt. Raises `LeaseLost`."""
        LOOP.run(self.core.release(reason, delay=delay))

    def dead_letter(self, reason: str = "") -> None:
        """Dead-letter the message now, even if it has attempts left. Raises `LeaseLost`."""
        LOOP.run(self.core.dead_letter(reason))

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """Like `with message:`, but commit the ack and the transaction's sends atomically."""
        transaction = Transaction()
        self._start_span(self.core.queue.name)
        try:
            yield transaction
        except BaseException as error:
            if not self._settle(error):
                raise
        else:
            self._settle(None, transaction.core)

    def __enter__(self) -> Self:
        self._start_span(self.core.queue.name)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return self._settle(error)

    def _settle(self, error: BaseException | None, transaction: AsyncTransaction | None = None) -> bool:
        self._end_span(error)
        return LOOP.run(self.core.settle(error, transaction))


class Transaction:
    """Messages to send atomically with an ack. See `Message.transaction`."""

    def __init__(self) -> None:
        self.core = AsyncTransaction()

    @property
    def message_ids(self) -> list[int]:
        """After the commit, what `Queue.send` would have returned for each message. Empty if nothing was committed."""
        return self.core.message_ids

    def send[S](self, queue: Queue[S], body: S, **options: Unpack[Options]) -> None:
        """Add a message, which is sent only if the transaction commits."""
        self.core.send(queue.core, body, **options)
