"""Applies the settings that a kombu program declares to a queue that already exists.

kombu declares a queue again on every connection, and during a deployment two releases of a program run at once. Two
rules keep the older release from undoing the settings of the newer one. A process applies each declaration only once.
And a queue remembers for a day which values a declaration has replaced, so that a process that starts with those values
is refused.
"""

import json
import time
from typing import Any

from trimaran.client.background import LOOP
from trimaran.client.blocking import Client
from trimaran.client.declarations import differences, set_command
from trimaran.client.errors import AccessDenied, Conflict
from trimaran.client.options import encode_settings

REPLACED_TAG = "kombu-replaced"
"""The queue tag that holds the replaced settings as JSON: a list of pairs of a Unix time and the former values."""
REPLACED_KEPT_S = 24 * 3600
REPLACED_MAX = 10
_APPLIED: set[str] = set()
"""The declarations that have been in effect in this process, each with the cluster and the queue's time of creation."""


def note_applied(client: Client, info: dict[str, Any], settings: dict[str, Any]) -> None:
    """Record that the queue that `info` describes has had these declared settings."""
    if settings:
        _APPLIED.add(_identity(client, info, settings))


def apply_settings(client: Client, info: dict[str, Any], settings: dict[str, Any]) -> dict[str, Any]:
    """Give the queue that `info` describes the declared settings, and return its description afterwards.

    Raises `ValueError` if they cannot be applied safely.
    """
    declared = encode_settings(settings)
    while differences(info["settings"], declared) and _identity(client, info, settings) not in _APPLIED:
        try:
            _change(client, info, declared)
            return client.queue(info["queue"]).info()
        except Conflict as rejection:
            if rejection.error_type != "settings-changed":  # Another process has changed them first: compare again.
                raise
        info = client.queue(info["queue"]).info()
    return info


def _change(client: Client, info: dict[str, Any], declared: dict[str, Any]) -> None:
    stored = info["settings"]
    change = differences(stored, declared)
    path = client.queue(info["queue"]).core.path

    def refusal(cause: str) -> ValueError:
        return ValueError(
            f"the queue_arguments of {info['queue']} differ from its stored settings, and {cause}. Declare the stored "
            f"values, or run: {set_command(info['queue'], change)}"
        )

    now_s = round(time.time())
    replaced = [
        each for each in json.loads(stored["tags"].get(REPLACED_TAG, "[]")) if now_s - each[0] < REPLACED_KEPT_S
    ]
    for _, former in replaced:
        if any(name in former and not differences(former, {name: declared[name]}) for name in change):
            raise refusal("another program has recently replaced these values")
    former = {name: stored.get(name) for name in change}
    if "tags" in change:
        former["tags"] = {name: stored["tags"].get(name) for name in declared["tags"]}
    history = json.dumps([*replaced, [now_s, former]][-REPLACED_MAX:], separators=(",", ":"))
    tags = {**stored["tags"], **change.get("tags", {}), REPLACED_TAG: history}
    try:
        if (loss := client.request("POST", f"{path}/loss/check", change))["messages_dropped"]:
            raise refusal(f"the change {loss['description']}")
        params = change | {"tags": tags, "instead_of": {"tags": stored["tags"]}}
        LOOP.run(client.core.nodes.request("PATCH", path, params, by_program=True))
    except AccessDenied as denial:
        raise refusal("this access key may not change them") from denial


def _identity(client: Client, info: dict[str, Any], settings: dict[str, Any]) -> str:
    return repr((sorted(client.core.nodes.urls), info["queue"], info["created"], sorted(settings.items())))
