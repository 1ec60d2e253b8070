"""Finds the queues whose redrives or workflows may still move messages, without reading the other queues."""

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import State
from trimaran.storage.records import workflows as stored
from trimaran.storage.work.workflows import find_catalog


def queues_with_background_work(state: State, linked_to: str = "") -> set[str]:
    """Return the names that have a running redrive, or a running or failed workflow. Some may be of deleted queues.

    With `linked_to`, only the workflows of that queue's linked names count.
    """
    names = set()
    for key, _ in state.scan(keys.REDRIVES_DUE):
        _, number, _ = keys.read_redrive_due(key)
        if (record := state.get(keys.queue_key(number))) is not None:
            names.add(records.decode_queue(record).name)
    prefix = keys.link_key(linked_to, "") if linked_to else stored.CATALOGS
    for key, _ in state.scan(prefix):
        name = key.removeprefix(prefix).decode()
        if (catalog := find_catalog(state, name)) and any(
            state.first(stored.listing_prefix(catalog.number, status)) for status in ("running", "failed")
        ):
            names.add(name)
    return names
