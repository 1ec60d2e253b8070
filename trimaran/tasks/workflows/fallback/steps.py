"""The worker's part of workflows: finishing a step, and handling the control messages of groups."""

from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote
from uuid import uuid4

from trimaran.client.errors import APIError, RetryLater
from trimaran.client.messages import AsyncMessage
from trimaran.tasks.ownership import RESULT_BYTES_MAX, marked
from trimaran.tasks.sending import Outgoing, transact
from trimaran.tasks.signature import Arguments, CallBody, limit_note, read_body
from trimaran.tasks.status import observe
from trimaran.tasks.task import Task
from trimaran.tasks.workflows.application import WorkflowApp
from trimaran.tasks.workflows.commit import TEMPORARY, Completion, commit
from trimaran.tasks.workflows.fallback import messages, results
from trimaran.tasks.workflows.fallback.messages import ARGUMENT, CONTINUATION, Arrival, Continuation, Done, Run, Start
from trimaran.tasks.workflows.fallback.results import Result
from trimaran.tasks.workflows.inputs import give_inputs, input_reader, read_arguments
from trimaran.tasks.workflows.plan import Use

RETRY_S = 5.0
NO_VALUE = "null"
"""The note of a control message. A removed message can be found by its key only if it has a note."""


def read_call(app: WorkflowApp, task: Task[Any, Any, Any], body: CallBody) -> tuple[Arguments, Run | None]:
    """Decode a call's arguments, including a previous result, and its part of the workflow if it is a step."""
    if not body.arguments or ARGUMENT not in body.arguments:
        return task.signature.read(body), None
    run = messages.read_run(body.arguments.pop(ARGUMENT))
    arguments = read_arguments(task.signature, body, run.inputs)
    if run.input is not None:
        read_unknown = input_reader(task.signature, arguments, run.inputs)
        give_inputs(arguments, run.inputs, results.read(run.input, app.tasks, read_unknown))
    return arguments, run


def completion(
    app: WorkflowApp, message: AsyncMessage[str], task: Task[Any, Any, Any], run: Run, result: str
) -> Completion:
    """Return the transaction that acks a step, and sends the message that follows it."""
    note = marked(limit_note(result, RESULT_BYTES_MAX), task.name)
    return _transaction(app, message, *_transition(run.context, run.use, Result(task.name, result), note))


def _transaction(app: WorkflowApp, message: AsyncMessage[str], note: str, sends: list[Outgoing]) -> Completion:
    ack = {"queue": message.queue.name, "receipts": [message.receipt], "notes": {message.receipt: note}}
    return lambda key: transact(app, message.queue.client, sends, acks=[ack], idempotency_key=key)


async def handle_control(app: WorkflowApp, message: AsyncMessage[str], body: CallBody) -> None:
    """Handle a control message. The caller acks it if it is still held. Raises `RetryLater` to keep it waiting."""
    try:
        match control := messages.read_control((body.arguments or {})[ARGUMENT]):
            case Start():
                await commit(message, _transaction(app, message, NO_VALUE, messages.fan_out(control)), uuid4().hex)
            case Arrival():
                await _arrive(app, message, control)
            case Done():
                if await _list(message, messages.key_of(control.id, control.join_number), limit=1):
                    raise _park(message)
    except TEMPORARY as error:
        raise RetryLater(RETRY_S, str(error)) from error


async def _arrive(app: WorkflowApp, message: AsyncMessage[str], arrival: Arrival) -> None:
    """Complete the group if this is its last arrival. Return at once if the group has already completed."""
    slot = arrival.slot
    queue = message.queue
    key = messages.key_of(arrival.id, slot.join_number)
    if await _list(message, messages.done_key_of(arrival.id, slot.join_number), limit=1):
        return
    # Only the newest arrival may complete the group. Checking that first saves reading all the results.
    if (await observe(queue.client, queue.name, key)).id != message.id:
        raise _park(message)
    arrivals: dict[int, Arrival] = {}
    last_id = 0
    while len(arrivals) <= slot.size and (page := await _list(message, key, after=last_id)):
        last_id = page[-1]["message_id"]
        for each in page:
            other = messages.read_control((read_body(each["body"]).arguments or {})[ARGUMENT])
            assert isinstance(other, Arrival), "only arrivals have this key"
            arrivals[other.slot.index] = other
    if len(arrivals) <= slot.size or last_id != message.id:
        raise _park(message)
    after = arrivals.pop(CONTINUATION)
    assert after.context is not None, "the continuation has a context"
    members = [result for index in sorted(arrivals) if (result := arrivals[index].result) is not None]
    result = results.merge(members, is_split=after.is_split)
    note, sends = _transition(after.context, after.use, result, NO_VALUE)
    done = messages.done(arrival)
    # A redriven arrival gets a new id, so two arrivals can each be the last. The idempotency key admits only one of
    # them.
    try:
        await commit(message, _transaction(app, message, note, [*sends, done]), done.message["key"])
    except APIError as rejection:
        if rejection.error_type != "idempotency-mismatch":  # Otherwise another arrival has completed the group.
            raise


def _transition(context: Continuation, use: Use, result: Result, note: str) -> tuple[str, list[Outgoing]]:
    """Return the note for the ack of a finished node, and the messages that follow it."""
    # The workflow's result has to fit into a note, so replace it now if it is too large.
    if use == "result":
        final_note = results.to_note(result)
        result = results.from_note(final_note)
        if not context.rest and context.slot is None:
            note = final_note
    return note, messages.advance(context, None if use == "none" else result)


async def _list(message: AsyncMessage[str], key: str, *, after: int = 0, limit: int = 100) -> list[dict[str, Any]]:
    path = f"{message.queue.path}/messages?key={quote(key, safe='')}&after={after}&limit={limit}"
    page: list[dict[str, Any]] = (await message.queue.client.nodes.request("GET", path)).document["messages"]
    return page


def _park(message: AsyncMessage[str]) -> RetryLater:
    """Return the exception that delays a message by its age, so that a long wait takes few deliveries."""
    age_s = (datetime.now(UTC) - message.sent_at).total_seconds()
    return RetryLater(min(max(age_s, messages.PARK_MIN_S), messages.PARK_MAX_S), "waiting for the rest of its group")
