"""What can go wrong, as exceptions that say what to do about it."""

from __future__ import annotations

from typing import Any, Literal

from trimaran.client.options import Duration


class TrimaranError(Exception):
    """Every exception of this package. Each can be copied and pickled, so it also comes back from other processes."""


class NoAnswer(TrimaranError):
    """No node has answered in time. `outcome`: whether the request may have taken effect all the same."""

    def __init__(
        self, detail: str, outcome: Literal["not_done", "unknown"], failures: dict[str, str] | None = None
    ) -> None:
        super().__init__(detail, outcome)
        self.detail, self.outcome = detail, outcome
        self.failures = failures or {}
        """What went wrong last at each node, by URL."""

    def __str__(self) -> str:
        return self.detail


class Unencodable(TrimaranError, TypeError):
    """A request holds what cannot travel, such as an object as an attribute. Nothing was sent."""


class LeaseLost(TrimaranError):
    """The message is not yours any more: it was cancelled, or its lease has ended and somebody else may have it."""


class TaskFailed(TrimaranError):
    """A task came to nothing. `reason`: its last exception, or what became of it instead."""

    def __init__(self, task: str, reason: str) -> None:
        super().__init__(task, reason)
        self.task, self.reason = task, reason

    def __str__(self) -> str:
        return f"{self.task}: {self.reason}"


class Later(Exception):
    """Raise it in a message's block for "not yet": the message comes again after `delay`, and has not failed."""

    def __init__(self, delay: Duration = 0, reason: str = "") -> None:
        super().__init__(reason or "it is to be handled later")
        self.delay = delay


class GiveUp(Exception):
    """Raise it in a message's block for "never": the message is a dead letter at once, under this reason."""


class Refused(TrimaranError):
    """The answer is no. `kind` is a word for the reason (docs/protocol.md), `problem` all that was said."""

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        super().__init__(status, problem)
        self.status, self.problem = status, problem
        self.title, self.detail, self.remedy = (
            str(problem.get(name) or "").rstrip(".") for name in ("title", "detail", "remedy")
        )
        self.kind = str(problem.get("type", "")).rpartition(":")[2]

    def __str__(self) -> str:
        said = dict.fromkeys(part for part in (self.title, self.detail) if part)
        return ". ".join([": ".join(said) or f"HTTP {self.status}", *filter(None, [self.remedy])]) + "."


class NotFound(Refused):
    """There is no such queue, message, topic or schedule."""


class NotAllowed(Refused):
    """The access key is missing, or does not allow this."""


class Conflict(Refused):
    """It does not go with how things are."""


class Full(Refused):
    """There is no room: in the queue, on the nodes' disks, or within a quota."""


class TooLarge(Refused):
    """A body or a request is larger than it may be."""


class TooMany(Refused):
    """There are more requests, or more different ones, than are allowed."""


_BY_STATUS: dict[int, type[Refused]] = {
    401: NotAllowed,
    403: NotAllowed,
    404: NotFound,
    409: Conflict,
    413: TooLarge,
    429: TooMany,
    507: Full,
}


def refusal(status: int, problem: dict[str, Any]) -> Refused:
    """The exception for an answer of this status."""
    return _BY_STATUS.get(status, Refused)(status, problem)
