"""Checks of the invariants that `storage.records` states, on the records of a store."""

import struct
from collections import Counter
from collections.abc import Iterator, Mapping

from tests.storage.harness import identifiers_of
from tests.storage.model.naive import Naive, in_order
from tests.storage.model.workflow_invariants import check_workflows
from trimaran.storage import keys, records
from trimaran.storage.base.key_index import APPENDED
from trimaran.storage.base.protocols import Store
from trimaran.storage.levels import BALANCES_LEVEL, read_level
from trimaran.storage.limits import KEY_BYTES
from trimaran.storage.lookup import find_chunk, find_queue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.placement import listed
from trimaran.storage.queries.summary import clock_ms
from trimaran.storage.records import Extras
from trimaran.storage.records.push import decode_push_target
from trimaran.storage.records.queues import decode_throttle
from trimaran.storage.rules import quotas
from trimaran.storage.rules.filter_indexes import find_filter_index
from trimaran.storage.rules.schedules import has_alarm
from trimaran.storage.subscription_queues import PENDING_PATTERN, is_subscription_queue
from trimaran.storage.work import ledgers, usage
from trimaran.storage.work.bitmaps import bits_of, marked
from trimaran.storage.work.segments import message_sizes, tally

STATES = ("ready", "leased", "delayed", "dead")


def timers_of(store: Store) -> list[tuple[int, bytes, bytes]]:
    """The due time, kind and subject of every timer, at whichever level it was set."""
    return [keys.read_timer(key) for prefix in (keys.TIMERS, keys.LANE_TIMERS) for key, _ in store.scan(prefix)]


def check_lanes(store: Store) -> None:
    """Every lane with timers has one turn, which is due no later than its timers."""
    turns = {key[1:]: turn for key, turn in store.scan(keys.LANES)}
    assert turns == {keys.read_turn(key)[1]: key for key, _ in store.scan(keys.TURNS)}
    assert len(turns) == sum(1 for _ in store.scan(keys.TURNS))
    for key, _ in store.scan(keys.LANE_TIMERS):
        due_ms, kind, subject = keys.read_timer(key)
        assert keys.read_turn(turns[keys.lane_of(kind, subject)])[0] <= max(due_ms, clock_ms(store))


def check_key_index(store: Store) -> None:
    """The index has exactly the appended records. Each dedup id is listed by age, or nothing would delete it."""
    appended = [key for key, _ in store.scan(APPENDED)]
    assert store.key_index.count == len(appended)
    assert all(key in store.key_index.candidates(key[9:]) for key in appended)
    assert {key[1:] for key in identifiers_of(store, b"u")} <= {key[1:5] + key[-16:] for key, _ in store.scan(b"v")}


