"""Suggests an existing name for one that a node did not find."""

from __future__ import annotations

from collections.abc import Callable
from difflib import get_close_matches
from typing import Any
from urllib.parse import parse_qs, quote, unquote

PAGES_MAX = 10
SIMILARITY_MIN = 0.75
"""The lowest `difflib` ratio of a suggestion. Two swapped letters in a name of four just reach it."""
_NAMED_BY = {
    "queue-not-found": {"queues": "queue"},
    "topic-not-found": {"topics": "topic"},
    "subscription-not-found": {"subscriptions": "subscription"},
    "schedule-not-found": {"schedules": "schedule"},
    "quota-not-found": {"quotas": "pattern"},
    "party-not-found": {"producers": "id", "consumers": "id"},
}
"""For each type of error, the collections in which a name can be missing, and the field that names their entries."""


def queue_outside_path(slug: str, path: str, content: object) -> str:
    """Return the missing queue if the request names it in its body or its query, and otherwise an empty string."""
    fields = content if isinstance(content, dict) else {}
    if slug == "redrive-to-not-found":
        return str(fields.get("to", ""))
    if slug == "queue-not-found" and not path.startswith("/v1/queues/"):
        return str(fields.get("queue") or parse_qs(path.partition("?")[2]).get("queue", [""])[0])
    return ""


def locate(slug: str, path: str, queue: str) -> tuple[str, str, str] | None:
    """Return the path of the collection that lacks a name, the field of its names, and the missing name.

    `queue` is the missing queue, if it is not a part of the request's `path`.
    """
    parts = path.partition("?")[0].split("/")
    if queue:
        return "/v1/queues", "queue", queue
    for collection, field in _NAMED_BY.get(slug, {}).items():
        for position in range(2, len(parts) - 1, 2):  # collections and names alternate
            if parts[position] == collection:
                return "/".join(parts[: position + 1]), field, unquote(parts[position + 1])
    return None


def similar_name(get: Callable[[str], dict[str, Any]], path: str, field: str, name: str) -> str | None:
    """Return the most similar name on the first pages of a collection. `get` requests a path."""
    names: dict[str, str] = {}
    after = ""
    for _ in range(PAGES_MAX):
        page = get(f"{path}?after={quote(after, safe='')}")[path.rpartition("/")[2]]
        if not page or page[-1][field] == after:  # a collection without pages is returned again
            break
        names |= {each[field].lower(): each[field] for each in page if each[field] != name}
        after = page[-1][field]
    matches = get_close_matches(name.lower(), names, 1, SIMILARITY_MIN)
    return names[matches[0]] if matches else None
