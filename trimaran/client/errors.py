"""What can go wrong, as exceptions that say what to do about it."""

from __future__ import annotations

from typing import Any, Literal

from trimaran.client.aliases import Aliased, add_legacy_names
from trimaran.client.options import Duration


class TrimaranError(Exception):
    """Every exception of this package. Each can be copied and pickled, so it also comes back from other processes."""


class Unavailable(TrimaranError):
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


class RetryLater(Exception):
    """Raise it in a message's block for "not yet": the message comes again after `delay`, and has not failed."""

    def __init__(self, delay: Duration = 0, reason: str = "") -> None:
        super().__init__(reason or "it is to be handled later")
        self.delay = delay


class DeadLetter(Exception):
    """Raise it in a message's block for "never": the message is a dead letter at once, under this reason."""


class APIError(TrimaranError, Aliased):
    """The answer is no. `error_type` is a word for the reason (docs/use/queues.md), `problem` all that was said."""

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        super().__init__(status, problem)
        self.status, self.problem = status, problem
        self.title, self.detail, self.remedy = (
            str(problem.get(name) or "").rstrip(".") for name in ("title", "detail", "remedy")
        )
        self.error_type = str(problem.get("type", "")).rpartition(":")[2]

    def __str__(self) -> str:
        parts = dict.fromkeys(part for part in (self.title, self.detail) if part)
        return ". ".join([": ".join(parts) or f"HTTP {self.status}", *filter(None, [self.remedy])]) + "."


class NotFound(APIError):
    """There is no such queue, message, topic or schedule."""


class AccessDenied(APIError):
    """The access key is missing, or does not allow this."""


class Conflict(APIError):
    """It does not go with how things are."""


class Full(APIError):
    """There is no room: in the queue, on the nodes' disks, or within a quota."""


class TooLarge(APIError):
    """A body or a request is larger than it may be."""


class TooManyRequests(APIError):
    """There are more requests, or more different ones, than are allowed."""


_BY_STATUS: dict[int, type[APIError]] = {
    401: AccessDenied,
    403: AccessDenied,
    404: NotFound,
    409: Conflict,
    413: TooLarge,
    429: TooManyRequests,
    507: Full,
}


def api_error(status: int, problem: dict[str, Any]) -> APIError:
    """The exception for an answer of this status."""
    return _BY_STATUS.get(status, APIError)(status, problem)


add_legacy_names(globals())