def check_records(store: Store) -> None:
    """Check all invariants."""
    check_lanes(store)
    check_key_index(store)
    all_timers = timers_of(store)
    shard = records.decode_shard(store.get(keys.SHARD_KEY) or b"")
    queues = {queue.number: queue for queue in map(records.decode_queue, (value for _, value in store.scan(b"n")))}
    assert shard.queues == len(queues) == sum(1 for _ in store.scan(keys.QUEUE_NAMES))
    memories = {
        key[1:]: len(records.decode_idempotency_record(value).outcome)
        for key, value in identifiers_of(store, b"k").items()
    }
    assert shard.keys == len(memories)
    used, owners = Counter[bytes](), Counter[bytes]()
    for run_key, run in store.scan(b"K"):
        for key, size in struct.iter_unpack(">16sI", run):
            assert size == memories[key] + KEY_BYTES
            used[key] += 1
            owners[run_key[9:]] += size
    used.update(subject for _, kind, subject in all_timers if kind == keys.TIMER_KEY)
    assert used == Counter(memories.keys())
    assert owners == {key[1:]: keys.read_u64(value) for key, value in store.scan(b"O")}
    schedules = [records.decode_tracked_schedule(value) for _, value in store.scan(keys.SCHEDULES)]
    assert shard.schedules == len(schedules)
    assert shard.registrations == sum(1 for _ in store.scan(b"p"))
    alarms = {keys.alarm_key(each.alarm_ms, each.name) for each in schedules if has_alarm(each)}
    assert alarms == {key for key, _ in store.scan(keys.ALARMS)}
    ready, timers, live = set(), set(), dict[bytes, bytes]()
    in_groups, in_flight, by_key, expiries = set(), Counter[bytes](), set(), set()
    totals = {number: Counter[str]() for number in queues}
    for key, value in store.scan(b"c"):
        number, chunk_id = keys.read_chunk_subject(key[1:])
        chunk = records.decode_chunk(value)
        tallied, extras = tally(chunk.segments), chunk.extras or Extras()
        assert chunk.segments, "a chunk without segments does not exist"
        assert in_order([segment.first for segment in chunk.segments])
        live[keys.entry_key(chunk.index, number, chunk_id)] = store.fingerprint(chunk.index)
        timers |= {(due_ms, keys.TIMER_CHUNK, key[1:]) for due_ms in tallied.dues}
        if number not in queues:
            continue
        if extras.grouped:
            in_flight[keys.group_key(number, extras.group)] += tallied.leased
            if tallied.live if queues[number].settings.fifo else tallied.ready:
                in_groups.add(keys.group_chunk_key(number, extras.group, chunk_id))
        elif tallied.ready:
            ready.add(keys.ready_key(number, chunk.rank, chunk_id, chunk.place))
        if extras.key:
            by_key.add(keys.key_prefix(number, extras.key) + keys.u64(chunk_id))
        if extras.expires_ms:
            expiries.add(keys.timer_key(extras.expires_ms, keys.TIMER_EXPIRY, key[1:]))
        held = sum(sum(message_sizes(chunk, segment.first, segment.count)) for segment in chunk.segments)
        counts = {"ready": tallied.ready, "leased": tallied.leased, "delayed": tallied.delayed, "dead": tallied.dead}
        totals[number].update(counts, bytes=held, grouped_ready=tallied.ready if extras.grouped else 0)
    groups = {key: records.decode_group(value) for key, value in of_queues(store, b"h", queues)}
    for key, group in groups.items():
        number, name = keys.read_group_subject(key[1:])
        assert group.in_flight == in_flight.pop(key, 0)
        if group.marked:
            totals[number]["marks"] += 1
            ready.add(keys.ready_key(number, group.rank, group.marked))
            assert keys.group_chunk_key(number, name, group.marked) == min(
                each for each in in_groups if each.startswith(keys.group_chunk_prefix(number, name))
            )
    assert not any(in_flight.values()), "a group with messages in flight is known"
    assert ready == {key for key, _ in of_queues(store, b"r", queues)}
    assert in_groups == {key for key, _ in of_queues(store, b"g", queues) if key[5] < 0xFE}
    for key, _ in of_queues(store, b"g", queues):
        number = keys.read_u32(key[1:5])
        if key == keys.sweep_key(number):
            assert any(timer[1:] == (keys.TIMER_SWEEP, key[1:5]) for timer in all_timers)
        elif key[5] == 0xFF:
            owner = groups[keys.group_key(number, key[6:].decode())] if key[6:] else queues[number]
            assert owner.served_us, "a rate window has an owner that will delete it"
    assert by_key == {key for key, _ in of_queues(store, b"i", queues)}
    set_timers = {timer for timer in all_timers if timer[1] == keys.TIMER_CHUNK}
    assert set_timers <= timers
    missing = {keys.read_chunk_subject(subject)[0] for _, _, subject in timers - set_timers}
    assert not missing & totals.keys(), "only a purged queue's chunk may outlive its timer"
    assert live == dict(store.scan(b"e"))
    for number, queue in queues.items():
        reported = {name: getattr(queue, name) for name in (*STATES, "bytes", "grouped_ready", "marks")}
        assert Counter(reported) == totals[number]
        dedups = {
            key[5:]: records.decode_dedup(value)
            for key, value in identifiers_of(store, keys.dedup_key(number, b"")).items()
        }
        assert {known.until_ms: None for known in dedups.values()}.keys() == {
            keys.read_u64(key[5:13]) for key, _ in of_queues(store, b"v", {number: queue})
        }
        assert queue.dedups == len(dedups)
        listed = dict(of_queues(store, b"Y", {number: queue}))
        bare = int.from_bytes(listed.pop(keys.bare_histories_key(number), b""))
        assert bare == sum(key.startswith(keys.bare_gone_prefix(number)) for key in listed)
        gone = {keys.read_gone(key)[1] for key in listed}
        histories = {
            keys.read_u64(key[5:]): records.decode_history(value)
            for key, value in of_queues(store, b"y", {number: queue})
        }
        traced = {key[6:]: value for key, value in store.scan(keys.traceback_prefix(number))}
        assert int.from_bytes(traced.pop(b"", b"")) == sum(map(len, traced.values()))
        assert set(map(keys.read_u64, traced)) <= {
            each for first in histories.keys() - gone for each in range(first, first + histories[first].count)
        }
        noted = {
            keys.read_u64(key[5:]): len(value)
            for key, value in of_queues(store, b"N", {number: queue})
            if not key.startswith(keys.traceback_prefix(number))
        }
        assert queue.notes_bytes == sum(noted.values())
        assert noted.keys() <= {each for first, kept in histories.items() for each in range(first, first + kept.count)}
        assert {key for key, _ in of_queues(store, b"I", {number: queue})} == {
            keys.gone_key_prefix(number, histories[first].key) + keys.u64(first)
            for first in gone
            if histories[first].key
        }
        assert queue.histories == len(gone)
        assert gone <= {keys.read_chunk_subject(key[1:])[1] for key, _ in of_queues(store, b"y", queues)}
        assert bool(queue.histories) <= bool(queue.history_due_ms)
    check_balances(store, queues)
    check_filter_indexes(store, queues)
    check_lifetimes(store, queues)
    for key, _ in store.scan(keys.ORIGINS):
        assert store.get(keys.CHUNKS + key[2:]) is not None, "an origin record goes with its chunk"
    check_topic_dedups(store)
    check_workflows(store, all_timers)
    activities = {(records.decode_activity(value).check_ms, key[1:]) for key, value in store.scan(b"X")}
    assert activities == timers_of_kind(store, keys.TIMER_UNUSED)
    throttles = {(decode_throttle(record).until_ms, key[2:]) for key, record in store.scan(keys.THROTTLES)}
    assert throttles == timers_of_kind(store, keys.TIMER_THROTTLE)
    temporary = {queue.name.encode() for queue in queues.values() if queue.settings.delete_unused_after_ms}
    assert {name for _, name in activities} == temporary
    forwards = {(records.decode_forward(value).until_ms, key[1:]) for key, value in store.scan(b"G")}
    assert forwards == timers_of_kind(store, keys.TIMER_FORWARD)
    dues = set()
    for key, value in store.scan(b"z"):
        number, task = keys.read_chunk_subject(key[1:])
        running = records.decode_redrive(value)
        assert number in queues, "tasks go with their queue"
        assert bool(running.due_ms) == (running.state == "running")
        if running.due_ms:
            dues.add(keys.redrive_due_key(running.due_ms, number, task))
    assert dues == {key for key, _ in store.scan(b"Z")}
    for quota in usage.table(store).values():
        assert usage.used_by(store, quota.pattern) == quotas.count(store, quota)
    access_keys = [records.decode_access_key(value) for _, value in store.scan(keys.ACCESS, b"\x00")]
    kept = records.decode_access(store.get(keys.ACCESS) or records.encode(records.AccessSummary()))
    assert kept.keys == len(access_keys)
    assert kept.admins == sum("admin" in key.roles and not key.trusts for key in access_keys)
    topics = {
        topic.number: topic for topic in map(records.decode_topic, (value for _, value in store.scan(keys.TOPICS)))
    }
    assert shard.topics == len(topics)
    assert {key[2:].decode() for key, _ in store.scan(keys.TOPIC_COUNTS)} <= {each.name for each in topics.values()}
    check_push_targets(store, {queue.name for queue in queues.values()}, topics)
    for number, topic in topics.items():
        assert topic.subscriptions == sum(1 for _ in store.scan(keys.subscription_prefix(number)))
        assert topic.routes == sum(1 for _ in store.scan(keys.routes_prefix(number)))
        assert bool(topic.routes) <= bool(topic.routes_due_ms)
    sessions = {key[1:] for key, _ in store.scan(keys.SESSIONS)}
    assert {key[1:9] for key, _ in store.scan(b"o")} <= sessions
    for key, value in store.scan(keys.RESERVED_NAMES):
        until_ms = keys.read_u64(value)
        assert (until_ms, keys.TIMER_NAME, key[1:]) in all_timers
    kinds = Counter(kind for _, kind, _ in all_timers)
    assert kinds[keys.TIMER_SESSION] == len(sessions)
    assert kinds[keys.TIMER_KEYS] == sum(1 for _ in store.scan(b"K"))
    assert kinds[keys.TIMER_ROUTES] == sum(bool(topic.routes_due_ms) for topic in topics.values())


