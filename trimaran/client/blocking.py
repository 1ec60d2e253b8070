"""`Client`: the same words without `await`, for scripts, Django and Flask, and for threads."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, Unpack, overload

from trimaran.client.aliases import Aliased
from trimaran.client.background import CLIENTS, LOOP
from trimaran.client.client import RETRY_TIMEOUT_S, AsyncClient
from trimaran.client.messages import AsyncMessage, AsyncTransaction, BaseMessage
from trimaran.client.options import Changes, Duration, Options, Settings
from trimaran.client.queues import LEASE_S, WAIT_S, AsyncQueue, AsyncTopic
from trimaran.client.receiver import Receiver
from trimaran.client.schedules import AsyncSchedule, ScheduleOptions

T = TypeVar("T")
S = TypeVar("S")


class Client(Aliased):
    """A client of a cluster: `with Client("http://a:7700,http://b:7700") as client:`. See `AsyncClient`.

    It may be used by several threads, and by processes forked after it was made.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | None = None,
        ca: str | None = None,
        retry_timeout: Duration = RETRY_TIMEOUT_S,
    ) -> None:
        """See `AsyncClient`."""
        self._make = partial(AsyncClient, urls, key=key, ca=ca, retry_timeout=retry_timeout)
        self.core = self._make()
        """What does the work."""
        CLIENTS.add(self)

    def reset_after_fork(self) -> AsyncClient:
        """Leave connections and leases to the process that this one was forked from; returns what has them."""
        inherited, self.core = self.core, self._make()
        return inherited

    @overload
    def queue(self, name: str) -> Queue[Any]: ...
    @overload
    def queue(self, name: str, body_type: type[T]) -> Queue[T]: ...
    def queue(self, name: str, body_type: type[Any] | None = None) -> Queue[Any]:
        """A queue whose bodies are of this kind."""
        return Queue(self, name, body_type)

    @overload
    def topic(self, name: str) -> Topic[Any]: ...
    @overload
    def topic(self, name: str, body_type: type[T]) -> Topic[T]: ...
    def topic(self, name: str, body_type: type[Any] | None = None) -> Topic[Any]:
        """A topic whose bodies are of this kind."""
        return Topic(self, name, body_type)

    def schedule(self, name: str) -> Schedule:
        """A schedule, which sends a message at set times."""
        return Schedule(self, name)

    def request(self, method: str, path: str, body: Any = None, *, idempotency_key: str | None = None) -> Any:
        """Whatever else the API has."""
        return LOOP.run(self.core.request(method, path, body, idempotency_key=idempotency_key))

    def close(self) -> None:
        """Hand back what was received and not settled, and close the connections."""
        LOOP.run(self.core.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Queue(Aliased, Generic[T]):
    """A queue. See `AsyncQueue` for what each method does."""

    def __init__(self, client: Client, name: str, body_type: type[T] | None) -> None:
        self._client, self.name, self._body_type = client, name, body_type

    @property
    def core(self) -> AsyncQueue[T]:
        """What does the work."""
        found: AsyncQueue[T] = self._client.core.queue(self.name, self._body_type)  # type: ignore[arg-type]
        return found

    def create(self, **settings: Unpack[Settings]) -> Self:
        """Create the queue, or give it these settings: `lease=60, attempts_max=5`."""
        LOOP.run(self.core.create(**settings))
        return self

    def send(self, body: T, *, idempotency_key: str | None = None, **options: Unpack[Options]) -> int:
        """Send a message; returns its id once it is on the disks of a majority."""
        return LOOP.run(self.core.send(body, idempotency_key=idempotency_key, **options))

    def send_batch(
        self, bodies: Iterable[T], *, idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> list[int]:
        """Send up to 1,000 messages, all or none; returns their ids."""
        return LOOP.run(self.core.send_batch(bodies, idempotency_key=idempotency_key, **options))

    def receive_batch(
        self,
        max_messages: int = 1,
        *,
        wait: Duration = WAIT_S,
        lease: Duration = LEASE_S,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> list[Message[T]]:
        """Receive up to `max_messages` messages, waiting for the first; perhaps none."""
        found = LOOP.run(self.core.receive_batch(max_messages, wait=wait, lease=lease, consumer=consumer, where=where))
        return [Message(message) for message in found]

    def receive(
        self,
        *,
        prefetch: int = 1,
        lease: Duration = LEASE_S,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> Generator[Message[T], None, None]:
        """Receive messages for ever: `for message in queue.receive():`, then `with message:`."""
        receiver = Receiver(self.core, prefetch, lease, consumer, where)
        try:
            while True:
                yield Message(LOOP.run(receiver.next()))
        finally:
            if not LOOP.is_shut_down:
                closing = LOOP.start(receiver.close())
                if LOOP.can_block:  # else Python collects, on the loop's thread, what was left half-way
                    closing.result()

    def peek(self, *, after: int = 0, max_messages: int = 100) -> list[dict[str, Any]]:
        """Messages in any state, without touching them."""
        return LOOP.run(self.core.peek(after=after, max_messages=max_messages))

    def find(self, key: str) -> list[dict[str, Any]]:
        """Messages that were sent with this key, without touching them."""
        return LOOP.run(self.core.find(key))

    def info(self) -> dict[str, Any]:
        """Settings and counts."""
        return LOOP.run(self.core.info())

    def cancel(self, message_id: int) -> None:
        """Forget a message, whatever its state."""
        LOOP.run(self.core.cancel(message_id))

    def reschedule(self, message_id: int, **changes: Unpack[Changes]) -> None:
        """Give a message that nobody holds another time or priority."""
        LOOP.run(self.core.reschedule(message_id, **changes))

    def dead_letter_counts(self) -> dict[str, int]:
        """Count the dead letters by reason, the most frequent first."""
        return LOOP.run(self.core.dead_letter_counts())

    def redrive(
        self,
        *,
        to: Queue[Any] | None = None,
        reason: str = "",
        where: Mapping[str, Any] | None = None,
        where_body: Mapping[str, Any] | None = None,
        per_second: int | None = None,
    ) -> int:
        """Give dead letters another chance; returns how many, once all are moved."""
        core = None if to is None else to.core
        return LOOP.run(
            self.core.redrive(to=core, reason=reason, where=where, where_body=where_body, per_second=per_second)
        )

    def why(self, message_id: int) -> list[dict[str, Any]]:
        """All that keeps a message from being delivered now."""
        return LOOP.run(self.core.why(message_id))

    def history(self, message_id: int) -> list[dict[str, Any]]:
        """What has happened to a message, oldest first."""
        return LOOP.run(self.core.history(message_id))

    def wait_for(
        self, message_id: int | None = None, *, key: str | None = None, timeout: Duration | None = None
    ) -> dict[str, Any]:
        """Wait until a message, or the last one with a key, is done, gone or given up; returns what came of it."""
        return LOOP.run(self.core.wait_for(message_id, key=key, timeout=timeout))

    def purge(self) -> int:
        """Forget all messages; returns how many there were."""
        return LOOP.run(self.core.purge())

    def delete(self) -> None:
        """Forget the queue and all its messages."""
        LOOP.run(self.core.delete())


class Topic(Aliased, Generic[T]):
    """A topic. See `AsyncTopic` for what each method does."""

    def __init__(self, client: Client, name: str, body_type: type[T] | None) -> None:
        self._client, self.name, self._body_type = client, name, body_type

    @property
    def core(self) -> AsyncTopic[T]:
        """What does the work."""
        found: AsyncTopic[T] = self._client.core.topic(self.name, self._body_type)  # type: ignore[arg-type]
        return found

    def create(self, *, fifo: bool = False) -> Self:
        """Create the topic if it is not there."""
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
        """Have a queue get what is published and fits."""
        LOOP.run(self.core.subscribe(queue.core, name=name, pattern=pattern, where=where, where_body=where_body))

    def unsubscribe(self, name: str) -> None:
        """End the subscription of this name."""
        LOOP.run(self.core.unsubscribe(name))

    def publish(
        self, body: T, *, routing_key: str = "", idempotency_key: str | None = None, **options: Unpack[Options]
    ) -> list[str]:
        """Publish a message; returns the queues that have got it."""
        return LOOP.run(self.core.publish(body, routing_key=routing_key, idempotency_key=idempotency_key, **options))

    def delete(self) -> None:
        """Forget the topic and its subscriptions."""
        LOOP.run(self.core.delete())


class Schedule:
    """A schedule. See `AsyncSchedule` for what each method does."""

    def __init__(self, client: Client, name: str) -> None:
        self._client, self.name = client, name

    @property
    def core(self) -> AsyncSchedule:
        """What does the work."""
        return self._client.core.schedule(self.name)

    def create(self, to: Queue[T] | Topic[T], body: T, **options: Unpack[ScheduleOptions]) -> Self:
        """Create or replace the schedule: `create(mails, "what is new", cron="0 9 * * *")`."""
        LOOP.run(self.core.create(to.core, body, **options))
        return self

    def info(self) -> dict[str, Any]:
        """Return its settings, its `next` times, and what it has sent."""
        return LOOP.run(self.core.info())

    def pause(self) -> None:
        """Send nothing until `resume`."""
        LOOP.run(self.core.pause())

    def resume(self) -> None:
        """Go on sending."""
        LOOP.run(self.core.resume())

    def delete(self) -> None:
        """Forget the schedule; what it has sent stays."""
        LOOP.run(self.core.delete())


class Message(BaseMessage[T]):
    """`with message:` acks it when the block ends, and hands it back with the reason when the block raises.

    See `AsyncMessage`. Python cannot stop a thread: look at `is_lost` in long work.
    """

    def __init__(self, core: AsyncMessage[T]) -> None:
        super().__init__(core.raw, core.queue.codec.decode)
        self.core = core

    @property
    def is_lost(self) -> bool:
        """Whether the message is not yours any more, so that going on is for nothing."""
        return self.core.is_lost

    @property
    def result(self) -> str | None:
        """The note that is left with the message when its block ends."""
        return self.core.result

    @result.setter
    def result(self, note: str | None) -> None:
        self.core.result = note

    def ack(self, note: str | None = None) -> None:
        """It is done, and never comes again. Raises `LeaseLost`."""
        LOOP.run(self.core.ack(note))

    def note(self, note: str) -> None:
        """Tell how far it is. Raises `LeaseLost`."""
        LOOP.run(self.core.note(note))

    def nack(self, reason: str = "", *, delay: Duration | None = None) -> None:
        """Have it delivered again. Raises `LeaseLost`."""
        LOOP.run(self.core.nack(reason, delay=delay))

    def release(self, reason: str = "", *, delay: Duration = 0) -> None:
        """Hand it back as if it had not been received. Raises `LeaseLost`."""
        LOOP.run(self.core.release(reason, delay=delay))

    def dead_letter(self, reason: str = "") -> None:
        """Make it a dead letter, whatever attempts are left. Raises `LeaseLost`."""
        LOOP.run(self.core.dead_letter(reason))

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """As `with message:`; what `tx.send` was given is sent when the message is done, and not otherwise."""
        transaction = Transaction()
        try:
            yield transaction
        except BaseException as error:
            if not LOOP.run(self.core.settle(error)):
                raise
        else:
            LOOP.run(self.core.settle(None, transaction.core.sends))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return LOOP.run(self.core.settle(error))


class Transaction:
    """What is to be sent when a message is done."""

    def __init__(self) -> None:
        self.core = AsyncTransaction()

    def send(self, queue: Queue[S], body: S, **options: Unpack[Options]) -> None:
        """Send it then."""
        self.core.send(queue.core, body, **options)
