"""Answers about producers and consumers."""

from __future__ import annotations

from trimaran.storage import records
from trimaran.storage.base.protocols import State
from trimaran.storage.keys import party_key, party_prefix
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.refusals import PARTY_NOT_FOUND, Refused
from trimaran.storage.operations.registrations import GetParty, ListParties, PartyList
from trimaran.storage.records import Party
from trimaran.storage.roles import matcher


def answer(state: State, query: GetParty | ListParties) -> Outcome:
    """Answer with one producer or consumer, or with a page of them."""
    if isinstance(query, GetParty):
        found = state.get(party_key(query.kind, query.id))
        return Refused(PARTY_NOT_FOUND) if found is None else PartyList([records.decode_party(found)])
    parties: list[Party] = []
    is_wanted = matcher(query.patterns)
    for _, record in state.scan(party_prefix(query.kind), query.after.encode()):
        party = records.decode_party(record)
        if party.id == query.after or not is_wanted(party.id):
            continue
        if len(parties) >= query.limit:
            break
        parties.append(party)
    return PartyList(parties)
