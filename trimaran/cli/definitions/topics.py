"""Converts between a topic's definition and its labels, which hold the attributes and tags of SNS."""

from __future__ import annotations

from trimaran.api.responses import TopicOut
from trimaran.cli.definitions.resources import Fields
from trimaran.storage.operations.topics import GROUP_SCOPE, SCOPE_LABEL

_TAG = "tag:"


def topic_fields(topic: TopicOut) -> Fields:
    """Return the fields of a listed topic."""
    labels = dict(topic.get("labels", {}))
    return {
        "fifo": topic["fifo"],
        "dedup_scope": "group" if labels.pop(SCOPE_LABEL, "") == GROUP_SCOPE else "topic",
        "tags": {name.removeprefix(_TAG): text[1:] for name, text in labels.items() if name.startswith(_TAG)},
        "sns": {name: text for name, text in labels.items() if not name.startswith(_TAG)},
    }


def topic_request(old: Fields, new: Fields) -> Fields:
    """Return the body of the PUT that changes a topic. It names removed values too, because omitted ones are kept."""
    body = {"fifo": "fifo" in new, "labels": dict.fromkeys(_labels(old), "") | _labels(new)}
    return body | ({"dedup_scope": new.get("dedup_scope", "topic")} if "dedup_scope" in old | new else {})


def _labels(fields: Fields) -> Fields:
    return {**fields.get("sns", {}), **{f"{_TAG}{name}": f"={text}" for name, text in fields.get("tags", {}).items()}}
