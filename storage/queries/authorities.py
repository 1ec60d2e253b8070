"""Queries about the rights on which resources run (`storage.authorities`)."""

from collections.abc import Callable
from functools import partial

from trimaran.storage import authorities, keys, records
from trimaran.storage.authorities import Flow, interruption_of
from trimaran.storage.base.protocols import State
from trimaran.storage.filters.subscriptions import find_topic
from trimaran.storage.levels import DEAD_LETTER_RIGHTS_LEVEL, HELD_COPIES_LEVEL, read_level
from trimaran.storage.limits import ID_END, LIST_BYTES_MAX, LIST_RECORD_BYTES
from trimaran.storage.lookup import find_queue, find_schedule
from trimaran.storage.operations.authorities import (
    AuthorityQuery,
    FindInterruptions,
    GetKeyRights,
    Interruption,
    Interruptions,
    InterruptionsWithHeld,
    InterruptionWithHeld,
    KeyRights,
    PreviewStops,
)
from trimaran.storage.operations.owners import name_of
from trimaran.storage.overlay import Overlay
from trimaran.storage.placement import listed
from trimaran.storage.queries import access_keys
from trimaran.storage.records.authorities import Authority
from trimaran.storage.rules.redrive import RUNNING, destinations
from trimaran.storage.subscription_queues import holding_queue, is_subscription_queue

_FLOWS = (keys.AUTHORITIES, keys.PUSH_TARGETS, keys.SUBSCRIPTIONS, keys.SCHEDULES)
"""The key prefixes under which the resources that can stop are found, in key order."""
_FLOW_BYTES = 16 * LIST_RECORD_BYTES
"""What the records that are read to examine a resource count towards `LIST_BYTES_MAX`."""


def answer(state: State, query: AuthorityQuery) -> KeyRights | Interruptions:
    """Answer a query."""
    match query:
        case GetKeyRights():
            changed_index = access_keys.access_changed_index(state)
            return KeyRights(changed_index, authorities.all_grants(state), authorities.successors(state))
        case FindInterruptions(only=resource) if resource:
            flow = _flow_of(state, resource)
            return Interruptions([stop] if flow and (stop := _present(state, flow)) else [])
        case FindInterruptions():
            page = _page(state, query.after, partial(_present, state))
            if read_level(state) < HELD_COPIES_LEVEL:
                return page
            return InterruptionsWithHeld([_with_held(state, each) for each in page.found], page.after)
        case PreviewStops():
            return _page(state, query.after, partial(_new_stop, state, _after_change(state, query)))


def _present(state: State, flow: Flow) -> Interruption | None:
    if flow.resource.startswith("redrive:"):  # it ends at its next step, and its task says why
        return None
    stop = interruption_of(state, flow)
    if stop is None and (missed := _missed(state, flow.resource)):
        return Interruption(flow.resource, "missed", [], flow.queues[0] if flow.queues else "", missed)
    return stop


def held_count(state: State, resource: str) -> int:
    """Return how many copies of a subscription wait in its holding queue."""
    kind, *names = resource.split(":")
    held = find_queue(state, holding_queue(*names)) if kind == "subscription" else None
    return 0 if held is None else held.messages


def _missed(state: State, resource: str) -> int:
    return (authorities.find_authority(state, resource) or Authority()).missed


def _with_held(state: State, each: Interruption) -> InterruptionWithHeld:
    counts = _missed(state, each.resource), held_count(state, each.resource)
    return InterruptionWithHeld(each.resource, each.cause, each.keys, each.queue, *counts)


def _new_stop(state: State, changed: State, flow: Flow) -> Interruption | None:
    return None if interruption_of(state, flow) else interruption_of(changed, flow)


def _after_change(state: State, query: PreviewStops) -> State:
    """Return a view of the state in which the key has changed. It has copies of the keys, even in shard 0."""
    view = Overlay(state, b"")
    if state.get(keys.KEY_COPIES_VERSION) is None and (grants := authorities.all_grants(state)):
        view.put(keys.KEY_COPIES_VERSION, keys.u64(ID_END))
        for key_id, each in grants.items():
            view.put(keys.key_copy_key(key_id), records.encode(each))
    view.put(keys.key_copy_key(query.key), records.encode(query.grants))
    if query.successor:
        view.put(keys.successor_key(query.key), query.successor.encode())
    return view


def _page(state: State, after: bytes, examine: Callable[[Flow], Interruption | None]) -> Interruptions:
    found = list[Interruption]()
    if state.first(keys.KEY_RIGHTS) is None:
        return Interruptions(found)
    is_served = listed(state)
    bytes_left = LIST_BYTES_MAX
    for prefix in _FLOWS:
        if prefix < after[: len(prefix)]:
            continue
        for key, record in state.scan(prefix, after[len(prefix) :] + b"\0" if after.startswith(prefix) else b""):
            flow = _flow(state, prefix, key, record)
            if flow is not None and is_served(name_of(flow.resource)) and (interruption := examine(flow)):
                found.append(interruption)
            bytes_left -= (_FLOW_BYTES if flow else LIST_RECORD_BYTES) + len(record)
            if bytes_left <= 0:
                return Interruptions(found, key)
    return Interruptions(found)


def _flow_of(state: State, resource: str) -> Flow | None:
    kind, _, name = resource.partition(":")
    if kind == "push":
        return authorities.of_push_target(name)
    if kind == "schedule":
        schedule = find_schedule(state, name)
        return None if schedule is None else authorities.of_schedule(schedule)
    return _flow(state, keys.AUTHORITIES, keys.authority_key(resource), b"")


def _flow(state: State, prefix: bytes, key: bytes, record: bytes) -> Flow | None:
    if prefix == keys.SCHEDULES:
        return authorities.of_schedule(records.decode_schedule(record))
    if prefix == keys.SUBSCRIPTIONS:
        subscription = records.decode_subscription(record)
        topic = find_topic(state, subscription.topic)
        is_deleted = topic is None or not key.startswith(keys.subscription_prefix(topic.number))
        return None if is_deleted else authorities.of_subscription(subscription)
    name = key[len(prefix) :].decode()
    if prefix == keys.PUSH_TARGETS:  # that of a subscription is reported as the subscription
        return None if is_subscription_queue(name) else authorities.of_push_target(name)
    kind, _, name = name.partition(":")
    queue = find_queue(state, name) if kind in ("queue", "redrive") else None
    if queue and kind == "queue" and (target := queue.settings.dead_letter_queue):
        level = read_level(state)
        return authorities.of_dead_letters(name, target, level) if level >= DEAD_LETTER_RIGHTS_LEVEL else None
    if queue and kind == "redrive":
        for _, stored in state.scan(keys.redrive_prefix(queue.number)):
            if (task := records.decode_redrive(stored)).state == RUNNING:
                return authorities.of_redrive(name, destinations(task))
    return None
