"""Hides the text of a failure, which may quote a message, from keys that neither read nor sent that message."""

import re
from collections.abc import Iterable
from contextlib import suppress

from trimaran.api.http.problem import Problem
from trimaran.api.management.calls import Call
from trimaran.storage.operations.messages import GetSender, MessageSender
from trimaran.storage.queries.reason_types import exception_type
from trimaran.storage.rights import Right
from trimaran.storage.rules.dead_copies import REASONS
from trimaran.storage.rules.dead_letters import EXPIRED, LEASE_ENDED
from trimaran.storage.rules.settle import NACKED
from trimaran.storage.rules.workflows.progress import SIGNAL_REUSED
from trimaran.storage.work.workflow_steps import REMOVALS

HIDDEN = "(hidden from this access key)"
_OWN_REASONS = frozenset(
    {"", EXPIRED, LEASE_ENDED, NACKED, SIGNAL_REUSED, *REASONS.values(), *(reason for _, reason in REMOVALS.values())}
)
"""The reasons that the cluster gives itself."""
_PUSH_STATUS = re.compile(r"HTTP [1-5]\d\d\b", re.ASCII)
_PLAIN_WORD = re.compile(r"(?!(?:Error|Exception|Timeout)$)[A-Z][a-z]+")
"""A word such as a person's name, which only looks like the name of a class."""


def failure_type(reason: str) -> str:
    """Return the part of a reason that quotes no data: the exception's class, or the status of a push."""
    if reason in _OWN_REASONS:
        return reason
    if status := _PUSH_STATUS.match(reason):
        return status[0]
    name = exception_type(reason)
    return name if name and not _PLAIN_WORD.fullmatch(name) else HIDDEN


async def reads_failures(call: Call, queues: list[str], messages: Iterable[tuple[str, int]]) -> bool:
    """Whether the caller may read all `queues`, or has sent `messages`, which have one sender. Raises `ClusterError`.

    Each message is a queue and an id. If no message's sender is recorded, the caller does not count as the sender.
    """
    grant = call.grant
    if all(grant.may(Right.READ, name) for name in queues):
        return True
    if not all(grant.may(Right.SEND, name) or grant.may(Right.READ, name) for name in queues):
        return False
    for queue, message_id in messages:
        if not message_id:
            continue
        found = None
        with suppress(Problem):  # the queue has been deleted, or the key may not see it
            found = await call.run(GetSender(queue, message_id, grant.owner))
        if isinstance(found, MessageSender) and found.sender:
            return found.sender == grant.owner
    return False
