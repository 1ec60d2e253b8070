"""Reads the `subtype` of an error response, which distinguishes the causes of one error type."""

from collections.abc import Mapping
from typing import Any

_WORDING_OF_OLD_NODES = {
    "queue-full": ("detail", "its bytes_max", "bytes-max"),
    "workflow-invalid": ("detail", "bytes_max of queue", "bytes-max"),
    "unauthorized": ("remedy", "HTTP Basic", "key-required"),
}
"""How to recognize a subtype in the errors of nodes up to release 0.4.0, which do not send one.

Each error type maps to a field of the error, a phrase to look for in that field, and the subtype that the phrase means.
"""


def subtype_of(problem: Mapping[str, Any]) -> str:
    """Return the subtype, or an empty string."""
    member, phrase, subtype = _WORDING_OF_OLD_NODES.get(str(problem.get("type")).rpartition(":")[2], ("", "", ""))
    return str(problem.get("subtype", subtype if phrase in str(problem.get(member)) else ""))
