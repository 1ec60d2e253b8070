"""The worker's part of workflows: finishing a step, and handling the control messages of groups."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from trimaran.client.errors import APIError, DeadLetter, RetryLater
from trimaran.client.messages import AsyncMessage
from trimaran.tasks.app import App
from trimaran.tasks.sending import Outgoing
from trimaran.tasks.signature import NO_RESULT, Arguments, CallBody, limit_note, read_body
from trimaran.tasks.status import observe
from trimaran.tasks.task import Task
from trimaran.tasks.workflows import plan, results
from trimaran.tasks.workflows.commit import TEMPORARY, commit, commit_when_possible
from trimaran.tasks.workflows.plan import ARGUMENT, CONTINUATION, Arrival, Context, Done, Run, Start, Use
from trimaran.tasks.workflows.results import Result

BODY_BYTES_MAX = 1024 * 1024
"""The largest message body that any queue accepts."""
RETRY_S = 5.0
NO_VALUE = "null"
"""The note of a control message. A removed message can be found by its key only if it has a note."""


def read_call(app: App, task: Task[Any, Any, Any], body: CallBody) -> tuple[Arguments, Run | None]:
    """Decode a call's arguments, including a previous result, and its part of the workflow if it is a step."""
    if not body.arguments or ARGUMENT not in body.arguments:
        return task.signature.read(body), None
    run = plan.read_run(body.arguments.pop(ARGUMENT))
    arguments = task.signature.read(body)
    if run.input is not None:
        arguments.update(dict.fromkeys(run.inputs, results.read(run.input, app.tasks)))
    return arguments, run


async def finish_step(
    app: App, message: AsyncMessage[str], task: Task[Any, Any, Any], run: Run, value: Any, on_wait: Callable[[], None]
) -> None:
    """Ack a step whose function has returned `value`, and send the message that follows it, waiting if necessary."""
    note = task.signature.result_body(value, BODY_BYTES_MAX)
    if run.use == "argument" and note.startswith(NO_RESULT):
        raise DeadLetter(f"the workflow cannot continue: {note.removeprefix(NO_RESULT)}")
    note, sends = _transition(run.context, run.use, Result(task.name, note), limit_note(note))
    await commit_when_possible(app, message, note, sends, on_wait)


async def handle_control(app: App, message: AsyncMessage[str], body: CallBody) -> None:
    """Handle a control message. The caller acks it if it is still held. Raises `RetryLater` to keep it waiting."""
    try:
        match control := plan.read_control((body.arguments or {})[ARGUMENT]):
            case Start():
                await commit(app, message, NO_VALUE, plan.fan_out(control))
            case Arrival():
                await _arrive(app, message, control)
            case Done():
                if await _list(message, plan.key_of(control.id, control.join_number), limit=1):
                    raise _park(message)
    except TEMPORARY as error:
        raise RetryLater(RETRY_S, str(error)) from error


async def _arrive(app: App, message: AsyncMessage[str], arrival: Arrival) -> None:
    """Complete the group if this is its last arrival. Return at once if the group has already completed."""
    slot, queue = arrival.slot, message.queue
    key = plan.key_of(arrival.id, slot.join_number)
    if await _list(message, plan.done_key_of(arrival.id, slot.join_number), limit=1):
        return
    if (await observe(queue.client, queue.name, key)).id != message.id:  # This saves reading all the results.
        raise _park(message)
    arrivals: dict[int, Arrival] = {}
    last_id = 0
    while len(arrivals) <= slot.size and (page := await _list(message, key, after=last_id)):
        last_id = page[-1]["message_id"]
        for each in page:
            other = plan.read_control((read_body(each["body"]).arguments or {})[ARGUMENT])
            assert isinstance(other, Arrival), "only arrivals have this key"
            arrivals[other.slot.index] = other
    if len(arrivals) <= slot.size or last_id != message.id:
        raise _park(message)
    after = arrivals.pop(CONTINUATION)
    assert after.context is not None, "the continuation has a context"
    members = [result for index in sorted(arrivals) if (result := arrivals[index].result) is not None]
    result = results.merge(members, is_split=after.is_split)
    note, sends = _transition(after.context, after.use, result, NO_VALUE)
    done = plan.done(arrival)
    try:  # A redriven arrival gets a new id, so two can each be the last. The idempotency key admits only one.
        await commit(app, message, note, [*sends, done], idempotency_key=done.message["key"])
    except APIError as rejection:
        if rejection.error_type != "idempotency-mismatch":  # Otherwise another arrival has completed the group.
            raise


def _transition(context: Context, use: Use, result: Result, note: str) -> tuple[str, list[Outgoing]]:
    """Return the note for the ack of a finished node, and the messages that follow it."""
    if use == "result":  # It has to fit into a note, so replace it now if it is too large.
        final_note = results.to_note(result)
        result = results.from_note(final_note)
        if not context.rest and context.slot is None:
            note = final_note
    return note, plan.advance(context, None if use == "none" else result)


async def _list(message: AsyncMessage[str], key: str, *, after: int = 0, limit: int = 100) -> list[dict[str, Any]]:
    path = f"{message.queue.path}/messages?key={quote(key, safe='')}&after={after}&limit={limit}"
    page: list[dict[str, Any]] = (await message.queue.client.nodes.request("GET", path)).document["messages"]
    return page


def _park(message: AsyncMessage[str]) -> RetryLater:
    """Return the exception that delays a message by its age, so that a long wait takes few deliveries."""
    age_s = (datetime.now(UTC) - message.sent_at).total_seconds()
    return RetryLater(min(max(age_s, plan.PARK_MIN_S), plan.PARK_MAX_S), "waiting for the rest of its group")
