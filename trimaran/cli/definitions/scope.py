"""The part of a cluster that a scope is responsible for: to export it, and to prune it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from trimaran.cli.definitions.owners import fields_of, settings_of
from trimaran.cli.definitions.resources import Fields, Resource, definition
from trimaran.cli.definitions.state import SNS_QUEUES, ClusterState
from trimaran.storage.roles import matcher

_HIDDEN = {"quota": "quotas, which need an admin key", "schedule": "schedules, which need a viewer key"}


class Scope:
    """The name patterns of a file or an export, applied to a cluster."""

    def __init__(self, state: ClusterState, patterns: Sequence[str]) -> None:
        self._state = state
        self.patterns = patterns or ["*"]
        self.covers = matcher(self.patterns)

    def includes(self, resource: Resource) -> bool:
        """Whether an existing resource is in this scope. A subscription is in the scope of its queue."""
        if resource.kind != "subscription":
            return bool(self.covers(resource.name))
        is_recorded = self._state.owner(resource).is_file(self.patterns)
        return is_recorded or bool(self.covers(self._state.definitions[resource]["queue"]))

    def undefined(self, defined: Collection[Resource]) -> tuple[set[Resource], set[Resource]]:
        """Split the resources in this scope that a file lacks into those that it may prune, and those of others."""
        state = self._state
        lacking = {each for each in state.definitions if self.includes(each)} - {*defined} - state.unmanaged.keys()
        owned = {
            each
            for each in lacking
            if not (state.owner(each).is_program or state.owner(each).is_other_file(self.patterns))
        }
        # In release 0.3.0, only the file of the topic could define a subscription, and nothing recorded that.
        uncertain = {
            each
            for each in owned
            if each.kind == "subscription"
            and not (self.covers(each.name) or state.owner(each).is_file(self.patterns))
            and Resource("queue", state.definitions[each]["queue"]) not in owned
        }
        return owned - uncertain, lacking - owned | uncertain

    def exported(self, *, with_programs: bool) -> dict[Resource, Fields]:
        """Return the definitions for a file with this scope."""
        state = self._state
        return {
            resource: fields if with_programs else self._permanent(resource, fields)
            for resource, fields in state.definitions.items()
            if self.includes(resource)
            and resource not in state.unmanaged
            and (with_programs or not state.owner(resource).is_program)
        }

    def omissions(self, exported: dict[Resource, Fields]) -> list[str]:
        """Describe the configuration in this scope that an export leaves out."""
        state = self._state
        counts = Counter[str]()
        for resource in filter(self.includes, state.definitions):
            if resource not in exported:
                counts[state.unmanaged.get(resource, f"{resource.kind}s of programs, without --all")] += 1
            elif exported[resource] != state.definitions[resource]:
                counts[f"{resource.kind}s' pauses and settings of programs, without --all"] += 1
        del counts[SNS_QUEUES]
        return [
            *(f"{reason} ({count:,})" for reason, count in counts.items()),
            *(_HIDDEN[each] for each in sorted(state.hidden)),
        ]

    def _permanent(self, resource: Resource, fields: Fields) -> Fields:
        """Remove the settings that only programs give, and a pause that no file has asked for."""
        if resource.kind == "push" or not self._state.has_owners:
            return fields
        owner = self._state.owner(resource)
        omitted = {*owner.program_settings, "paused"} - owner.file_settings
        settings = settings_of(resource.kind, fields)
        return definition(resource.kind, fields_of({name: settings[name] for name in settings if name not in omitted}))
