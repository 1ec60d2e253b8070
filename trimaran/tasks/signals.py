"""Signals: named values from outside a workflow, for which a step waits.

Such a step is a delayed call of a built-in task. If the signal arrives, the cluster completes the step itself. So the
task runs only after the timeout.
"""

import re
from copy import copy
from dataclasses import dataclass
from inspect import Parameter, Signature
from typing import Any, overload

from trimaran.client.codec import from_json, to_json
from trimaran.client.errors import DeadLetter
from trimaran.client.options import Duration, milliseconds
from trimaran.tasks.signature import NoResult
from trimaran.tasks.task import BoundTask, Task, TaskOptions
from trimaran.tasks.values.work import Unbound

TASK_PREFIX = "signal:"
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_-]{0,99}")
_NAME_WITH_KEY = re.compile(r"[A-Za-z0-9_.:-]{1,100}")
NO_DEFAULT = sentinel("NO_DEFAULT")


@dataclass
class TimeoutFunction:
    """The function of a signal's task. Unlike a closure, it can be sent to another process."""

    value_type: Any

    @property
    def __signature__(self) -> Signature:
        hint = self.value_type | None
        name = Parameter("signal", Parameter.KEYWORD_ONLY, annotation=str)
        default = Parameter("default", Parameter.KEYWORD_ONLY, annotation=hint, default=None)
        return Signature([name, default], return_annotation=hint)

    def __call__(self, *, signal: str, default: Any = NO_DEFAULT) -> Any:
        if default is NO_DEFAULT:
            raise DeadLetter(f"signal {signal} did not arrive before its timeout, and the step has no default")
        return default

    def read_value(self, signal: str, text: str) -> Any:
        """Decode the value that was sent. Raises `NoResult` if it has another type."""
        try:
            return from_json(text, self.value_type)
        except ValueError as error:
            raise NoResult(
                f"the value of signal {signal} has the wrong type: {error}. While the workflow has not ended, send the "
                "signal again with the option `replace`, and then retry the dead letter"
            ) from None


def task_name_of(signal: str) -> str:
    """Return the name of a new signal's task. Raises `ValueError` if the signal's name is invalid."""
    if not _NAME.fullmatch(signal):
        raise ValueError(
            f"{signal!r:.120} cannot name a signal: use 1 to 100 letters, digits, hyphens and underscores, "
            "and do not start with a hyphen"
        )
    return TASK_PREFIX + signal


class Wait[T](BoundTask[T]):
    """A step that waits for a signal."""

    signal: str


class Signal[T](Unbound):
    """A named value of the type `T` for which a step can wait, returned by `App.signal`.

    `signal[key]` is the signal `NAME.KEY` of the same type. Use it if one workflow waits several times.

    Attributes:
        name: The name under which the signal is sent.
    """

    def __init__(self, task: Task[Any, Any, Any], value_type: Any) -> None:
        self._task = task
        self._value_type = value_type
        self.name = task.name.removeprefix(TASK_PREFIX)
        self.step_name = task.name
        """Internal: the name under which its steps are counted, whatever their key."""

    def __getitem__(self, key: str | int) -> Signal[T]:
        keyed = copy(self)
        keyed.name = f"{self.name}.{key}"
        if not _NAME_WITH_KEY.fullmatch(keyed.name):
            raise ValueError(
                f"{keyed.name!r:.120} cannot name a signal: use at most 100 letters, digits and characters of `_.:-`"
            )
        return keyed

    __iter__ = None  # Otherwise a loop over a signal would call `__getitem__` for ever.

    @overload
    def wait(self, timeout: Duration | None = None, *, default: T = ...) -> BoundTask[T]: ...
    @overload
    def wait(self, timeout: Duration, *, default: None) -> BoundTask[T | None]: ...
    def wait(self, timeout: Duration | None = None, *, default: Any = NO_DEFAULT) -> BoundTask[Any]:
        """Return a step that waits for this signal without holding a worker. The signal's value is its result.

        Args:
            timeout: The longest time to wait, from the end of the previous step. By default it is ten years.
            default: The result after the timeout. Without it, the step then becomes a dead letter.
        """
        options = TaskOptions()
        if timeout is not None:
            if milliseconds(timeout) <= 0:
                raise ValueError(f"timeout must be positive, not {timeout!r}: omit it for no limit")
            options["delay"] = timeout
        elif default is not NO_DEFAULT:
            raise ValueError(f"the default of signal {self.name} applies only after a timeout: give one")
        arguments = {"signal": self.name} | ({} if default is NO_DEFAULT else {"default": default})
        step = Wait[Any](self._task, arguments, options)
        step.signal = self.name
        return step

    def encode(self, value: T) -> str:
        """Internal: return a value as JSON. Raises `TypeError` if it would not arrive intact."""
        try:
            text = to_json(value, self._value_type)
            from_json(text, self._value_type)  # `to_json` accepts a type that cannot be decoded.
        except (TypeError, ValueError) as error:
            raise TypeError(f"cannot send signal {self.name}: {error}") from error
        return text

    def __repr__(self) -> str:
        return f"<signal {self.name}>"
