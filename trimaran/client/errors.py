"""The exceptions of the client.

    TrimaranError
        APIError
            AccessDenied, Conflict, Full, NotFound, TooLarge, TooManyRequests
        LeaseLost
        TaskFailed
        Unavailable
        Unencodable

`RetryLater` and `DeadLetter` are not errors of the client: applications raise them to choose how a message is settled.
"""

import re
from datetime import UTC, datetime
from typing import Any, Literal, cast

from trimaran.client.options import Duration
from trimaran.common.retry_after import retry_after_s

NOT_UPGRADED = ("upgrade-not-finished", "http")
"""The `error_type` of a new request during an upgrade, from a node of this release and from one without the route."""


class TrimaranError(Exception):
    """Base class of the client's errors. All of them can be copied and pickled, for example by a process pool."""


class Unavailable(TrimaranError):
    """No node completed the request within the client's `retry_timeout`.

    Attributes:
        detail: A description of the failure.
        outcome: `"not_done"` if the request had no effect, or `"unknown"` if it may have taken effect.
    """

    def __init__(
        self, detail: str, outcome: Literal["not_done", "unknown"], failures: dict[str, str] | None = None
    ) -> None:
        super().__init__(detail, outcome)
        self.detail = detail
        self.outcome = outcome
        self.failures = failures or {}
        """The last error from each node, by URL."""

    def __str__(self) -> str:
        return self.detail


class Unencodable(TrimaranError, TypeError):
    """The request contains a value that cannot be encoded, such as an object as an attribute. Nothing was sent."""


class LeaseLost(TrimaranError):
    """The message's lease has expired, or the message was cancelled. Another consumer may have received it."""


class TaskFailed(TrimaranError):
    """A task ended without a result.

    Attributes:
        task: The name of the task.
        reason: The task's last exception, or another cause such as cancellation or expiry.
    """

    def __init__(self, task: str, reason: str) -> None:
        super().__init__(task, reason)
        self.task = task
        self.reason = reason

    def __str__(self) -> str:
        return f"{self.task}: {self.reason}"


class RetryLater(Exception):
    """Raise this in a task or a `with message:` block to postpone the message without counting a failed attempt.

    Args:
        delay: How long to wait before the message is delivered again. It may be the text of a Retry-After header.
        reason: Text for the message's history.
        whole_queue: Throttle the queue, as after a 429: no consumer gets a message during the delay, for at most an
            hour. This client also returns the messages that it has prefetched.
    """

    def __init__(self, delay: Duration | str = 0, reason: str = "", *, whole_queue: bool = False) -> None:
        super().__init__(reason or "postponed by the consumer")
        if isinstance(delay, str):
            # An invalid text is kept. It is reported when the message is settled, like any other invalid delay.
            delay = retry_after_s(delay, datetime.now(UTC).timestamp()) or delay
        self.delay = cast("Duration", delay)
        self.whole_queue = whole_queue


class DeadLetter(Exception):
    """Raise this in a task or a `with message:` block to dead-letter the message without further attempts.

    The exception's text becomes the dead letter's reason: `raise DeadLetter("no such customer")`.
    """


class APIError(TrimaranError):
    """The cluster rejected the request.

    Attributes:
        status: The HTTP status code.
        error_type: A stable identifier of the error, such as `"queue-not-found"`.
        title: A summary of the error type.
        detail: Details of this occurrence.
        remedy: Advice on how to fix it.
        problem: The complete error response (RFC 9457).
        outcome: `"not_done"`, or `"unknown"` after an internal error or an earlier attempt whose response was lost.
    """

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        super().__init__(status, problem)
        self.status = status
        self.problem = problem
        self.title, self.detail, self.remedy = (
            str(problem.get(name) or "").rstrip(".") for name in ("title", "detail", "remedy")
        )
        self.outcome: Literal["not_done", "unknown"] = "unknown" if status == 500 else "not_done"
        self.error_type = str(problem.get("type", "")).rpartition(":")[2]

    def __str__(self) -> str:
        cause = describe_cause(self.title, self.detail) or f"HTTP {self.status}"
        return f"{cause}. {self.remedy}." if self.remedy else f"{cause}."


class NotFound(APIError):
    """The queue, message, topic or schedule does not exist (HTTP 404)."""


class AccessDenied(APIError):
    """The access key is missing or invalid (HTTP 401), or lacks permission (HTTP 403)."""


class Conflict(APIError):
    """The request conflicts with the current state, such as rescheduling a leased message (HTTP 409)."""


class Full(APIError):
    """The queue is full, the nodes are out of disk space, or a storage quota is used up (HTTP 507)."""


class TooLarge(APIError):
    """The message body or the request exceeds a size limit (HTTP 413)."""


class TooManyRequests(APIError):
    """A rate limit was exceeded, or a limit on concurrent requests or distinct filters (HTTP 429)."""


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
    """Return the exception for an error response."""
    if status == 401 and problem.get("subtype") == "key-required":
        # The `remedy` text from the node explains HTTP authentication, which does not help a user of this library.
        # Replace the text with instructions for giving this client an access key.
        problem = problem | {"remedy": "Set TRIMARAN_KEY to ID:SECRET, or pass key="}
    return _BY_STATUS.get(status, APIError)(status, problem)


def describe_cause(title: str, detail: str) -> str:
    """Join an error's title and detail. Many details begin with the title, which is then not repeated."""
    addition = detail.removeprefix(title)
    separator = ": " if title and detail and addition == detail else ""
    return f"{title}{separator}{addition}"


def without_password(url: str) -> str:
    """Return a node's URL for use in an error or a log line."""
    return re.sub("//[^/]*@", "//****@", url)
