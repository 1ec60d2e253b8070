"""Finds the name of the task that a message calls. It is read from the body, so producers need not cooperate."""

from __future__ import annotations

import msgspec

NAME_CHARACTERS_MAX = 200
DJANGO_TASKS = ("django", "django-with-timeout")
"""Django's tasks are sent under these names, with their own in the argument `path`."""


class _Nested(msgspec.Struct, frozen=True):
    task: msgspec.Raw = msgspec.Raw(b'""')
    path: msgspec.Raw = msgspec.Raw(b'""')


class _Call(msgspec.Struct):
    """The members that name a task. The decoder skips all others without building their values."""

    task: str = ""
    arguments: _Nested | None = None
    headers: _Nested = _Nested()  # Celery
    actor_name: str = ""  # dramatiq, with `kwargs`
    task_name: str = ""  # taskiq, with `kwargs`
    kwargs: _Nested | None = None


def task_name(body: bytes | memoryview) -> str:
    """Return the task's name, or an empty string if the body is not a call in JSON."""
    try:
        call = msgspec.json.decode(body, type=_Call)
        if call.arguments is not None:
            name = msgspec.json.decode(call.arguments.path, type=str) if call.task in DJANGO_TASKS else call.task
        elif call.kwargs is not None:
            name = call.actor_name or call.task_name
        else:
            name = msgspec.json.decode(call.headers.task, type=str)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return ""
    return name if len(name) <= NAME_CHARACTERS_MAX and name.isprintable() else ""
