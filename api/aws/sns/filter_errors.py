"""Error messages for invalid filter policies: SNS's message, followed by the position and the expected form."""

from __future__ import annotations

from trimaran.storage.filters.compiler import compile_filter
from trimaran.storage.filters.conditions import OPERATORS, FilterError

_MESSAGES = {
    "empty_array": "Empty arrays are not allowed",
    "empty_range": "Bottom must be less than top",
    "not_a_list": '"{key}" must be an object or an array',
    "not_a_value": "Match value must be String, number, true, false, or null",
    "not_boolean": "exists match pattern must be either true or false.",
    "not_json": "failed to parse JSON.",
    "not_one_operator": "Only one key allowed in match expression",
    "not_text": "{key} match pattern must be a string",
    "unknown_operator": "Unrecognized match type {key}",
}
"""SNS's message for each `FilterError` code."""
NESTED = "Filter policy scope MessageAttributes does not support nested filter policy"


def check_policy(policy: str, scope: str) -> str:
    """Return SNS's error message for a filter policy, or an empty string if it is valid. `scope` is the native name."""
    try:
        compile_filter(policy, "body" if scope == "body" else "attributes")
    except FilterError as error:
        if error.code == "nested":  # SNS reports any other error first
            return check_policy(policy, "body") or NESTED
        return _describe(error)
    return ""


def _describe(error: FilterError) -> str:
    if error.code == "too_complex":
        return "Filter policy is too complex"
    keys = [key for key in error.position.split("/") if not key.isdecimal()]
    code = error.code
    if code == "not_text" and keys[-1] not in OPERATORS:
        code = "unknown_operator"
    template = _MESSAGES.get(code)
    if code == "unknown_operator" and "anything-but" in keys[:-1]:
        template = "Unsupported anything-but pattern: {key}"
    if template is None:
        return str(error)
    key = keys[-1].replace("~1", "/").replace("~0", "~") if keys else ""
    return f"{template.replace('{key}', key)}\n at {error}"
