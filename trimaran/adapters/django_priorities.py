"""Maps Django's 201 priorities to the cluster's ten."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable

from django.core.exceptions import ImproperlyConfigured

from trimaran.adapters.amqp_arguments import warn_once
from trimaran.adapters.django_api import InvalidTask

DEFAULT_SCALE = (-100, -50, -10, -1, 0, 1, 10, 20, 50, 100)
"""0 is at level 4. Waiting tasks have their level stored, so another scale would change their order."""


class Priorities:
    """The priorities that have a level of their own.

    If the project names them, others are refused. Otherwise others are rounded.
    """

    def __init__(self, configured: Iterable[int] | None) -> None:
        self._is_strict = configured is not None
        self._scale = sorted({0, *(DEFAULT_SCALE if configured is None else configured)})
        if len(self._scale) > len(DEFAULT_SCALE):
            raise ImproperlyConfigured(f"PRIORITIES can have at most ten values, including 0, not {self._scale}")
        below = self._scale.index(0)
        spare = len(DEFAULT_SCALE) - len(self._scale)
        self._lowest_level = min(max(DEFAULT_SCALE.index(0) - below, 0), spare)

    def level(self, priority: int) -> int:
        """Return the message priority for a task's priority. Raises `InvalidTask` if it is refused."""
        index = bisect_right(self._scale, priority) - 1 if priority > 0 else bisect_left(self._scale, priority)
        if priority not in self._scale:
            if self._is_strict:
                raise InvalidTask(f"priority must be one of {self._scale}, or be added to OPTIONS['PRIORITIES'].")
            warn_once(
                f"Tasks with priority {priority} are ordered like those with {self._scale[index]}, because a queue has "
                f"ten priorities. Use one of {self._scale}, or list your own in OPTIONS['PRIORITIES']."
            )
        return self._lowest_level + index
