"""The retry policies of tasks, and how a policy combines with the `attempts_max` setting of the task's queue.

The cluster dead-letters a message after `attempts_max` attempts. If a task's `attempts` option is lower, the worker
enforces the lower limit. If the option is higher, the worker raises the queue's `attempts_max`. The worker saves the
former value in a tag on the queue, and keeps applying that value to the tasks that have no `attempts` option.
"""

import inspect
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from trimaran.client.base_queue import BaseQueue
from trimaran.client.declarations import change_queue
from trimaran.client.errors import DeadLetter
from trimaran.client.options import Duration, milliseconds

ATTEMPTS_MAX = 1000
"""The highest `attempts_max` of a queue."""
DEFAULT_ATTEMPTS = 5
BACKOFF_MAX_S = 600.0
"""A doubling backoff stops growing at this delay."""
DELAY_MAX_S = 366 * 24 * 3600.0
JITTER = 0.2
"""A doubling backoff is shortened by a random fraction of up to this much."""
DEFAULT_ATTEMPTS_TAG = "default-task-attempts"
"""The queue tag that holds the former and the raised `attempts_max`, as in `5 of 20`."""

Backoff = Duration | Callable[[int], Duration]
RetryOn = type[BaseException] | Sequence[type[BaseException]] | Callable[[Exception], bool]
log = logging.getLogger("trimaran")


class AttemptLimits(NamedTuple):
    """A queue's `attempts_max`, and its limit for tasks without their own. 0 means unlimited."""

    highest: int = 0
    default: int = 0

    @classmethod
    def of(cls, settings: Mapping[str, Any]) -> AttemptLimits:
        """Read the limits from a queue's settings. The tag is obsolete if `attempts_max` was changed after it."""
        highest = settings["attempts_max"]
        former, _, raised = settings.get("tags", {}).get(DEFAULT_ATTEMPTS_TAG, "").partition(" of ")
        return cls(highest, int(former) if former.isdecimal() and raised == str(highest) else highest)

    def change_to_allow(self, attempts: int, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings to write so that the queue allows `attempts` attempts, or {} if it already allows them.

        The returned settings raise `attempts_max`, and save its former value in a tag. Workers apply the former value
        to the tasks that have no `attempts` option.
        """
        if not 0 < self.highest < attempts:
            return {}
        tags = {**settings.get("tags", {}), DEFAULT_ATTEMPTS_TAG: f"{self.default} of {attempts}"}
        return {"attempts_max": attempts, "tags": tags}


class RetryPolicy:
    """Decides whether and when a failed task is retried. See `App.task` for the arguments.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: `attempts` or `backoff` is out of range.
    """

    def __init__(
        self, attempts: int | None = None, backoff: Backoff | None = None, retry_on: RetryOn | None = None
    ) -> None:
        if attempts is not None and (type(attempts) is not int or not 1 <= attempts <= ATTEMPTS_MAX):
            raise ValueError(f"attempts must be from 1 (no retries) to {ATTEMPTS_MAX}, not {attempts!r}")
        for name, option in (("backoff", backoff), ("retry_on", retry_on)):
            if inspect.iscoroutinefunction(option):
                raise TypeError(f"{name} must be a regular function, because the worker does not await it")
        if backoff is not None and not callable(backoff):
            _delay_s(backoff)
        self.attempts = attempts
        self.backoff = backoff
        self._is_retried = _predicate(retry_on)

    def is_final(self, error: Exception, attempt: int, limits: AttemptLimits) -> bool:
        """Whether `error`, raised in attempt number `attempt`, makes the job a dead letter."""
        if isinstance(error, DeadLetter) or 0 < limits.highest <= attempt:
            return True
        if 0 < (self.attempts or limits.default) <= attempt:
            return True
        try:
            return not self._is_retried(error)
        except Exception:
            log.exception("the retry_on function failed, so the task is retried")
            return False

    def delay_s(self, attempt: int) -> float | None:
        """Return the delay after attempt number `attempt` has failed, or None to use the queue's backoff."""
        if self.backoff is None:
            return None
        if callable(self.backoff):
            try:
                return _delay_s(self.backoff(attempt))
            except Exception:
                log.exception("the backoff function failed, so the queue's backoff applies")
                return None
        first_s = _delay_s(self.backoff)
        return min(first_s * 2.0 ** min(attempt - 1, 40), max(first_s, BACKOFF_MAX_S)) * random.uniform(1 - JITTER, 1)


def has_attempts_tag(settings: Mapping[str, Any]) -> bool:
    """Whether a queue has `DEFAULT_ATTEMPTS_TAG`, which a worker adds when it raises the queue's `attempts_max`."""
    return DEFAULT_ATTEMPTS_TAG in settings.get("tags", {})


async def read_limits(queue: BaseQueue[Any]) -> AttemptLimits:
    """Fetch a queue's attempt limits."""
    return AttemptLimits.of(await queue.settings_reads.submit(None))


async def allow_attempts(queue: BaseQueue[Any], attempts: int) -> AttemptLimits:
    """Raise the queue's `attempts_max` to `attempts` if it is lower and may be changed. Returns the queue's limits."""
    while True:
        settings = await queue.settings_reads.submit(None)
        limits = AttemptLimits.of(settings)
        if not (change := limits.change_to_allow(attempts, settings)):
            return limits
        instead_of = {"attempts_max": limits.highest, "tags": settings.get("tags", {})}
        if await change_queue(queue.client.nodes, queue.name, change, instead_of=instead_of):
            return await read_limits(queue)


def _delay_s(delay: Duration) -> float:
    delay_s = milliseconds(delay) / 1000
    if isinstance(delay, bool) or not 0 <= delay_s <= DELAY_MAX_S:
        raise ValueError(f"backoff must be a duration from 0 seconds to a year, not {delay!r}")
    return delay_s


def _predicate(retry_on: RetryOn | None) -> Callable[[Exception], bool]:
    if retry_on is None:
        return lambda error: True
    if callable(retry_on) and not isinstance(retry_on, type):
        return retry_on
    classes: tuple[Any, ...] = tuple(retry_on) if isinstance(retry_on, tuple | list) else (retry_on,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in classes):
        raise TypeError(f"retry_on must be an exception class, a tuple of them, or a function, not {retry_on!r}")
    return lambda error: isinstance(error, classes)
