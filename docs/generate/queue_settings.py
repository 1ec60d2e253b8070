"""queue-settings.md, from the fields of `QueueSettings`."""

from typing import Any, Literal, get_args, get_origin

import msgspec

from docs.generate.markup import bounds, codes, fenced, inline, prose, quantity, size, table
from trimaran.storage.limits import LABELS_BYTES_MAX
from trimaran.storage.setting_declarations import Field, read_parts
from trimaran.storage.settings import DEFAULTS, LABELS_MAX, SETTINGS, SPECIAL

_HEADER = ("Setting", "Default", "Allowed", "Description")


def blocks() -> list[str]:
    """Return the page."""
    page = [
        "# Queue settings",
        prose("""Give settings when you [create or change a queue](../use/queues.md#create-and-manage-queues). In JSON,
            durations are numbers of milliseconds and sizes are numbers of bytes. A maximum of 0 means unlimited."""),
        fenced(
            "curl -X PUT localhost:7700/v1/queues/orders\n"
            """curl -X PATCH localhost:7700/v1/queues/orders --json '{"attempts_max": 5, "lease_ms": 60000}'""",
            "sh",
        ),
        _table(
            {name: field._replace(default=DEFAULTS[name]) for name, field in SETTINGS.items() if field.declared.section}
        ),
    ]
    for kind in dict.fromkeys(field.compound for field in SETTINGS.values() if field.compound):
        page += [f"## {kind.__name__}", prose(inline(kind.__doc__)), _table(read_parts(kind))]
    return page


def _table(fields: dict[str, Field[Any]]) -> str:
    rows = (
        (f"`{name}`", _default(name, field.default), _allowed(name, field), inline(field.description))
        for name, field in fields.items()
    )
    return table(_HEADER, rows)


def _allowed(name: str, field: Field[Any]) -> str:
    if field.declared.limits:
        return (f"{SPECIAL[name]}, or " if name in SPECIAL else "") + bounds(name, *field.declared.limits)
    if get_origin(field.type) is Literal:
        return codes(get_args(field.type))
    if field.compound:
        kind = field.compound.__name__.lower()
        return f"a [{kind}](#{kind})"
    if name in LABELS_MAX:
        return f"up to {LABELS_MAX[name]} strings by name, {size(LABELS_BYTES_MAX)} in total"
    return "`true`, `false`" if field.type is bool else field.declared.allowed


def _default(name: str, value: Any) -> str:
    if value is msgspec.NODEFAULT:
        return "required"
    if value in (None, {}, []):
        return "none"
    if isinstance(value, bool | str):
        return f"`{str(value).lower()}`"
    readable = quantity(name, int(value))
    return f"`{int(value)}`" + (f" ({readable})" if " " in readable else "")
