"""The application's side: turns messages, tasks and workflows into rows. Nothing here contacts the cluster."""

from abc import ABC, abstractmethod
from typing import Any, Unpack, cast, overload
from uuid import uuid4

from trimaran.client.background import in_background
from trimaran.client.codec import BodyCodec
from trimaran.client.options import Options, encode_settings
from trimaran.client.tracing import with_current_trace
from trimaran.outbox.jobs import AsyncOutboxJob, OutboxJob, PendingRef
from trimaran.outbox.rows import ATTRIBUTES_MAX, Row, to_row, to_workflow_row
from trimaran.tasks.app import DEFAULT_QUEUE_SETTINGS, App
from trimaran.tasks.jobs import AsyncJob, Job
from trimaran.tasks.sending import encode_job
from trimaran.tasks.signature import write_body
from trimaran.tasks.task import BoundTask
from trimaran.tasks.workflows.builder import Workflow
from trimaran.tasks.workflows.ids import new_outbox_id
from trimaran.tasks.workflows.jobs import AsyncWorkflowJob, WorkflowJob

_CODEC: BodyCodec[Any] = BodyCodec(None)


class _Encoder:
    def __init__(self, *, dedup: bool) -> None:
        self._dedup = dedup

    def _message_row(self, kind: str, name: str, body: Any, options: Options, routing_key: str = "") -> Row:
        if not isinstance(name, str):
            raise TypeError(f"give the name of the {kind} as text, not {name!r:.100}")
        message = _CODEC.message(body, options) | ({"routing_key": routing_key} if routing_key else {})
        return self._row(str(uuid4()), f"{kind}s/" + name, with_current_trace(message, ATTRIBUTES_MAX))

    async def _job_rows(self, work: BoundTask[Any] | Workflow, chosen_id: str | None) -> tuple[list[Row], PendingRef]:
        if isinstance(work, Workflow):
            app = cast(App, work._app)
            plan = await work.encode(chosen_id)
            plan.id = chosen_id or new_outbox_id()
            group = f"{plan.id}/{uuid4().hex}" if chosen_id else plan.id
            settings = {name: _queue_settings(app, name) for name in sorted(plan.queues)}
            rows = [to_workflow_row(str(uuid4()), plan.queue, group, part, settings) for part in plan.uploads()]
            return rows, PendingRef(
                app, None, plan.handle_id, plan.queue, plan.id, plan.fingerprint() if chosen_id else ""
            )
        if not isinstance(work, BoundTask):
            raise TypeError(f"enqueue a call such as task.bind(7), a chain or a group, not {work!r:.100}")
        if chosen_id is not None:
            raise TypeError("only a workflow has an id of your choice: enqueue app.chain(call) instead of the call")
        app = cast(App, work.task.app)
        uuid = str(uuid4())
        queue, body, options = await encode_job(app, work)
        key = None if options.keys() & {"key", "dedup_id"} or options.get("unique") else uuid
        message = options | {"body": write_body(body)} | ({"key": key} if key else {})
        row = self._row(uuid, "queues/" + queue, message, _queue_settings(app, queue))
        return [row], PendingRef(app, work.task, uuid, queue, key)

    def _row(self, uuid: str, destination: str, message: dict[str, Any], settings: dict[str, Any] | None = None) -> Row:
        return to_row(uuid, destination, {"dedup_id": uuid} | message if self._dedup else message, settings)


def _queue_settings(app: App, queue: str) -> dict[str, Any]:
    return encode_settings({**DEFAULT_QUEUE_SETTINGS, **app.queues.get(queue, {})})


class Writer(_Encoder, ABC):
    """The methods of a blocking `Outbox`."""

    @abstractmethod
    def _insert(self, *rows: Row) -> None:
        """Insert all rows or none, even in autocommit mode."""

    def send(self, queue: str, body: Any, **options: Unpack[Options]) -> str:
        """Insert a message for a queue, and return its `outbox-id`.

        Args:
            queue: The name of the queue.
            body: Text, bytes, or a value to send as JSON.
            **options: The message options of `Queue.send`.

        Raises:
            TypeError: The message cannot be encoded.
            ValueError: The name or an option is invalid, or the body exceeds 1 MiB.
        """
        self._insert(row := self._message_row("queue", queue, body, options))
        return row.uuid

    def publish(self, topic: str, body: Any, *, routing_key: str = "", **options: Unpack[Options]) -> str:
        """Insert a message for a topic, and return its `outbox-id`. See `send`, and `Topic.publish`."""
        self._insert(row := self._message_row("topic", topic, body, options, routing_key))
        return row.uuid

    @overload
    def enqueue[T](self, work: BoundTask[T]) -> OutboxJob[T, Job[T]]: ...
    @overload
    def enqueue(self, work: Workflow, *, id: str | None = None) -> OutboxJob[Any, WorkflowJob]: ...
    def enqueue(self, work: BoundTask[Any] | Workflow, *, id: str | None = None) -> OutboxJob[Any, Any]:  # noqa: A002
        """Insert a call from `Task.bind`, a chain or a group. The errors are those of `send`.

        Args:
            work: The call or the workflow.
            id: A workflow's id, as in `Workflow.enqueue`. If other steps have it, the relay parks the row.
        """
        rows, ref = in_background(self._job_rows(work, id))
        self._insert(*rows)
        return OutboxJob(ref)


class AsyncWriter(_Encoder, ABC):
    """The methods of an `AsyncOutbox`."""

    @abstractmethod
    async def _insert(self, *rows: Row) -> None:
        """Insert all rows or none, even in autocommit mode."""

    async def send(self, queue: str, body: Any, **options: Unpack[Options]) -> str:
        """Insert a message for a queue. See `Outbox.send`."""
        await self._insert(row := self._message_row("queue", queue, body, options))
        return row.uuid

    async def publish(self, topic: str, body: Any, *, routing_key: str = "", **options: Unpack[Options]) -> str:
        """Insert a message for a topic. See `Outbox.publish`."""
        await self._insert(row := self._message_row("topic", topic, body, options, routing_key))
        return row.uuid

    @overload
    async def enqueue[T](self, work: BoundTask[T]) -> AsyncOutboxJob[T, AsyncJob[T]]: ...
    @overload
    async def enqueue(self, work: Workflow, *, id: str | None = None) -> AsyncOutboxJob[Any, AsyncWorkflowJob]: ...
    async def enqueue(self, work: BoundTask[Any] | Workflow, *, id: str | None = None) -> AsyncOutboxJob[Any, Any]:  # noqa: A002
        """Insert a call from `Task.bind`, a chain or a group. See `Outbox.enqueue`."""
        rows, ref = await self._job_rows(work, id)
        await self._insert(*rows)
        return AsyncOutboxJob(ref)
