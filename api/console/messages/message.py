"""The message page: why the message is waiting, its history, its body, and actions on it."""

from itertools import pairwise
from time import time
from typing import Any, Final
from urllib.parse import quote

import msgspec
from aiohttp import web

from trimaran.api.console.display.bodies import format_body
from trimaran.api.console.display.folding import fold_events
from trimaran.api.console.display.formatting import clock, error_block, error_line, milliseconds, sentence
from trimaran.api.console.framework.preview import read_queue
from trimaran.api.console.framework.visit import Page, Visit
from trimaran.api.console.messages import message_edits
from trimaran.api.console.messages.redrive import reason_link
from trimaran.api.console.queues.consumers import release
from trimaran.api.console.queues.selection import is_dead_letter, why_no_retry
from trimaran.api.console.queues.workflows import find_workflow, signal_of_step, workflow_of_step
from trimaran.api.http.problem import Problem, invalid
from trimaran.api.native.messages.inspection import (
    await_message,
    cancel_message,
    explain_message,
    get_message,
    get_message_history,
)
from trimaran.api.native.queues import get_queue
from trimaran.api.native.redrive import retry_dead_letter
from trimaran.api.responses import (
    CompletionOut,
    DeadOut,
    FinalStateOut,
    HistoryOut,
    ListedOut,
    QueueOut,
    ReasonsOut,
    RetriedOut,
)
from trimaran.storage.base.wording import span
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.queries.reason_types import reason_type
from trimaran.storage.settings import QueueSettings

DELAYS = {60_000: "1 min", 600_000: "10 min", 3_600_000: "1 h", 86_400_000: "1 d", 604_800_000: "7 d"}
_PROPERTIES: Final = (
    "priority",
    "group",
    "dedup_id",
    "producer",
    "consumer",
    "schedule",
    "topic",
    "routing_key",
    "webhook_id",
)
_TIMES: Final = ("expires", "first_delivered", "last_delivered", "occurrence")
_EVENTS = {
    "leased": "Received by {who}",
    "acked": "Acked by {who}",
    "nacked": "Nacked{by}",
    "lease_ended": "The lease of {who} expired",
    "dead": "Dead-lettered",
    "moved": "Moved to {queue}",
    "came": "Dead-lettered in {queue} and moved to {here}",
    "changed": "Changed",
    "cancelled": "Deleted",
    "expired": "Expired",
    "dropped": "Dropped because the queue was full",
    "redriven": "Redriven from {queue} to {here}",
    "undone": "Redrive undone: moved from {queue} back to {here}",
}
_LABELS = {"leased": "received", "lease_ended": "lease expired", "came": "dead-lettered", "dead": "dead-lettered"}
"""The names of events in the summary of a folded history, where they differ from the API's."""
ARRIVAL_EVENTS = frozenset({"came", "redriven", "undone"})
"""The events with which a message arrives from another queue, where its earlier history is."""
HISTORIES_MAX = 8
"""The maximum number of queues through which a history is traced back."""
_GOOD = frozenset({"acked"})
_BAD = frozenset({"nacked", "lease_ended", "dead", "came", "expired", "dropped"})
_REASONS = {
    "leased": "It is leased by {detail} until {until}",
    "dead": "It was dead-lettered: {detail}",
    "delayed": "It is delayed until {until}",
    "unindexed": "It is waiting to be matched against the consumer filters: {detail}",
    "paused": "The queue is paused.",
    "throttled": "The queue is throttled until {until}: {detail}",
    "queue_concurrency": "The queue's concurrency limit is reached: {detail}",
    "queue_rate": "The queue is rate-limited until {until}",
    "single_active": "Only the single active consumer, {detail}, can receive from this queue",
    "group_in_flight": "Earlier messages of its FIFO group are in flight: {detail}",
    "behind_in_group": "It is behind another message in its FIFO group: {detail}",
    "group_concurrency": "Its group's concurrency limit is reached: {detail}",
    "group_rate": "Its group, {detail}, is rate-limited until {until}",
}
"""A sentence for each reason code of `GET …/why`."""


