"""Reads the `subtype` field of an error response. The field tells apart errors that have the same `type`."""

from collections.abc import Mapping
from typing import Any

_WORDING_OF_OLD_NODES = {
    "queue-full": ("detail", "its bytes_max", "bytes-max"),
    "workflow-invalid": ("detail", "bytes_max of queue", "bytes-max"),
    "unauthorized": ("remedy", "HTTP Basic", "key-required"),
}
"""Rules that infer the subtype from the text of an error, because nodes up to release 0.4.0 send no `subtype` field.

Each key is an error type. Each value is `(field, phrase, subtype)`: if that field of the error contains the phrase, the
error has that subtype.
"""


def subtype_of(problem: Mapping[str, Any]) -> str:
    """Return the subtype of an error response, or an empty string if the error has no subtype."""
    member, phrase, subtype = _WORDING_OF_OLD_NODES.get(str(problem.get("type")).rpartition(":")[2], ("", "", ""))
    return str(problem.get("subtype", subtype if phrase in str(problem.get(member)) else ""))
