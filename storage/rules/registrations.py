"""Producers and consumers: who is registered, and when each was last seen.

Anybody may send and receive without being registered. Of those who are, it is noted when they last sent or were
delivered something, in the entry in which that happens: to the minute, so that it costs next to nothing.
"""

from __future__ import annotations

from trimaran.storage import records
from trimaran.storage.keys import party_key
from trimaran.storage.limits import PARTIES_MAX, PARTY_SEEN_STEP_MS
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.refusals import PARTY_LIMIT, PARTY_NOT_FOUND, Refused
from trimaran.storage.operations.registrations import DeleteParty, Kind, PartyOperation, PartyPut, PutParty
from trimaran.storage.records import Party
from trimaran.storage.work import usage
from trimaran.storage.work.unit_of_work import UnitOfWork


def apply(work: UnitOfWork, operation: PartyOperation) -> Outcome:
    """Register or delete a producer or consumer."""
    match operation:
        case PutParty():
            return put_party(work, operation)
        case DeleteParty():
            return delete_party(work, operation.kind, operation.id)


def put_party(work: UnitOfWork, operation: PutParty) -> Outcome:
    """Register a producer or a consumer."""
    key = party_key(operation.kind, operation.id)
    found = work.state.get(key)
    if found is None:
        if work.shard.parties >= PARTIES_MAX:
            return Refused(PARTY_LIMIT, PARTIES_MAX)
        refused = usage.take(work, "parties", operation.id, operation.owner, PARTIES_MAX - work.shard.parties)
        if refused is not None:
            return refused
        work.shard.parties += 1
        party = Party(operation.id, operation.name, operation.type_, work.now_ms, owner=operation.owner)
        work.state.put(key, records.encode(party))
        return PartyPut(True, True)
    party = records.decode_party(found)
    if (party.name, party.type) == (operation.name, operation.type_):
        return PartyPut(False, False)
    party.name, party.type = operation.name, operation.type_
    work.state.put(key, records.encode(party))
    return PartyPut(False, True)


def delete_party(work: UnitOfWork, kind: Kind, party_id: str) -> Outcome:
    """Forget a producer or a consumer."""
    key = party_key(kind, party_id)
    found = work.state.get(key)
    if found is None:
        return Refused(PARTY_NOT_FOUND)
    work.state.delete(key)
    work.shard.parties -= 1
    usage.give_back(work, "parties", party_id, records.decode_party(found).owner)
    return Done()


def note_seen(work: UnitOfWork, kind: Kind, party_id: str) -> None:
    """It has sent, or was delivered something. Nothing is noted of who is not registered."""
    key = party_key(kind, party_id)
    found = work.state.get(key)
    if found is None:
        return
    party = records.decode_party(found)
    if not party.seen_ms or party.seen_ms + PARTY_SEEN_STEP_MS <= work.now_ms:
        party.seen_ms = work.now_ms
        work.state.put(key, records.encode(party))