async def show(visit: Visit) -> web.Response:
    """Show the message, or its final state if it has left the queue."""
    queue = visit.path_params["queue"]
    message_id = visit.path_params["message_id"]
    info = await read_queue(visit)
    completion = await _completion(visit, queue, message_id)
    continuation = await find_workflow(visit, queue, completion.get("workflow", "")) if completion else None
    try:
        history = await visit.get(get_message_history, HistoryOut, **visit.path_params)
    except Problem as problem:
        if problem.slug != "message-not-found" or not 0 < int(message_id) <= info["last_id"]:
            raise
        return await visit.render(
            "message_gone.html", queue=queue, id=message_id, settings=info["settings"], continuation=continuation
        )
    message = None
    why = []
    final = history.get("fate")
    if history["here"]:
        try:
            message = await visit.get(get_message, ListedOut, **visit.path_params)
        except Problem as problem:
            if problem.status != 403:
                raise
        found = await visit.get(explain_message, ReasonsOut, **visit.path_params)
        why = _describe_reasons(found)
        if message is not None and "retrying" in message:
            why = [_describe_retry(message), *why]
        if message is not None and "dead" in message and message["state"] != "dead":
            why = [_describe_dead_letter(message["dead"]), *(why if found["reasons"] else [])]
    is_dead = message is not None and is_dead_letter(message, queue)
    histories = await _histories(visit, queue, history)
    responses = [each["failed_response"] for _, each in histories if "failed_response" in each]
    timeline = _timeline(histories, message)
    last_error = history.get("traceback") or error_block(_last_reason(timeline, message, final))
    _add_error_blocks(timeline, last_error)
    workflow = None if message is None else await workflow_of_step(visit, queue, message)
    return await visit.render(
        "message.html",
        last_error=last_error,
        error_title="Traceback" if "traceback" in history else "Last error",
        note_title="Progress" if final is None else "Note of the ack",
        failed_response=responses[-1] if responses else None,
        is_dead=is_dead,
        can_retry=message is not None and not why_no_retry(visit, message, queue),
        same_reason=reason_link(visit, message["dead"], message.get("task", "")) if message and is_dead else {},
        has_priorities=message is not None and not msgspec.convert(info["settings"], QueueSettings).groups,
        workflow=workflow,
        signal=await signal_of_step(visit, workflow, message) if workflow and message else "",
        continuation=continuation,
        queue=queue,
        id=message_id,
        message=message,
        why=why or [_describe_final_state(final)],
        note=completion.get("note", "") if completion and (final is None or final["event"] == "acked") else "",
        moved_to=final if final is not None and "message_id" in final else None,
        timeline=fold_events(timeline),
        forgotten=history["forgotten"],
        delays=DELAYS,
        edits=None if message is None else message_edits.edits_of(visit, message),
        body=None if message is None else format_body(message["body"], visit.request.query.get("as", "")),
        properties=[] if message is None else _properties(message, queue),
    )


async def _completion(visit: Visit, queue: str, message_id: str) -> CompletionOut | None:
    """Return a message's note, which is its progress or its result, and the workflow as which it has continued."""
    try:
        return await visit.get_from_leader(await_message, CompletionOut, queue=queue, message_id=message_id)
    except Problem:  # the message is forgotten, or the visitor may not read its result
        return None


async def read_settings(visit: Visit, queue: str) -> QueueSettings:
    """Read a queue's settings."""
    return msgspec.convert((await visit.get(get_queue, QueueOut, queue=queue))["settings"], QueueSettings)


def _describe_reasons(found: ReasonsOut) -> list[str]:
    result = []
    for reason in found["reasons"]:
        template = _REASONS.get(reason["code"], reason["code"].replace("_", " "))
        description = template.format(
            detail=error_line(reason.get("detail") or "")
            or ("an unnamed consumer" if reason["code"] == "leased" else "no details"),
            until=_describe_time(reason["until"]) if "until" in reason else "later",
        )
        result.append(sentence(description))
    return result or ["Nothing blocks this message. It is delivered when its turn comes and a consumer receives."]


def _describe_dead_letter(dead: DeadOut) -> str:
    times = "attempt" if dead["attempts"] == 1 else "attempts"
    result = f"It was dead-lettered in {dead['queue']} after {dead['attempts']} {times}"
    return sentence(f"{result}: {error_line(dead['reason'])}" if dead["reason"] else result)


def _describe_retry(message: ListedOut) -> str:
    error = error_line(message.get("last_error", ""))
    return sentence(f"It waits for a retry: {error}" if error else "It waits for a retry")


def _describe_time(until: str) -> str:
    remaining_ms = milliseconds(until) - int(time() * 1000)
    return f"{clock(until)} UTC, in {span(remaining_ms)}" if remaining_ms > 0 else "now"


def _describe_final_state(final: FinalStateOut | None) -> str:
    if final is None:
        return "The message is no longer in the queue."
    if final["event"] == "forgotten":
        return "The message is no longer in the queue. It was acked, or its history has expired."
    when = f", {clock(final['timestamp'])} UTC" if "timestamp" in final else ""
    to = final.get("queue", "another queue")
    description = _EVENTS.get(final["event"], final["event"]).format(who="its consumer", queue=to, here="")
    reason = f": {error_line(final['reason'])}" if final.get("reason") else ""
    return sentence(f"The message is no longer in the queue. {description}{reason}{when}")


