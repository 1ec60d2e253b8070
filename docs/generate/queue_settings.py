"""queue-settings.md: defaults and ranges from `QueueSettings`, and descriptions from its docstring."""

import inspect
import re
from typing import Literal, get_args, get_origin

import msgspec
from msgspec.structs import FieldInfo, fields

from docs.generate.markup import bounds, codes, fenced, inline, prose, quantity, size, table
from trimaran.storage.limits import LABELS_BYTES_MAX, SOURCES_MAX
from trimaran.storage.settings import (
    BACKOFF_LIMITS,
    LABELS_MAX,
    LIMITS,
    RATE_LIMITS,
    SPECIAL,
    Backoff,
    QueueSettings,
    Rate,
)

_ALLOWED = {
    "dead_letter_queue": "a queue name",
    "backoff": "a [backoff](#backoff)",
    "rate": "a [rate](#rate)",
    "group_rate": "a [rate](#rate)",
    "dead_letters_from": f"up to {SOURCES_MAX} queue names",
    **{name: f"up to {count} strings by name, {size(LABELS_BYTES_MAX)} in total" for name, count in LABELS_MAX.items()},
}
"""The allowed values of the settings that are not numbers, booleans or choices."""
_HEADER = ("Setting", "Default", "Allowed", "Description")


def blocks() -> list[str]:
    """Return the page."""
    _, *entries = re.split(r"^(\w+(?:, \w+)*): ", inspect.getdoc(QueueSettings) or "", flags=re.MULTILINE)
    descriptions = {
        name: inline(text[0].upper() + text[1:])
        for names, text in zip(entries[::2], entries[1::2], strict=True)
        for name in names.split(", ")
    }
    page = [
        "# Queue settings",
        prose("""Give settings when you [create or change a queue](../use/queues.md#create-and-manage-queues). In JSON,
            durations are numbers of milliseconds and sizes are numbers of bytes. A maximum of 0 means unlimited."""),
        fenced(
            "curl -X PUT localhost:7700/v1/queues/orders\n"
            """curl -X PATCH localhost:7700/v1/queues/orders --json '{"attempts_max": 5, "lease_ms": 60000}'""",
            "sh",
        ),
        table(_HEADER, (_row(field, LIMITS, descriptions[field.name]) for field in fields(QueueSettings))),
    ]
    for kind, limits in ((Backoff, BACKOFF_LIMITS), (Rate, RATE_LIMITS)):
        page += [f"## {kind.__name__}", prose(inline(kind.__doc__ or ""))]
        page.append(table(_HEADER, (_row(field, limits, "") for field in fields(kind))))
    return page


def _row(field: FieldInfo, limits: dict[str, tuple[int, int]], description: str) -> tuple[str, ...]:
    name = field.name
    if name in limits:
        allowed = (f"{SPECIAL[name]}, or " if name in SPECIAL else "") + bounds(name, *limits[name])
    elif get_origin(field.type) is Literal:
        allowed = codes(get_args(field.type))
    else:
        allowed = "`true`, `false`" if field.type is bool else _ALLOWED[name]
    return f"`{name}`", _default(field), allowed, description


def _default(field: FieldInfo) -> str:
    value = field.default
    if field.required:
        return "required"
    if value is None or value is msgspec.NODEFAULT:
        return "none"
    if isinstance(value, bool | str):
        return f"`{str(value).lower()}`"
    readable = quantity(field.name, int(value))
    return f"`{int(value)}`" + (f" ({readable})" if " " in readable else "")
