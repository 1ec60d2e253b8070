"""The parameters in the paths of routes: how each is described, and how it is read."""

import re
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import msgspec
from aiohttp import web

from trimaran.api.http.fields import QueueName, TopicName
from trimaran.api.http.problem import invalid
from trimaran.api.http.request import MESSAGE_ID_MAX, check_existing_name
from trimaran.api.input.addresses import NODE_NAME
from trimaran.storage.limits import CONSUMER_BYTES_MAX
from trimaran.storage.operations.workflows.commands import SIGNAL_NAME, WORKFLOW_ID
from trimaran.storage.options import SCHEDULE_NAME
from trimaran.storage.roles import KEY_ID, PATTERN, is_pattern
from trimaran.storage.settings import QUEUE_NAME
from trimaran.storage.subscription_queues import SUBSCRIPTION_QUEUE


class PathParameter(NamedTuple):
    """A parameter's JSON schema, and the function that takes its name and text, and raises `Problem`."""

    schema: dict[str, Any]
    read: Callable[[str, str], Any]


def in_path(request: web.Request, name: str) -> Any:
    """Return the validated value of a parameter in a request's path. Raises `Problem`."""
    return PATH_PARAMETERS[name].read(name, request.match_info[name])


def _name(kind: str, text: str) -> str:
    check_existing_name(text, kind, kind)
    return text


def _checked(is_valid: Callable[[str], object], cause: str, remedy: str, limit: int, name: str, text: str) -> str:
    if not is_valid(text):
        raise invalid(name, cause, remedy, limit)
    return text


def _matching(syntax: re.Pattern[str], noun: str, remedy: str, limit: int) -> PathParameter:
    read = partial(_checked, syntax.fullmatch, f"this is not a valid {noun}", remedy, limit)
    return PathParameter({"type": "string", "pattern": f"^{syntax.pattern}$"}, read)


def _number(remedy: str) -> PathParameter:
    def read(name: str, text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,16}", text) or not 1 <= int(text) <= MESSAGE_ID_MAX:
            raise invalid(name, f"a number from 1 to {MESSAGE_ID_MAX} is needed", remedy, MESSAGE_ID_MAX)
        return int(text)

    return PathParameter({"type": "integer", "minimum": 1, "maximum": MESSAGE_ID_MAX}, read)


_CLIENT_ID = PathParameter(
    {"type": "string", "minLength": 1, "maxLength": CONSUMER_BYTES_MAX},
    partial(
        _checked,
        lambda text: text.isprintable() and len(text.encode()) <= CONSUMER_BYTES_MAX,
        f"an id must have 1 to {CONSUMER_BYTES_MAX} bytes of printable characters",
        "Use the value of the producer field in sends, or of the consumer field in receives.",
        CONSUMER_BYTES_MAX,
    ),
)
PATH_PARAMETERS = frozendict(
    queue=PathParameter({"type": "string", "pattern": f"^({QUEUE_NAME.pattern}|{SUBSCRIPTION_QUEUE.pattern})$"}, _name),
    subscription=PathParameter(msgspec.json.schema(QueueName), _name),
    topic=PathParameter(msgspec.json.schema(TopicName), _name),
    message_id=_number("Use a message_id that a send, a publish or a receive has returned."),
    task=_number("Use the number that was returned when the task started."),
    workflow=_matching(WORKFLOW_ID, "workflow id", "Use 1 to 64 of A-Z a-z 0-9 _ -.", 64),
    signal=_matching(
        SIGNAL_NAME, "signal name", "Use 1 to 100 of A-Z a-z 0-9 _ . : -. Start with a letter, digit or _.", 100
    ),
    producer=_CLIENT_ID,
    consumer=_CLIENT_ID,
    schedule=_matching(SCHEDULE_NAME, "schedule name", "Use 1 to 80 of A-Z a-z 0-9 _ and -.", 80),
    key=_matching(KEY_ID, "access key id", "Use an id that `trimaran keys` lists.", 32),
    member=_matching(NODE_NAME, "node name", "Use 1 to 32 letters, digits, - and _.", 32),
    pattern=PathParameter(
        {"type": "string", "pattern": f"^{PATTERN.pattern}$"},
        partial(_checked, is_pattern, "expected a name pattern or an access key id", "For example: shop-*.", 100),
    ),
    resource=PathParameter({"type": "string"}, lambda _, text: text),  # each route allows other kinds
)