async def _histories(visit: Visit, queue: str, history: HistoryOut) -> list[tuple[str, HistoryOut]]:
    """Return the message's history in each queue that it passed through, earliest first."""
    histories = [(queue, history)]
    while len(histories) < HISTORIES_MAX:
        arrival = next((event for event in histories[0][1]["events"] if event["event"] in ARRIVAL_EVENTS), None)
        if arrival is None or "message_id" not in arrival:
            break
        try:
            before = await visit.get(
                get_message_history, HistoryOut, queue=arrival["queue"], message_id=arrival["message_id"]
            )
        except Problem:  # the next queue was deleted, or the access key does not cover it
            break
        histories.insert(0, (arrival["queue"], before))
    return histories


def _timeline(histories: list[tuple[str, HistoryOut]], message: ListedOut | None) -> list[dict[str, Any]]:
    """Merge the histories into one list of events, each with the time until the next."""
    by = f" by {message['producer']}" if message is not None and "producer" in message else ""
    timeline: list[dict[str, Any]] = [
        {"at": histories[0][1]["timestamp"], "text": f"Sent{by} to {histories[0][0]}", "kind": "", "link": None}
    ]
    for here, history in histories:
        for event in history["events"]:
            what = event["event"]
            is_last = history is histories[-1][1]
            if what == "moved" and not is_last:
                continue  # the arrival event in the next queue describes the same move
            names = {
                "who": event.get("consumer") or "an unnamed consumer",
                # A nack that undoes the first attempt does not record its consumer, even one with a name.
                "by": f" by {event['consumer']}" if event.get("consumer") else "",
                "queue": event.get("queue") or "another queue",
            }
            reason = "" if what == "redriven" else event.get("reason", "")
            text = _EVENTS.get(what, what).format(**names, here=here) + (f": {error_line(reason)}" if reason else "")
            kind = "good" if what in _GOOD else "bad" if what in _BAD else ""
            link = event if what == "moved" and "message_id" in event else None
            label = _LABELS.get(what, what) + (f" ({reason_type(reason, LEVEL_MAX)})" if reason else "")
            timeline.append(
                {"at": event["timestamp"], "text": text, "label": label, "kind": kind, "link": link, "reason": reason}
            )
    if message is not None and message["state"] == "leased":
        who = message.get("consumer") or "an unnamed consumer"
        timeline.append({"at": message["last_delivered"], "text": f"Received by {who}", "kind": "now", "link": None})
    for before, after in pairwise(timeline):
        before["gap"] = milliseconds(after["at"]) - milliseconds(before["at"])
    return [{"gap": 0, "reason": ""} | event for event in timeline]


def _last_reason(timeline: list[dict[str, Any]], message: ListedOut | None, final: FinalStateOut | None) -> str:
    """Return the reason of the latest failure. A dead letter keeps its own after the history has dropped it."""
    recorded = message["dead"] if message is not None and "dead" in message else final
    reasons = (event["reason"] for event in reversed(timeline) if event["reason"])
    return next(reasons, "" if recorded is None else recorded.get("reason", ""))


def _add_error_blocks(timeline: list[dict[str, Any]], last_error: str) -> None:
    """Give each reason of several lines to the first event that has it, except the one that heads the page."""
    shown = {last_error}
    for number, event in enumerate(timeline):
        block = error_block(event["reason"])
        event.update(number=number, block="" if block in shown else block)
        shown.add(block)


def _describe_attempts(message: ListedOut, queue: str) -> str:
    """Count a dead letter's attempts in its source queue, because the count restarts when it moves."""
    if "dead" not in message or message["dead"]["queue"] == queue:
        return str(message["attempts"])
    here = f", {message['attempts']} in this queue" if message["attempts"] else ""
    return f"{message['dead']['attempts']} in {message['dead']['queue']}{here}"


def _properties(message: ListedOut, queue: str) -> list[tuple[str, object]]:
    result: list[tuple[str, object]] = [("attempts", _describe_attempts(message, queue))]
    result += [(name.replace("_", " "), message[name]) for name in _PROPERTIES if name in message]
    result += [(name.replace("_", " "), f"{clock(message[name])} UTC") for name in _TIMES if name in message]
    return result


async def post(visit: Visit) -> web.Response:
    """Perform the action of the button that was pressed."""
    queue = visit.path_params["queue"]
    message_id = visit.path_params["message_id"]
    form = visit.form
    match form.get("do"):
        case "now" | "later" | "priority":
            return await message_edits.change(visit)
        case "retry":
            retried = await visit.call(retry_dead_letter, RetriedOut, queue=queue, message_id=message_id)
            return visit.redirect(
                f"/console/queues/{quote(retried['queue'], safe='')}/messages/{retried['message_id']}", "retried"
            )
        case "release":
            return await release(visit)
        case "cancel":
            await visit.call(cancel_message, queue=queue, message_id=message_id)
            return visit.redirect(f"/console/queues/{quote(queue, safe='')}", "cancelled")
    raise invalid("do", "unknown action", "Go back and use one of the page's buttons.")


PAGES = (Page("/console/queues/{queue}/messages/{message_id}", show, post),)
