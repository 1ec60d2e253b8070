"""Finds the task that a message calls. It is read from the body, so producers need not cooperate."""

from __future__ import annotations

from binascii import a2b_base64

import msgspec

NAME_CHARACTERS_MAX = 200
DJANGO_TASKS = ("django", "django-with-timeout")
"""Django's tasks are sent under these names, with their own in the argument `path`."""
ABSENT = msgspec.Raw(b'""')
_BASE64_OBJECT = b"eyJ"
"""The start of a JSON object in base64, which is how kombu sends an envelope over SQS."""
_NO_RETRIES = (b'""', b"0", b'"0"', b"null")


class Nested(msgspec.Struct, frozen=True):
    """The members that are needed from an inner object of an envelope."""

    task: msgspec.Raw = ABSENT  # Celery's headers
    argsrepr: msgspec.Raw = ABSENT
    kwargsrepr: msgspec.Raw = ABSENT
    retries: msgspec.Raw = ABSENT  # also in dramatiq's options
    traceback: msgspec.Raw = ABSENT
    taskiq_retries: msgspec.Raw = msgspec.field(default=ABSENT, name="_retries")
    path: msgspec.Raw = ABSENT  # Django's arguments
    args: msgspec.Raw = ABSENT
    kwargs: msgspec.Raw = ABSENT


class Envelope(msgspec.Struct):
    """The members that describe a call. The decoder builds none of their inner values, and skips all others."""

    task: str = ""  # Trimaran and Django
    arguments: msgspec.Raw = ABSENT
    headers: Nested = Nested()  # Celery
    body: msgspec.Raw = ABSENT
    actor_name: str = ""  # dramatiq
    options: msgspec.Raw = ABSENT
    task_name: str = ""  # taskiq
    labels: msgspec.Raw = ABSENT
    args: msgspec.Raw = ABSENT  # dramatiq and taskiq
    kwargs: msgspec.Raw = ABSENT


class Call(msgspec.Struct, frozen=True):
    """A task's name, and the message that calls it."""

    name: str
    envelope: Envelope

    @property
    def is_retry(self) -> bool:
        """Whether Celery, dramatiq or taskiq has sent the message to repeat a failed call. They do not nack."""
        envelope = self.envelope
        counts = envelope.headers.retries, nested(envelope.options).retries, nested(envelope.labels).taskiq_retries
        return any(bytes(count) not in _NO_RETRIES for count in counts)


def is_object(value: msgspec.Raw) -> bool:
    """Whether a JSON value is an object."""
    return bytes(memoryview(value)[:1]) == b"{"


def nested(value: msgspec.Raw) -> Nested:
    """Decode an inner object of an envelope. Any other value has no members."""
    try:
        return msgspec.json.decode(value, type=Nested) if is_object(value) else Nested()
    except (ValueError, RecursionError):
        return Nested()


def string(value: msgspec.Raw) -> str:
    """Decode a JSON string. Any other value, and a string that is not valid Unicode, becomes an empty string."""
    try:
        return msgspec.json.decode(value, type=str)
    except ValueError:
        return ""


def find_call(body: bytes | memoryview) -> Call | None:
    """Return the call in a body, or None if the body is not a call in JSON."""
    try:
        envelope = msgspec.json.decode(a2b_base64(body) if body[:3] == _BASE64_OBJECT else body, type=Envelope)
    except (ValueError, RecursionError):
        return None
    if is_object(envelope.arguments):
        name = string(nested(envelope.arguments).path) if envelope.task in DJANGO_TASKS else envelope.task
    elif is_object(envelope.kwargs):
        name = envelope.actor_name or envelope.task_name
    else:
        name = string(envelope.headers.task)
    return Call(name, envelope) if 0 < len(name) <= NAME_CHARACTERS_MAX and name.isprintable() else None


def task_name(body: bytes | memoryview) -> str:
    """Return the task's name, or an empty string if the body is not a call in JSON."""
    call = find_call(body)
    return "" if call is None else call.name
