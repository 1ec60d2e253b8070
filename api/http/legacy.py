"""Names of earlier releases that the HTTP API still serves. /openapi.json and the docs leave them out."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from trimaran.api.responses import ReasonOut

LEGACY_KEYWORD = "x-legacy"
LEGACY = msgspec.Meta(extra_json_schema={LEGACY_KEYWORD: True})
"""Marks a field that is kept for older programs: `old_name: Annotated[int, LEGACY]`."""

LEGACY_REASONS = {"unindexed": "unsifted"}
"""Former codes of the reasons why a message is waiting, keyed by the current code. Responses list both."""

LEGACY_PROBLEM_TYPES = {"filter-limit": "selector-limit"}
"""Former problem types, keyed by the current type. A problem has one `type`, so the old one is in `former_type`."""


def current_reasons(reasons: list[ReasonOut]) -> list[ReasonOut]:
    """Return the reasons for display, without the duplicates that carry a former code."""
    return [reason for reason in reasons if reason["code"] not in LEGACY_REASONS.values()]
