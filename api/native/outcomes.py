"""The end of a message that is not in its queue any more, for whoever asks for it."""

from __future__ import annotations

from trimaran.api.access.rights import Grant
from trimaran.api.http.problem import FateOut, Problem, refused
from trimaran.api.http.times import timestamp
from trimaran.storage.operations.messages import FinalState
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.queries.final_states import DELETED, FORGOTTEN, NEVER_SENT, PURGED
from trimaran.storage.work import history

_AGAIN = "If it is still wanted, send it again."
_ELSEWHERE = "It moved{at} to a queue that the access key is not for", "Ask somebody whose key may see it."
_TOLD = {
    # what became of it: (in a sentence, what can be done)
    history.ACKED: ("It was acked{at}", "There is nothing to do: its consumer says that it is done."),
    history.CANCELLED: ("It was cancelled{at}", _AGAIN),
    history.EXPIRED: ("Its time was over{at}", f"{_AGAIN} A longer ttl_ms, or retention_ms of the queue, keeps it."),
    history.DROPPED: (
        "It gave way to newer ones{at}",
        f"{_AGAIN} The queue's messages_max and bytes_max bound it.",
    ),
    history.MOVED: ("It moved to queue {queue}{at}{why}", "GET {path}"),
    PURGED: ("The queue was purged{at}: it went then, or had gone before", _AGAIN),
    FORGOTTEN: (
        "It was acked, or ended otherwise so long ago that it is not remembered",
        "Have the queue remember for longer: see history_ms.",
    ),
    NEVER_SENT: (
        "No message has had this id yet since the queue was created{at}",
        "Use the message_id that the send was answered with, and the queue that it was sent to.",
    ),
}


def seen(fate: FinalState, grant: Grant) -> FinalState:
    """As much of it as whoever asks may know: where a message is, only if the key is for that queue."""
    if not fate.queue or grant.sees(fate.queue):
        return fate
    return FinalState(fate.what, fate.at_ms, fate.why)


def not_found(refusal: Refused, *, grant: Grant) -> Problem:
    """The problem of who asks for one message: if that has gone, it tells what became of it."""
    problem = refused(refusal)
    if refusal.fate is None:
        return problem
    fate = seen(refusal.fate, grant)
    is_hidden = fate.what == history.MOVED and not fate.queue
    sentence, remedy = _ELSEWHERE if is_hidden else _TOLD[fate.what]
    at = f" at {timestamp(fate.at_ms)}" if fate.at_ms else ""
    path = f"/v1/queues/{fate.queue}/messages/{fate.message_id}"
    named = {"at": at, "why": f" ({fate.why})" if fate.why else "", "queue": fate.queue, "path": path}
    detail = sentence.format_map(named)
    if fate.queue:
        detail += f", and is message {fate.message_id} there: {fate.state}"
    if fate.state == DELETED:
        detail, remedy = f"{sentence.format_map(named)}, which is no more", _AGAIN
    problem.document |= {"detail": f"{detail}.", "remedy": remedy.format_map(named)}
    if fate.what != NEVER_SENT:
        problem.document |= {"title": "The message is not there any more", "fate": fate_out(fate)}
    return problem


def fate_out(fate: FinalState) -> FateOut:
    """The same for programs."""
    out = FateOut(fate.what)
    if fate.at_ms:
        out.timestamp = timestamp(fate.at_ms)
    if fate.why:
        out.reason = fate.why
    if fate.queue:
        out.queue, out.message_id, out.state = fate.queue, fate.message_id, fate.state
        out.link = f"/v1/queues/{fate.queue}/messages/{fate.message_id}"
    return out
