"""Checks the references between resources, in the state that a plan would leave."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from trimaran.cli.definitions.resources import Fields, InvalidError, Resource, references
from trimaran.cli.definitions.writer import dotted


def conflicts(current: Mapping[Resource, Fields], final: Mapping[Resource, Fields]) -> Iterator[InvalidError]:
    """Yield the conflicts that a change from `current` to `final` causes. Existing ones prevent no other change."""
    for resource, fields in final.items():
        old = current.get(resource)
        if resource.parent and resource.parent not in final:
            if references(fields).get("queue") in final:
                cause = "--prune would delete this subscription with its topic. Keep the topic, or unsubscribe first"
                yield InvalidError(resource.table, cause)
            continue
        if old is not None and old.get("fifo") != fields.get("fifo"):
            cause = f"this is {str('fifo' in old).lower()} in the cluster, and cannot be changed. Use another name"
            yield InvalidError((*resource.table, "fifo"), cause)
        for name, target in references(fields).items():
            is_new = old is None or old.get(name) != target.name
            if target in final:
                cause = _mismatch(resource, name, final) if is_new or target not in current else ""
            elif target in current:
                cause = f"--prune would delete the {target.kind} that this names. Add [{dotted(target.table)}]"
            else:
                is_needed = is_new or (resource.kind == "subscription" and name == "queue" and fields != old)
                cause = f"there is no such {target.kind}. Add [{dotted(target.table)}]" if is_needed else ""
            if cause:
                yield InvalidError((*resource.table, name), cause)


def _mismatch(resource: Resource, field: str, final: Mapping[Resource, Fields]) -> str:
    fields = final[resource]
    target = final[references(fields)[field]]
    if resource.kind == "queue":
        if fields.get("fifo") != target.get("fifo"):
            return "a queue and its dead-letter queue must both be fifo, or neither"
        sources = target.get("dead_letters_from")
        if isinstance(sources, list) and resource.name not in sources:
            return f"that queue does not accept these dead letters: add {resource.name} to its dead_letters_from"
    elif resource.parent and field == "queue" and "fifo" in target and "fifo" not in final[resource.parent]:
        return "a fifo queue can only subscribe to a fifo topic"
    elif resource.kind == "schedule" and "fifo" in target and "group" not in fields.get("message", {}):
        return f"that {field} is fifo, so the message needs a group"
    return ""
