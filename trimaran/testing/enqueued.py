"""Lists the jobs that were enqueued in the test cluster."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from trimaran.client.client import AsyncClient
from trimaran.client.errors import APIError
from trimaran.tasks.app import App
from trimaran.tasks.middleware import Call
from trimaran.tasks.signature import DETAILS_MARK, NoResult, read_body
from trimaran.tasks.workflows import plan, results
from trimaran.tasks.workflows.fallback.messages import ARGUMENT, CONTROL_TASK
from trimaran.tasks.workflows.inputs import give_inputs, input_reader
from trimaran.tasks.workflows.steps import read_call


@dataclass(frozen=True)
class EnqueuedJob:
    """A job that was enqueued in the test cluster, whether or not it has run.

    Attributes:
        task: The name of the task.
        arguments: The arguments that were passed, by parameter name.
        queue: The name of the job's queue.
        id: The job's id.
        key: The job's lookup key; empty if it has none.
        group: The job's message group; empty if it has none.
        priority: The job's priority, from 0 to 9.
        attributes: The message attributes.
    """

    task: str
    arguments: dict[str, Any]
    queue: str
    id: int
    key: str
    group: str
    priority: int
    attributes: Mapping[str, Any]


class JobLog:
    """Combines the jobs that are still in their queues with those that the worker has started."""

    def __init__(self, app: App | None) -> None:
        self._app = app
        self._started: dict[tuple[str, int], dict[str, Any]] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        """The middleware goes to a child process with its application. The log stays here."""
        return JobLog, (None,)

    async def middleware(self, call: Call, call_next: Callable[[], Awaitable[Any]]) -> Any:
        """Remember each job that starts, because its message disappears with the ack."""
        if call.message is not None:
            self._started[call.message.queue.name, call.message.id] = call.message.raw | {
                "arguments": dict(call.arguments)
            }
        return await call_next()

    async def jobs(self, client: AsyncClient) -> list[EnqueuedJob]:
        """Return all jobs, oldest first."""
        messages = await _stored(client) | self._started
        places = sorted(messages, key=lambda place: (messages[place]["timestamp"], place))
        return [job for place in places if (job := await self._job(client, place[0], messages[place])) is not None]

    async def _job(self, client: AsyncClient, queue: str, message: dict[str, Any]) -> EnqueuedJob | None:
        try:
            body = read_body(message["body"])
        except msgspec.DecodeError:  # The message is not a task call.
            return None
        if body.task == CONTROL_TASK:
            return None
        arguments: dict[str, Any]
        if self._app is not None and body.task in self._app.tasks:
            given, step = read_call(self._app, self._app.tasks[body.task], body)
            arguments = dict(given)
            inputs = step.inputs if isinstance(step, plan.StepInfo) else []
            if "arguments" in message:  # The cluster may no longer have the input of a step that has started.
                names = {name.partition("[")[0] for name in inputs}
                arguments |= {name: value for name, value in message["arguments"].items() if name in names}
            elif inputs:
                with suppress(APIError, NoResult):
                    path = f"{client.queue(queue).path}/messages/{message['message_id']}/input"
                    read_unknown = input_reader(self._app.tasks[body.task].signature, given, inputs)
                    give_inputs(arguments, inputs, await results.fetch(client, path, self._app.tasks, read_unknown))
        else:
            arguments = {
                name: msgspec.json.decode(text)
                for name, text in (body.arguments or {}).items()
                if name not in (ARGUMENT, plan.ARGUMENT, DETAILS_MARK)
            }
        key = body.key or message.get("key", "")
        options = key, message.get("group", ""), message.get("priority", 0), message["attributes"]
        return EnqueuedJob(body.task, arguments, queue, message["message_id"], *options)


async def _stored(client: AsyncClient) -> dict[tuple[str, int], dict[str, Any]]:
    """Return the messages of all queues except dead-letter queues, by queue name and id."""
    queues: list[dict[str, Any]] = []
    query = ""
    while page := (await client.request("GET", f"/v1/queues{query}"))["queues"]:
        queues += page
        query = f"?after={page[-1]['queue']}"
    messages: dict[tuple[str, int], dict[str, Any]] = {}
    for name in {each["queue"] for each in queues} - {each["settings"]["dead_letter_queue"] for each in queues}:
        after = 0
        while page := await client.queue(name).peek(after=after, max_messages=1000):
            messages |= {(name, message["message_id"]): message for message in page}
            after = page[-1]["message_id"]
    return messages
