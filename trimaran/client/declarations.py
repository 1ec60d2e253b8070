"""Applies what a program declares, and decides what happens if the cluster refuses that.

If a declaration differs from what is stored and cannot be applied, the stored value wins. The program logs the
difference once, and runs. It gets an error only if running would lose messages or their order: the resource is missing,
or has another `fifo` or another destination. A declaration that is invalid in itself is an error too.

All settings here have the names and units of the HTTP API.
"""

import json
import logging
import shlex
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from trimaran.client.errors import AccessDenied, APIError, Conflict, NotFound, describe_cause
from trimaran.client.nodes import Nodes
from trimaran.client.options import NESTED_DEFAULTS
from trimaran.common.advice import with_name_as_argument

LOGGED: set[str] = set()
"""The warnings that this process has logged, each with the URLs of its cluster."""
log = logging.getLogger("trimaran")


async def declare_queue(nodes: Nodes, queue: str, declared: Mapping[str, Any], *, initial: Any = None) -> bool:
    """Create a queue, or apply `declared` to the existing one. Returns whether the queue was created.

    A new queue gets the settings `initial`, if they are given.
    """
    try:
        await nodes.request("PUT", _path(queue), initial or declared, only_new=True, by_program=True)
    except APIError as refusal:
        if refusal.error_type != "queue-exists":
            stored = await _stored_after(refusal, nodes, _path(queue))
            keep_stored(nodes, queue, stored["settings"], declared, _cause(refusal))
        elif declared:
            await change_queue(nodes, queue, declared)
        return False
    return True


async def change_queue(nodes: Nodes, queue: str, declared: Mapping[str, Any], **further: Any) -> bool:
    """Apply settings to an existing queue. `further` has other fields of the request, such as `instead_of`.

    Returns False if the queue no longer has the settings in `instead_of`. The caller must then compare again.
    """
    try:
        await nodes.request("PATCH", _path(queue), {**declared, **further}, by_program=True)
    except APIError as refusal:
        if refusal.error_type == "settings-changed" and "instead_of" in further:
            return False
        stored = (await nodes.request("GET", _path(queue))).document["settings"]
        # A known setting may be invalid only in combination with a stored one.
        if is_mistake(refusal) and declared.keys() - stored.keys():
            raise
        keep_stored(nodes, queue, stored, declared, _cause(refusal))
    return True


def keep_stored(nodes: Nodes, queue: str, stored: Mapping[str, Any], declared: Mapping[str, Any], cause: str) -> None:
    """Log that a queue keeps its stored settings, if they differ. Raises `Conflict` if `fifo` differs."""
    change = differences(stored, declared)
    kept = " ".join(_assignments({name: stored.get(name) for name in change}))
    if "fifo" in change:
        problem = {
            "type": "urn:trimaran:setting-fixed",
            "detail": f"queue {queue} has {_assignment('fifo', stored['fifo'])}, and fifo cannot be changed",
            "remedy": "Declare the stored value, or use another name",
        }
        raise Conflict(409, problem)
    if change:
        remedy = f"To apply the declared settings, run: {set_command(queue, change)}"
        warn_once(nodes, f"queue {queue} differs from this program, and keeps {kept}. {cause}. {remedy}")


async def declare_sender(nodes: Nodes, subject: str, path: str, declared: Mapping[str, Any]) -> None:
    """Create or replace a schedule or a subscription. `subject` names it in the log."""
    try:
        await nodes.request("PUT", path, declared, by_program=True)
    except APIError as refusal:
        stored = await _stored_after(refusal, nodes, path)
        change = differences(stored, declared)
        if change.keys() & {"queue", "topic"}:
            raise
        kept = " ".join(_assignments({name: stored.get(name) for name in change if name != "message"}))
        warn_once(nodes, f"{subject} was not replaced, and keeps {kept or 'its stored values'}. {_cause(refusal)}.")


def is_mistake(refusal: APIError) -> bool:
    """Whether a declaration would be refused whatever is stored, because it or the access key is invalid."""
    return refusal.status in (400, 401, 413)


def warn_once(nodes: Nodes, text: str) -> None:
    """Log a warning about a cluster, unless this process has already logged it."""
    if (entry := f"{sorted(nodes.urls)} {text}") not in LOGGED:
        LOGGED.add(entry)
        log.warning("%s", text)


async def _stored_after(refusal: APIError, nodes: Nodes, path: str) -> Any:
    """Return the resource whose declaration was refused. Raises `refusal` if the program has none to run with."""
    if not is_mistake(refusal) and not isinstance(refusal, NotFound):
        with suppress(AccessDenied, NotFound):
            return (await nodes.request("GET", path)).document
    raise refusal


def _cause(refusal: APIError) -> str:
    return describe_cause(refusal.title, refusal.detail)


def _path(queue: str) -> str:
    return f"/v1/queues/{quote(queue, safe='')}"


def differences(stored: Mapping[str, Any], declared: Mapping[str, Any]) -> dict[str, Any]:
    """Return the declared settings that differ from the stored settings.

    If the tags differ, the result has the stored tags as well as the declared tags. Writing the `tags` setting replaces
    all tags of a queue, so the undeclared tags would otherwise be lost when the result is applied.
    """
    change = {name: value for name, value in declared.items() if not _matches(name, stored.get(name), value)}
    if change.get("tags"):
        change["tags"] = {**stored.get("tags", {}), **change["tags"]}
    return change


def set_command(queue: str, settings: Mapping[str, Any]) -> str:
    """Return the shell command that gives an existing queue these settings."""
    return with_name_as_argument(shlex.join(["trimaran", "queues", "set", queue, *_assignments(settings)]), queue)


def create_command(queue: str, settings: Mapping[str, Any]) -> str:
    """Return the shell command that creates a queue with these settings."""
    flags = [*("--set", assignment) for assignment in _assignments(settings)]
    return with_name_as_argument(shlex.join(["trimaran", "queues", "create", queue, *flags]), queue)


def _matches(name: str, stored: object, declared: object) -> bool:
    """Whether the stored value of a setting matches the declared value.

    For the tags of a queue and for the message of a schedule, extra fields in the stored value are ignored.
    """
    if not (isinstance(stored, Mapping) and isinstance(declared, Mapping)):
        return stored == declared
    if defaults := NESTED_DEFAULTS.get(name):
        return {**defaults, **stored} == {**defaults, **declared}
    return declared.items() <= stored.items()


def _assignments(settings: Mapping[str, Any]) -> list[str]:
    return [_assignment(name, value) for name, value in settings.items()]


def _assignment(name: str, value: Any) -> str:
    if name.endswith("_ms") and isinstance(value, int):
        duration = f"{value}ms" if value % 1000 else f"{value // 1000}s"
        return f"{name.removesuffix('_ms')}={duration}"
    if isinstance(value, str) and value != "null":
        return f"{name}={value}"
    return f"{name}={json.dumps(value, separators=(',', ':'), default=dict)}"
