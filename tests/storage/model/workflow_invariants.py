"""Checks of the records, the held chunks and the timers of workflows."""

from collections.abc import Callable, Iterator

from trimaran.storage import keys, records
from trimaran.storage.base.protocols import Store
from trimaran.storage.keys import u32
from trimaran.storage.records import workflows as stored
from trimaran.storage.records.workflows import NO_NODE, Catalog, Node, NodeState, Phase, Signal, StepDetails, Workflow


def check_workflows(store: Store, timers: list[tuple[int, bytes, bytes]]) -> None:
    """Every record belongs to a workflow, the totals are right, and all outstanding work has a timer."""
    found = dict(store.scan(b"C"))
    catalogs = {key[2:].decode(): stored.decode_catalog(value) for key, value in store.scan(stored.CATALOGS)}
    totals = {name: Catalog(catalog.number, catalog.owner) for name, catalog in catalogs.items()}
    subjects = {(kind, subject) for _, kind, subject in timers}
    required, allowed, dues = set(map(stored.catalog_key, catalogs)), set[bytes](), set()
    for key, value in store.scan(b"Cw"):
        record = stored.decode_workflow(value)
        number, total = u32(record.number), totals.get(record.queues[0])
        nodes = [stored.decode_node(node) for _, node in store.scan(b"Cn" + number)]
        _check_numbers(store, record, nodes)
        allowed |= {key for key, _ in store.scan(stored.extras_prefix(record.number))}
        assert store.get(keys.queue_key(record.number)) is None
        required |= {key, *(stored.node_key(record.number, node.number) for node in nodes)}
        indexed = set(_index_keys(record, nodes))
        allowed |= indexed | {stored.digests_prefix(record.number) + u32(node.number) for node in nodes}
        if record.phase not in (Phase.UPLOADING, Phase.KEPT):
            allowed |= {b"Ca" + number + u32(node.number) for node in nodes}
        assert bool(record.due_ms) == (record.phase is not Phase.RUNNING or store.first(b"Ca" + number) is not None)
        if record.due_ms:
            dues.add((record.due_ms, keys.TIMER_WORKFLOW, u32(record.catalog) + number))
        _check_chunks(store, record, nodes)
        if found.get(stored.id_key(record.id)) == number:
            required.add(stored.id_key(record.id))
        if record.phase is Phase.DELETING:
            continue
        required.add(stored.listing_prefix(record.catalog, record.status) + number)
        if total is None or total.number != record.catalog:
            assert (keys.TIMER_WORKFLOW_CATALOG, u32(record.catalog)) in subjects
            continue
        assert found[stored.id_key(record.id)] == number
        required |= set() if record.phase is Phase.CLOSING else indexed
        _check_steps(store, record, [node for node in nodes if node.kind in ("step", "continued")])
        _add(total, record)
    assert required <= found.keys() <= required | allowed
    assert catalogs == totals
    assert all(catalog.workflows and store.get(keys.name_key(name)) for name, catalog in catalogs.items())
    assert dues == {timer for timer in timers if timer[1] == keys.TIMER_WORKFLOW}
    assert {(keys.TIMER_BLOCKED_STEPS, key[2:-9]) for key in found if key.startswith(b"Cb")} <= subjects
    for number in {key[1:5] for key, _ in store.scan(keys.CHUNKS)}:
        assert b"Cw" + number in found or store.get(b"n" + number) or (keys.TIMER_QUEUE, number) in subjects


def _check_numbers(store: Store, record: Workflow, nodes: list[Node]) -> None:
    """Only the end of an incomplete upload is missing. A step owns such a continuation, or the agenda discards it."""
    assert nodes
    if record.phase is Phase.DELETING:
        assert nodes[0].number >= record.cursor
        return
    assert len(nodes) == record.uploaded
    by_number = {node.number: node for node in nodes}
    roots = [node for node in nodes if not node.number or by_number[node.parent].kind in ("step", "continued")]
    numbers = []
    for root, end in zip(roots, [*(each.number for each in roots[1:]), record.size], strict=True):
        tree = [number for number in range(root.number, root.end) if number in by_number]
        assert root.end <= end
        assert tree == list(range(root.number, root.number + len(tree)))
        numbers += tree
        host = by_number.get(root.parent)
        is_owned = host is not None and host.last_member == root.number
        if record.is_cancelled or record.phase is Phase.UPLOADING:
            continue
        if host is None or (is_owned and host.kind == "continued"):
            assert len(tree) == root.end - root.number
        else:
            assert all(by_number[number].state is NodeState.WAITING for number in tree)
            assert is_owned != bool(store.get(stored.agenda_prefix(record.number) + u32(root.number)))
            assert not is_owned or host.state in (NodeState.ACTIVE, NodeState.DEAD)
    assert numbers == list(by_number)


