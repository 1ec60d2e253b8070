"""The query for the resources that refer to a queue or topic."""

from msgspec.structs import replace

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import LIST_BYTES_MAX, LIST_RECORD_BYTES
from trimaran.storage.operations.references import DependentList, ListDependents
from trimaran.storage.queries.authorities import held_count
from trimaran.storage.records.owners import decode_owner
from trimaran.storage.records.references import Dependent, decode_reference
from trimaran.storage.references import is_index_complete, read_resource, references_of, referring_records


def answer(state: State, query: ListDependents) -> DependentList:
    """Return a page of dependents. A listing that begins before the index is complete reads the resources instead."""
    after = query.after
    prefix = keys.reference_key(query.resource, "")
    uses_index = after.startswith(prefix) if after else is_index_complete(state)
    page = DependentList([])
    bytes_left = LIST_BYTES_MAX
    candidates = state.scan(prefix, after[len(prefix) :] + b"\0") if uses_index else referring_records(state, after)
    for key, record in candidates:
        if uses_index:
            bytes_left -= _add(state, page, decode_reference(record).dependent)
        elif dependent := references_of(read_resource(state, key, record)).get(query.resource):
            bytes_left -= _add(state, page, dependent)
        bytes_left -= LIST_RECORD_BYTES + len(record)
        if bytes_left <= 0:
            return replace(page, after=key)
    return page


def _add(state: State, page: DependentList, dependent: Dependent) -> int:
    """Add a dependent to a page, and return the bytes that this counts towards `LIST_BYTES_MAX`."""
    page.dependents.append(dependent)
    if dependent.effect == "leave":
        return 0
    resource = dependent.resource
    page.held[resource] = held_count(state, resource)
    if owner := state.get(keys.OWNERS + resource.encode()):
        page.scopes[resource] = decode_owner(owner).scope
    return 2 * LIST_RECORD_BYTES + len(owner or b"")
