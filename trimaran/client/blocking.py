"""`Client`: the same words without `await`, for scripts, Django and Flask, and for threads."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, Unpack, overload

from trimaran.client.background import CLIENTS, LOOP
from trimaran.client.client import PATIENCE_S, AsyncClient
from trimaran.client.messages import AsyncMessage, AsyncTransaction, Received
from trimaran.client.options import Changes, Duration, Options, Settings
from trimaran.client.queues import LEASE_S, WAIT_S, AsyncQueue, AsyncTopic
from trimaran.client.receiver import Fetcher
from trimaran.client.schedules import AsyncSchedule, ScheduleOptions

T = TypeVar("T")
S = TypeVar("S")


class Client:
    """A client of a cluster: `with Client("http://a:7700,http://b:7700") as client:`. See `AsyncClient`.

    It may be used by several threads, and by processes forked after it was made.
    """

    def __init__(
        self,
        urls: str | None = None,
        *,
        key: str | None = None,
        ca: str | None = None,
        patience: Duration = PATIENCE_S,
    ) -> None:
        """See `AsyncClient`."""
        self._make = partial(AsyncClient, urls, key=key, ca=ca, patience=patience)
        self.core = self._make()
        """What does the work."""
        CLIENTS.add(self)

    def begin_anew(self) -> AsyncClient:
        """Leave connections and leases to the process that this one was forked from; returns what has them."""
        parents, self.core = self.core, self._make()
        return parents

    @overload
    def queue(self, name: str) -> Queue[Any]: ...
    @overload
    def queue(self, name: str, kind: type[T]) -> Queue[T]: ...
    def queue(self, name: str, kind: type[Any] | None = None) -> Queue[Any]:
        """A queue whose bodies are of this kind."""
        return Queue(self, name, kind)

    @overload
    def topic(self, name: str) -> Topic[Any]: ...
    @overload
    def topic(self, name: str, kind: type[T]) -> Topic[T]: ...
    def topic(self, name: str, kind: type[Any] | None = None) -> Topic[Any]:
        """A topic whose bodies are of this kind."""
        return Topic(self, name, kind)

    def schedule(self, name: str) -> Schedule:
        """A schedule, which sends a message at set times."""
        return Schedule(self, name)

    def request(self, method: str, path: str, document: Any = None, *, once: str | None = None) -> Any:
        """Whatever else the API has."""
        return LOOP.do(self.core.request(method, path, document, once=once))

    def close(self) -> None:
        """Hand back what was received and not settled, and close the connections."""
        LOOP.do(self.core.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Queue(Generic[T]):
    """A queue. See `AsyncQueue` for what each method does."""

    def __init__(self, client: Client, name: str, kind: type[T] | None) -> None:
        self._client, self.name, self._kind = client, name, kind

    @property
    def core(self) -> AsyncQueue[T]:
        """What does the work."""
        found: AsyncQueue[T] = self._client.core.queue(self.name, self._kind)  # type: ignore[arg-type]
        return found

    def create(self, **settings: Unpack[Settings]) -> Self:
        """Create the queue, or give it these settings: `lease=60, attempts_max=5`."""
        LOOP.do(self.core.create(**settings))
        return self

    def send(self, body: T, *, once: str | None = None, **options: Unpack[Options]) -> int:
        """Send a message; returns its id once it is on the disks of a majority."""
        return LOOP.do(self.core.send(body, once=once, **options))

    def send_all(self, bodies: Iterable[T], *, once: str | None = None, **options: Unpack[Options]) -> list[int]:
        """Send up to 1,000 messages, all or none; returns their ids."""
        return LOOP.do(self.core.send_all(bodies, once=once, **options))

    def take(
        self,
        most: int = 1,
        *,
        wait: Duration = WAIT_S,
        lease: Duration = LEASE_S,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> list[Message[T]]:
        """Receive up to `most` messages, waiting for the first; perhaps none."""
        found = LOOP.do(self.core.take(most, wait=wait, lease=lease, consumer=consumer, where=where))
        return [Message(message) for message in found]

    def receive(
        self,
        *,
        ahead: int = 1,
        lease: Duration = LEASE_S,
        consumer: str = "",
        where: Mapping[str, Any] | None = None,
    ) -> Generator[Message[T], None, None]:
        """Receive messages for ever: `for message in queue.receive():`, then `with message:`."""
        fetcher = Fetcher(self.core, ahead, lease, consumer, where)
        try:
            while True:
                yield Message(LOOP.do(fetcher.next()))
        finally:
            if not LOOP.has_ended:
                ended = LOOP.start(fetcher.end())
                if LOOP.may_wait:  # else Python collects, on the loop's thread, what was left half-way
                    ended.result()

    def look(self, *, after: int = 0, most: int = 100) -> list[dict[str, Any]]:
        """Messages in any state, without touching them."""
        return LOOP.do(self.core.look(after=after, most=most))

    def find(self, key: str) -> list[dict[str, Any]]:
        """Messages that were sent with this key, without touching them."""
        return LOOP.do(self.core.find(key))

    def info(self) -> dict[str, Any]:
        """Settings and counts."""
        return LOOP.do(self.core.info())

    def cancel(self, message_id: int) -> None:
        """Forget a message, whatever its state."""
        LOOP.do(self.core.cancel(message_id))

    def reschedule(self, message_id: int, **changes: Unpack[Changes]) -> None:
        """Give a message that nobody holds another time or priority."""
        LOOP.do(self.core.reschedule(message_id, **changes))

    def dead_letters(self) -> dict[str, int]:
        """Count the dead letters by reason, the most frequent first."""
        return LOOP.do(self.core.dead_letters())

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
        return LOOP.do(
            self.core.redrive(to=core, reason=reason, where=where, where_body=where_body, per_second=per_second)
        )

    def why(self, message_id: int) -> list[dict[str, Any]]:
        """All that keeps a message from being delivered now."""
        return LOOP.do(self.core.why(message_id))

    def history(self, message_id: int) -> list[dict[str, Any]]:
        """What has happened to a message, oldest first."""
        return LOOP.do(self.core.history(message_id))

    def wait_for(
        self, message_id: int | None = None, *, key: str | None = None, timeout: Duration | None = None
    ) -> dict[str, Any]:
        """Wait until a message, or the last one with a key, is done, gone or given up; returns what came of it."""
        return LOOP.do(self.core.wait_for(message_id, key=key, timeout=timeout))

    def purge(self) -> int:
        """Forget all messages; returns how many there were."""
        return LOOP.do(self.core.purge())

    def delete(self) -> None:
        """Forget the queue and all its messages."""
        LOOP.do(self.core.delete())


class Topic(Generic[T]):
    """A topic. See `AsyncTopic` for what each method does."""

    def __init__(self, client: Client, name: str, kind: type[T] | None) -> None:
        self._client, self.name, self._kind = client, name, kind

    @property
    def core(self) -> AsyncTopic[T]:
        """What does the work."""
        found: AsyncTopic[T] = self._client.core.topic(self.name, self._kind)  # type: ignore[arg-type]
        return found

    def create(self, *, fifo: bool = False) -> Self:
        """Create the topic if it is not there."""
        LOOP.do(self.core.create(fifo=fifo))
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
        LOOP.do(self.core.subscribe(queue.core, name=name, pattern=pattern, where=where, where_body=where_body))

    def unsubscribe(self, name: str) -> None:
        """End the subscription of this name."""
        LOOP.do(self.core.unsubscribe(name))

    def publish(
        self, body: T, *, routing_key: str = "", once: str | None = None, **options: Unpack[Options]
    ) -> list[str]:
        """Publish a message; returns the queues that have got it."""
        return LOOP.do(self.core.publish(body, routing_key=routing_key, once=once, **options))

    def delete(self) -> None:
        """Forget the topic and its subscriptions."""
        LOOP.do(self.core.delete())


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
        LOOP.do(self.core.create(to.core, body, **options))
        return self

    def info(self) -> dict[str, Any]:
        """Return its settings, its `next` times, and what it has sent."""
        return LOOP.do(self.core.info())

    def pause(self) -> None:
        """Send nothing until `resume`."""
        LOOP.do(self.core.pause())

    def resume(self) -> None:
        """Go on sending."""
        LOOP.do(self.core.resume())

    def delete(self) -> None:
        """Forget the schedule; what it has sent stays."""
        LOOP.do(self.core.delete())


class Message(Received[T]):
    """`with message:` acks it when the block ends, and hands it back with the reason when the block raises.

    See `AsyncMessage`. Python cannot stop a thread: look at `is_lost` in long work.
    """

    def __init__(self, core: AsyncMessage[T]) -> None:
        super().__init__(core.told, core.queue.bodies.decode)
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
        LOOP.do(self.core.ack(note))

    def note(self, note: str) -> None:
        """Tell how far it is. Raises `LeaseLost`."""
        LOOP.do(self.core.note(note))

    def nack(self, reason: str = "", *, delay: Duration | None = None) -> None:
        """Have it delivered again. Raises `LeaseLost`."""
        LOOP.do(self.core.nack(reason, delay=delay))

    def release(self, reason: str = "", *, delay: Duration = 0) -> None:
        """Hand it back as if it had not been received. Raises `LeaseLost`."""
        LOOP.do(self.core.release(reason, delay=delay))

    def give_up(self, reason: str = "") -> None:
        """Make it a dead letter, whatever attempts are left. Raises `LeaseLost`."""
        LOOP.do(self.core.give_up(reason))

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        """As `with message:`; what `tx.send` was given is sent when the message is done, and not otherwise."""
        transaction = Transaction()
        try:
            yield transaction
        except BaseException as error:
            if not LOOP.do(self.core.leave(error)):
                raise
        else:
            LOOP.do(self.core.leave(None, transaction.core.sends))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return LOOP.do(self.core.leave(error))


class Transaction:
    """What is to be sent when a message is done."""

    def __init__(self) -> None:
        self.core = AsyncTransaction()

    def send(self, queue: Queue[S], body: S, **options: Unpack[Options]) -> None:
        """Send it then."""
        self.core.send(queue.core, body, **options)