def check_balances(store: Store, queues: Mapping[int, records.Queue]) -> None:
    """From level 13, exactly the existing queues have a ledger, and what entered minus what left is what each holds."""
    balanced = list(queues.values()) if read_level(store) >= BALANCES_LEVEL else []
    assert {key[2:].decode() for key, _ in store.scan(keys.LEDGERS)} == {queue.name for queue in balanced}
    for prefix in (keys.BATCH_STARTS, keys.DEAD_COPY_QUEUES, keys.THROTTLES):
        assert {key[2:].decode() for key, _ in store.scan(prefix)} <= {queue.name for queue in balanced}
    for queue in balanced:
        ledger = ledgers.read(store, queue)
        assert sum(ledger.entered(queue.counts).values()) - sum(ledger.left(queue.counts).values()) == queue.messages


def timers_of_kind(store: Store, wanted: bytes) -> set[tuple[int, bytes]]:
    """The due times and subjects of all timers of one kind."""
    return {(due_ms, subject) for due_ms, kind, subject in timers_of(store) if kind == wanted}


def check_push_targets(store: Store, queues: set[str], topics: Mapping[int, records.Topic]) -> None:
    """A target has a queue and a unique version. An HTTP subscription, its queue and its target exist together."""
    targets = {each.queue: each for each in (decode_push_target(value) for _, value in store.scan(keys.PUSH_TARGETS))}
    assert targets.keys() <= queues
    versions = {each.version for each in targets.values()}
    assert len(versions) == len(targets)
    assert max(versions, default=0) <= int.from_bytes(store.get(keys.PUSH_VERSION_KEY) or b"")
    is_served = listed(store)  # the cleanup after a split deletes queues before their topics
    subscriptions = (records.decode_subscription(value) for _, value in of_queues(store, keys.SUBSCRIPTIONS, topics))
    assert {name: targets[name].is_pending for name in queues if is_subscription_queue(name) and is_served(name)} == {
        each.queue: each.pattern == PENDING_PATTERN
        for each in subscriptions
        if is_subscription_queue(each.queue) and is_served(each.queue)
    }


