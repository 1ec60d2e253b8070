"""Decides which resources and settings belong to a definitions file, and which to other files and to programs.

A file owns the resources and settings that it has applied. A program owns those that it has made, unless a file has
applied them. All others have no owner, and any file whose scope covers them may change or prune them.

A file's scope is its list of name patterns. The cluster does not know file names, so it identifies a file by its scope.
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
        """Return the scopes that this file had before patterns were added to it or removed from it.

        The cluster identifies a file by its scope, so an edited file would otherwise lose its resources. A recorded
        scope counts as a former scope of this file if all of this holds:

        - No resource is recorded under the file's current scope yet.
        - The recorded scope owns a resource that the file defines.
        - The current scope still covers the names that the recorded scope owns.
        - One of the two scopes has all patterns of the other.
        """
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
        """Whether another file has applied a resource. A file with the default scope `*` does not count as another."""
        return self._state.owner(resource).scope not in ((), ("*",), *self._identities)

    def is_of_program(self, resource: Resource) -> bool:
        """Whether a program has created a resource, and no file owns it."""
        return self._state.owner(resource).by_program and not (self.owns(resource) or self.is_of_other_file(resource))

    def program_settings(self, resource: Resource) -> frozenset[str]:
        """Return the names of a resource's settings that programs have set, except those that this file has applied."""
        owner = self._state.owner(resource)
        return owner.program_settings - owner.file_settings if self.owns(resource) else owner.program_settings

    def undefined(self, parents: Collection[Resource]) -> tuple[set[Resource], set[Resource]]:
        """Return the resources in this scope that the file does not define, in two sets.

        The file may prune the first set. Other files or programs own or need the second.
        """
        kept = {*self._defined, *parents, *self._state.unmanaged}
        lacking = {each: fields for each, fields in self.definitions.items() if each not in kept}
        foreign = {each for each in lacking if self.is_of_program(each) or self.is_of_other_file(each)}
        unwanted = lacking.keys() - foreign
        subscriptions = {each for each in lacking if each.kind == "subscription"}
        losing_queue = {each for each in subscriptions if references(lacking[each])["queue"] in unwanted}
        # A subscription to a topic outside this scope may belong to the topic's file: release 0.3.0 defined
        # subscriptions there, and recorded no owners. Keep it, unless this file owns it or its queue is pruned.
        foreign |= {each for each in subscriptions - losing_queue if not (self.covers(each.name) or self.owns(each))}
        foreign |= with_dependencies(foreign - losing_queue, lacking)
        return unwanted - foreign, foreign
