"""Applies the settings that a kombu program declares to a queue that already exists.

kombu declares a queue again on every connection, and during a deployment two releases of a program run at once. Two
rules keep the older release from undoing the settings of the newer one. A process applies each declaration only once.
And a queue remembers for a day which values a declaration has replaced, so that a process that starts with those values
runs with the stored ones.
"""

import json
import time
from typing import Any

from trimaran.client.background import LOOP
from trimaran.client.blocking import Client
from trimaran.client.declarations import change_queue, differences, keep_stored
from trimaran.client.options import encode_settings

REPLACED_TAG = "kombu-replaced"
"""The queue tag that holds the replaced settings as JSON: a list of pairs of a Unix time and the former values."""
REPLACED_KEPT_S = 24 * 3600
REPLACED_MAX = 10
_APPLIED: set[str] = set()
"""The declarations that this process has made, each with the cluster and the queue's time of creation."""


def note_applied(client: Client, info: dict[str, Any], settings: dict[str, Any]) -> None:
    """Record that these settings have been declared for the queue that `info` describes."""
    if settings:
        _APPLIED.add(_identity(client, info, settings))


def apply_settings(client: Client, info: dict[str, Any], settings: dict[str, Any]) -> dict[str, Any]:
    """Give the queue that `info` describes the declared settings if possible, and return its description afterwards."""
    declared = encode_settings(settings)
    is_done = _identity(client, info, settings) in _APPLIED
    while not is_done and differences(info["settings"], declared):
        is_done = _change(client, info["queue"], info["settings"], declared)
        info = client.queue(info["queue"]).info()
    return info


def _change(client: Client, queue: str, stored: dict[str, Any], declared: dict[str, Any]) -> bool:
    """Returns False if another process has changed the settings first."""
    change = differences(stored, declared)
    now_s = round(time.time())
    replaced = [
        each for each in json.loads(stored["tags"].get(REPLACED_TAG, "[]")) if now_s - each[0] < REPLACED_KEPT_S
    ]
    for _, former in replaced:
        if any(name in former and not differences(former, {name: declared[name]}) for name in change):
            keep_stored(client.core.nodes, queue, stored, declared, "Another release has recently replaced the values")
            return True
    former = {name: stored.get(name) for name in change}
    if "tags" in change:
        former["tags"] = {name: stored["tags"].get(name) for name in declared["tags"]}
    history = json.dumps([*replaced, [now_s, former]][-REPLACED_MAX:], separators=(",", ":"))
    tags = {**stored["tags"], **change.get("tags", {}), REPLACED_TAG: history}
    return LOOP.run(change_queue(client.core.nodes, queue, change, tags=tags, instead_of={"tags": stored["tags"]}))


def _identity(client: Client, info: dict[str, Any], settings: dict[str, Any]) -> str:
    return repr((sorted(client.core.nodes.urls), info["queue"], info["created"], sorted(settings.items())))