def check_lifetimes(store: Store, queues: Mapping[int, records.Queue]) -> None:
    """Every lifetime record has its chunk and its timer."""
    checks = set()
    for key, value in store.scan(b"B"):
        assert store.get(b"c" + key[1:]) is not None, "a lifetime record goes with its chunk"
        if check_ms := records.decode_lifetime(value).check_ms:
            checks.add((check_ms, key[1:]))
    timers = timers_of_kind(store, keys.TIMER_LIFETIME)
    assert timers <= checks
    assert not any(keys.read_u32(subject[:4]) in queues for _, subject in checks - timers)


def check_topic_dedups(store: Store) -> None:
    """Each dedup id of a topic is listed by its age, and a topic has one timer while it has any."""
    ages = {
        keys.topic_dedup_age_key(keys.read_u32(key[1:5]), records.decode_original(value).at_ms, key[5:])
        for key, value in identifiers_of(store, b"P").items()
    }
    assert ages == {key for key, _ in store.scan(b"R")}
    timers = sorted(subject for _, subject in timers_of_kind(store, keys.TIMER_TOPIC_DEDUP))
    assert timers == sorted({key[1:5] for key in ages})


def check_filter_indexes(store: Store, queues: Mapping[int, records.Queue]) -> None:
    """The marks and counts of filter indexes agree with the chunks."""
    marks, unindexed = set(), Counter[int]()
    for key, value in of_queues(store, b"c", queues):
        number, chunk_id = keys.read_chunk_subject(key[1:])
        chunk, present = records.decode_chunk(value), {each.number for each in queues[number].filter_indexes}
        for each in marked(chunk) & present:
            marks.add(keys.filter_ready_key(number, each, chunk.rank, chunk_id, chunk.place))
    for number, queue in queues.items():
        for filter_index in queue.filter_indexes:
            known = records.decode_consumer_filter(store.get(keys.filter_key(number, filter_index.number)) or b"")
            receive = Receive(queue.name, 1, 0, 1, filter=known.filter, filter_on=known.filter_on)
            assert find_filter_index(store, queue, receive) == filter_index
        live = {keys.u32(each.number) for each in queue.filter_indexes}
        assert {key[5:] for key, _ in of_queues(store, b"x", {number: queue})} == live
        assert {value for _, value in of_queues(store, b"w", {number: queue})} == live
        found = {key for key, _ in of_queues(store, b"f", {number: queue}) if key[5:9] in live}
        assert found == {key for key in marks if keys.read_u32(key[1:5]) == number}
        for key, _ in of_queues(store, b"F", {number: queue}):
            _, chunk_id = keys.read_chunk_subject(key[1:])
            unindexed[number] += bool(chunk_id)
            assert not chunk_id or store.get(b"c" + key[1:]) is not None
        assert queue.unindexed == unindexed[number]
        is_behind = any(filter_index.is_behind for filter_index in queue.filter_indexes)
        assert is_behind == (store.get(keys.unindexed_key(number, 0)) is not None)


def check_selected(store: Store, name: str, model: Naive) -> None:
    """A filter index contains exactly the matching messages among those that it has processed."""
    queue, record = model.queues[name], find_queue(store, name)
    assert record is not None
    for filter_index, mine in zip(record.filter_indexes, queue.filter_indexes, strict=True):
        for message in queue.messages:
            found = find_chunk(store, record, message.message_id)
            assert found is not None
            chunk_id, chunk = found
            is_unindexed = store.get(keys.unindexed_key(record.number, chunk_id)) is not None
            assert is_unindexed == message.unindexed
            if not is_unindexed and not filter_index.indexed_id <= chunk_id < filter_index.until_id:
                assert mine.key in message.seen
            bits = bits_of((chunk.matches or {}).get(filter_index.number, b""))
            is_selected = bool(bits >> message.message_id - chunk_id & 1)
            assert is_selected == (mine.key in message.seen and model.indexing.filters[mine.filter_id](message))


def of_queues(store: Store, prefix: bytes, queues: Mapping[int, object]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of existing queues, skipping those of purged or deleted ones."""
    return ((key, value) for key, value in store.scan(prefix) if keys.read_u32(key[1:5]) in queues)
