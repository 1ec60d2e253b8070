"""Derives a job's status from the state of its message, following the message through a dead-letter queue."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Literal, NamedTuple

from trimaran.client.base_client import BaseClient
from trimaran.client.client import RETRY_TIMEOUT_S
from trimaran.client.completions import Completion, read_completion
from trimaran.client.errors import NotFound, TaskFailed, Unavailable
from trimaran.client.leases import deadline_s, now_s
from trimaran.client.options import Duration
from trimaran.client.subscription import WAIT_S
from trimaran.common.task_marks import split_mark

Status = Literal["ready", "delayed", "running", "succeeded", "failed", "cancelled", "expired", "unknown"]
PENDING = ("ready", "delayed", "running")
OUTAGE_POLL_S = 0.2
FORGOTTEN = "its outcome is no longer stored: increase the queue's history setting"
CONTINUED = "the task continued as other work, whose workflow is no longer stored or is that of the task's step"
CONTINUED_NOTE = "no result: the task continued as other work"
_STATES: dict[str, Status] = {"ready": "ready", "delayed": "delayed", "leased": "running", "dead": "failed"}
_FINAL_STATES: dict[str, Status] = {
    "acked": "succeeded",
    "cancelled": "cancelled",
    "purged": "cancelled",
    "dropped": "cancelled",
    "expired": "expired",
    "moved": "failed",
}


class JobState(NamedTuple):
    """A job's status, the current place of its message, and the message's note."""

    status: Status
    queue: str
    id: int
    note: str | None = None
    reason: str = ""
    task_checksum: int | None = None
    """Identifies the task that has stored the note, if that is a marked result."""
    workflow: str = ""
    """The id of the workflow in `queue` as which the job has continued. If it is set, that workflow has the status."""

    def result_note(self, name: str) -> str:
        """Return the note of a job that has ended. Raises `TaskFailed` if it has no result."""
        if self.status != "succeeded":
            raise TaskFailed(name, self.reason)
        if self.note is None:
            raise TaskFailed(
                name, "the task finished, but its result is no longer stored: increase the queue's history setting"
            )
        return self.note


async def observe(client: BaseClient, queue: str, job: int | str, wait_s: float = 0) -> JobState:
    """Return the state of the job with this id or key, after waiting up to `wait_s` for it to end.

    Raises `NotFound` if the cluster has no record of it.
    """
    return await interpret(client, queue, await read_completion(client.nodes, queue, job, wait_s), wait_s)


def is_result(found: Completion) -> bool:
    """Whether a job has returned a value. Unlike a failure, which can be retried, that state never changes."""
    is_acked = found["state"] == "gone" and found["fate"]["event"] == "acked"
    return is_acked and "workflow" not in found and found.get("note", CONTINUED_NOTE) != CONTINUED_NOTE


async def interpret(client: BaseClient, queue: str, found: Completion, wait_s: float) -> JobState:
    """Like `observe`, for a job whose message has the state `found`."""
    job_id = found["message_id"]
    note, checksum = split_mark(found["note"]) if "note" in found else (None, None)
    checksum = found.get("task_checksum", checksum)
    if "workflow" in found:
        return JobState("unknown", queue, job_id, note, task_checksum=checksum, workflow=found["workflow"])
    if note == CONTINUED_NOTE:
        return JobState("unknown", queue, job_id, note, CONTINUED, checksum)
    if found["state"] != "gone":
        return JobState(_STATES[found["state"]], queue, job_id, note, found.get("reason", ""))
    final = found["fate"]
    if final.get("queue") == queue and final["message_id"] != job_id:  # The job was redriven, and has a new id.
        return await observe(client, queue, final["message_id"], wait_s)
    # A worker may have finished the job in the other queue, for example by a late ack.
    if final.get("state") == "acked":
        with suppress(NotFound):
            later = await observe(client, final["queue"], final["message_id"])
            if later.workflow or later.note is not None:
                return later
    status = _FINAL_STATES.get(final["event"], "unknown")
    reason = final.get("reason") or (FORGOTTEN if status == "unknown" else f"the job was {final['event']}")
    return JobState(status, queue, job_id, note if status == "succeeded" else None, reason, checksum)


async def wait_until_ended(poll: Callable[[float], Awaitable[JobState]], timeout: Duration | None) -> JobState:
    """Call `poll` with a time to wait, until it returns a job that has ended. Raises `TimeoutError` after `timeout`.

    It outlasts an outage for as long as a client normally does, even if the application's client gives up sooner.
    """
    until_s = deadline_s(timeout)
    answered_s = now_s()
    while True:
        try:
            state = await poll(max(0.0, min(until_s - now_s(), WAIT_S)))
        except Unavailable:
            if now_s() >= min(until_s, answered_s + RETRY_TIMEOUT_S):
                raise
            await asyncio.sleep(OUTAGE_POLL_S)
            continue
        answered_s = now_s()
        if state.status not in PENDING:
            return state
        if answered_s >= until_s:
            raise TimeoutError(f"job {state.id} of {state.queue} is still {state.status}")
