"""The schemas of all that is asked and answered: they are made from the types, and from the limits of settings."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from itertools import combinations
from typing import Any

import msgspec

from trimaran.api.http.fields import QueueName, ref
from trimaran.api.http.legacy import LEGACY_KEYWORD
from trimaran.storage.limits import SOURCES_MAX
from trimaran.storage.settings import LABELS_MAX, LIMITS, SPECIAL

_NAMES = {"QueueSettings": "Settings", "Status": "Cluster", "ScrubReport": "Scrub"}
"""Types of the floors below that have another name here."""


def _exactly_one(*groups: tuple[str, ...]) -> dict[str, Any]:
    """Of the members of each group exactly one is there. Within `not`, where generators of clients do not stumble over
    it: many take `oneOf` beside `properties` for all that there is."""
    wrong: list[dict[str, Any]] = []
    for group in groups:
        wrong += [{"required": list(pair)} for pair in combinations(group, 2)]
        wrong.append({"not": {"anyOf": [{"required": [name]} for name in group]}})
    return {"not": {"anyOf": wrong}}


_RULES: dict[str, dict[str, Any]] = {
    "Message": _exactly_one(("body", "body_base64", "body_json")),
    "Publication": _exactly_one(("body", "body_base64", "body_json")),
    "ScheduleIn": {"required": ["message"], **_exactly_one(("cron", "every_ms"), ("queue", "topic"))},
    "Change": {"minProperties": 1, "not": {"required": ["delay_ms", "at"]}},
    "NodeStatus": {"required": ["name", "address", "reachable", "role"]},
    "QuotaIn": {"minProperties": 1},
    "CloudEvent": {"additionalProperties": {"type": ["string", "integer", "boolean"]}},
    "Transaction": {
        "not": {"properties": {name: {"maxItems": 0} for name in ("acks", "nacks", "extends", "sends")}},
    },
}
"""Rules that types cannot say: most of them hold between members."""


def schemas(kinds: Iterable[Hashable], with_legacy: bool) -> tuple[dict[Hashable, dict[str, Any]], dict[str, Any]]:
    """The schema of each type, and the components that these refer to, by name."""
    kinds = list(dict.fromkeys(kinds))
    roots, found = msgspec.json.schema_components(kinds, ref_template="#/components/schemas/{name}")
    names = _published(found)
    components = {names[name]: _renamed(schema, names) for name, schema in found.items()}
    for name, schema in components.items():
        del schema["title"]  # generated clients would call it by that
        schema.update(_RULES.get(name, {}))
        if not with_legacy:
            _hide_legacy_fields(schema)
    for name in ("Settings", "SettingsChange"):
        _limit_settings(components[name]["properties"])
    _split(components, "Send", "Message", "Batch")
    _split(components, "Publish", "Publication", "Publications")
    return dict(zip(kinds, (_renamed(root, names) for root in roots), strict=True)), components


def _published(found: Iterable[str]) -> dict[str, str]:
    """Names for the types' schemas. `QueueOut` is Queue; `AckIn` is Ack, but `TopicIn` stays, for there is a Topic."""
    names = {name: _NAMES.get(name, name.removesuffix("Out")) for name in found}
    taken = set(names.values())
    return {name: short if (short := long.removesuffix("In")) not in taken else long for name, long in names.items()}


def _renamed(schema: Any, names: Mapping[str, str]) -> Any:
    if isinstance(schema, list):
        return [_renamed(each, names) for each in schema]
    if not isinstance(schema, dict):
        return schema
    if isinstance(to := schema.get("$ref"), str):
        name = to.rpartition("/")[2]
        return ref(names.get(name, name))
    return {key: _renamed(value, names) for key, value in schema.items()}


def _hide_legacy_fields(schema: dict[str, Any]) -> None:
    for name in [name for name, field in schema.get("properties", {}).items() if LEGACY_KEYWORD in field]:
        del schema["properties"][name]
        schema["required"] = [required for required in schema["required"] if required != name]


def _limit_settings(settings: dict[str, Any]) -> None:
    """Add to a queue's settings what `storage.settings` allows."""
    for name, (low, high) in LIMITS.items():
        bounds: dict[str, Any] = {"minimum": low, "maximum": high}
        if name in SPECIAL:
            bounds = {
                "minimum": SPECIAL[name],
                "maximum": high,
                "not": {"minimum": SPECIAL[name] + 1, "maximum": low - 1},
            }
        settings[name] |= bounds
    for name, members_max in LABELS_MAX.items():
        settings[name] |= {"maxProperties": members_max, "propertyNames": {"minLength": 1}}
    sources = {"type": "array", "items": msgspec.json.schema(QueueName), "maxItems": SOURCES_MAX}
    settings["dead_letters_from"]["anyOf"] = [sources, {"type": "null"}]


def _split(components: dict[str, Any], either: str, one: str, many: str) -> None:
    """Describe a body that is one message or a list of them as two types: a member is in one of them only."""
    components[many] = {
        "type": "object",
        "properties": {"messages": components[either]["properties"]["messages"]},
        "required": ["messages"],
        "additionalProperties": False,
    }
    components[either] = {"anyOf": [ref(one), ref(many)]}
