"""Decides which resources and settings belong to a file, and which to other files and to programs.

A file owns the resources and settings that it has applied, and a program the remaining ones that it has made. The rest
have no owner, and follow any file whose scope covers them. The cluster identifies a file by its scope.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from trimaran.cli.definitions.owners import recorded_scope
from trimaran.cli.definitions.resources import Resource, references, with_dependencies
from trimaran.cli.definitions.state import ClusterState
from trimaran.storage.roles import matcher


class Scope:
    """The name patterns of a file or an export, applied to a cluster."""

    def __init__(self, state: ClusterState, patterns: Sequence[str], defined: Collection[Resource] = ()) -> None:
        self._state = state
        self._defined = defined
        self.covers = matcher(patterns)
        self.recorded = recorded_scope(patterns or ["*"])
        self._identities = {self.recorded, *self._former_scopes()}
        self.definitions = {
            each: fields
            for each, fields in state.definitions.items()
            if self.owns(each) or self.covers(fields["queue"] if each.kind == "subscription" else each.name)
        }
        """The existing resources in this scope. A subscription is in the scope of its queue."""

    def _former_scopes(self) -> set[tuple[str, ...]]:
        """Recognise a file that has gained or lost patterns: it defines an old resource, and covers them all."""
        state = self._state
        found = {state.owner(each).scope for each in self._defined}
        for resource, fields in state.definitions.items():
            if (scope := state.owner(resource).scope) == self.recorded:
                return set()
            names = (resource.name, fields["queue"]) if resource.kind == "subscription" else (resource.name,)
            if scope in found and not all(map(self.covers, filter(matcher(scope), names))):
                found.remove(scope)
        return {scope for scope in found if scope and ({*scope} < {*self.recorded} or {*scope} > {*self.recorded})}

    def owns(self, resource: Resource) -> bool:
        """Whether this file has applied a resource."""
        return self._state.owner(resource).scope in self._identities

    def is_of_other_file(self, resource: Resource) -> bool:
        """Whether another file has applied a resource. A file without a scope yields to any other."""
        return self._state.owner(resource).scope not in ((), ("*",), *self._identities)

    def is_of_program(self, resource: Resource) -> bool:
        """Whether a program has created a resource, and no file owns it."""
        return self._state.owner(resource).by_program and not (self.owns(resource) or self.is_of_other_file(resource))

    def program_settings(self, resource: Resource) -> frozenset[str]:
        """Return the settings that programs have given, and that this file has not applied."""
        owner = self._state.owner(resource)
        return owner.program_settings - owner.file_settings if self.owns(resource) else owner.program_settings

    def undefined(self, parents: Collection[Resource]) -> tuple[set[Resource], set[Resource]]:
        """Split the resources that the file lacks into those that it may prune, and those that others own or need."""
        kept = {*self._defined, *parents, *self._state.unmanaged}
        lacking = {each: fields for each, fields in self.definitions.items() if each not in kept}
        foreign = {each for each in lacking if self.is_of_program(each) or self.is_of_other_file(each)}
        unwanted = lacking.keys() - foreign
        subscriptions = {each for each in lacking if each.kind == "subscription"}
        losing_queue = {each for each in subscriptions if references(lacking[each])["queue"] in unwanted}
        # In release 0.3.0, only the file of the topic could define a subscription, and nothing recorded that.
        foreign |= {each for each in subscriptions - losing_queue if not (self.covers(each.name) or self.owns(each))}
        foreign |= with_dependencies(foreign - losing_queue, lacking)
        return unwanted - foreign, foreign