def _extras[T](store: Store, prefix: bytes, decode: Callable[[bytes], T]) -> dict[bytes, T]:
    return {key[len(prefix) :]: decode(value) for key, value in store.scan(prefix)}


def _details(store: Store, record: Workflow) -> dict[int, StepDetails]:
    found = _extras(store, stored.details_prefix(record.number), stored.decode_details)
    return {keys.read_u32(number): details for number, details in found.items()}


def _signals(store: Store, record: Workflow) -> dict[bytes, Signal]:
    return _extras(store, stored.signal_key(record.number, ""), stored.decode_signal)


def _counts(steps: list[Node]) -> list[int]:
    states = [NodeState.SUCCEEDED if step.kind == "continued" else step.state for step in steps]
    return [states.count(state) for state in NodeState]


def _check_signals(store: Store, record: Workflow, steps: dict[int, Node]) -> None:
    """A step that waits is the one that its signal names, and a delivered signal has completed its step."""
    details, signals = _details(store, record), _signals(store, record)
    assert details.keys() <= steps.keys()
    for number, each in details.items():
        if each.signal and steps[number].state in (NodeState.BLOCKED, NodeState.ACTIVE, NodeState.DEAD):
            assert signals[each.signal.encode()] == Signal(number)
    for name, signal in signals.items():
        assert signal != Signal()
        assert signal.node == NO_NODE or signal.node in steps
        if signal.node != NO_NODE and signal.value is not None:
            assert (steps[signal.node].state, details[signal.node].signal) == (NodeState.SUCCEEDED, name.decode())


def _add(total: Catalog, record: Workflow) -> None:
    total.workflows += 1
    if record.phase is Phase.KEPT:
        total.kept_bytes += record.bytes + 100 * record.uploaded
    elif record.phase is Phase.UPLOADING:
        total.nodes += record.size
        total.bytes += max(record.bytes, record.reserved_bytes)
    else:
        total.nodes += record.uploaded
        total.bytes += record.bytes


def _index_keys(record: Workflow, nodes: list[Node]) -> Iterator[bytes]:
    for node in nodes:
        if node.state is NodeState.BLOCKED:
            yield stored.blocked_prefix(node.queue) + u32(record.number) + u32(node.number)
        elif node.kind == "step" and node.state in (NodeState.DEAD, NodeState.FAILED):
            yield stored.failures_prefix(record.number) + bytes([node.state]) + u32(node.number)


def _check_chunks(store: Store, record: Workflow, nodes: list[Node]) -> None:
    chunks = store.scan(keys.chunk_prefix(record.number))
    sizes = {keys.read_u64(key[5:]): records.decode_chunk(value).blocks[0].size for key, value in chunks}
    extras = [each.size for each in (*_details(store, record).values(), *_signals(store, record).values())]
    assert record.bytes == sum(sizes.values()) + sum(extras) or record.phase is Phase.DELETING
    unsent = {node.number for node in nodes if node.kind == "step" and node.state < NodeState.ACTIVE}
    succeeded = {node.number for node in nodes if node.kind == "step" and node.state is NodeState.SUCCEEDED}
    assert unsent <= sizes.keys() <= unsent | succeeded


def _check_steps(store: Store, record: Workflow, steps: list[Node]) -> None:
    assert record.steps == _counts(steps)
    names = {step.name for step in steps} if store.get(stored.sender_key(record.number)) is not None else ()
    by_name = {name.encode(): _counts([step for step in steps if step.name == name]) for name in names}
    assert _extras(store, stored.counts_key(record.number, ""), stored.decode_counts) == by_name
    _check_signals(store, record, {step.number: step for step in steps})
    for step in steps:
        if step.kind == "continued":
            assert not step.queue_number
        elif stored.id_of_job(step.queue, step.message_id) == record.id:  # the job itself, which nothing follows
            assert record.phase is Phase.UPLOADING or record.is_cancelled
        elif step.queue_number:
            chunk = records.decode_chunk(store.get(keys.chunk_key(step.queue_number, step.message_id)) or b"")
            assert chunk.extras is not None
            assert chunk.extras.key == f"workflow/{record.id}/{step.number}"
        elif record.phase is Phase.RUNNING:
            assert step.state not in (NodeState.ACTIVE, NodeState.DEAD)
