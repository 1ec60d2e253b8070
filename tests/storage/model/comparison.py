"""The base class of the tests that compare the rules with the naive model.

Operations accumulate until they are proposed as one entry, which both stores and the model apply. Outcomes, bodies,
counts, order and all records are then compared. Limits such as the chunk size, the size of a receive and the numbers of
queues and keys are lowered, so that the tests reach them.
"""

import struct
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine

from tests.storage.harness import KINDS, Place, at_level, quick_directory, tick
from tests.storage.model import references
from tests.storage.model.filter_indexes import FILTER_INDEXES_MAX, WINDOW_MS
from tests.storage.model.invariants import check_records, check_selected, timers_of
from tests.storage.model.naive import Naive, in_order
from tests.storage.model.redrive import REDRIVES_MAX, summary_of
from tests.storage.model.registrations import REGISTRATIONS_MAX
from tests.storage.model.sending import UNIQUE_CHECKS_MAX
from tests.storage.model.state import Body, Message, Queue
from trimaran.storage import keys, machine, records
from trimaran.storage.base.protocols import Store
from trimaran.storage.block import encode_block, messages_in
from trimaran.storage.filters.budget import Budget, run_to_completion
from trimaran.storage.filters.indexer import Indexer
from trimaran.storage.filters.subscriptions import compile_subscriptions, find_topic
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import KEY_BYTES
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations import refusals
from trimaran.storage.operations.access_keys import AccessKeyList, ListAccessKeys
from trimaran.storage.operations.entry import Keyed, Operation, Outcome, encode_entry, encode_item
from trimaran.storage.operations.messages import (
    AwaitCompletion,
    Browse,
    GetHistory,
    GetMessage,
    MessageInfo,
    MessageList,
    MessageStatus,
)
from trimaran.storage.operations.owners import ListOwners
from trimaran.storage.operations.publish import Publish, Published, Target
from trimaran.storage.operations.push.commands import ConfirmHttpSubscription, PutHttpSubscription
from trimaran.storage.operations.push.queries import GetPushVersion, ListOrigins, ListPushTargets
from trimaran.storage.operations.queues import (
    GetQueue,
    ListQueues,
    QueueInfo,
    QueueInfoWithBatch,
    QueueInfoWithLedger,
    QueueList,
)
from trimaran.storage.operations.receive import MessageMetadata, Receive, Received
from trimaran.storage.operations.redrive import ListRedrives, RedriveTasks
from trimaran.storage.operations.references import ListDependents
from trimaran.storage.operations.refusals import RESULT_FORBIDDEN, Refused
from trimaran.storage.operations.registrations import Kind, ListRegistrations, RegistrationList
from trimaran.storage.operations.retries import FindRetries
from trimaran.storage.operations.schedules import ListSchedules, ScheduleList
from trimaran.storage.operations.send import Send, Sent, SentRun
from trimaran.storage.operations.settle import Claim
from trimaran.storage.operations.stuck import FindStuckMessages
from trimaran.storage.operations.timers import RunTimers, TimersRun
from trimaran.storage.operations.topics import (
    DeleteSubscription,
    DeleteTopic,
    GetRoutes,
    GetTopic,
    ListSubscriptions,
    MessageRoutes,
    PutSubscription,
    PutTopic,
    SubscriptionList,
    TopicInfo,
    TopicInfoWithUnrouted,
)
from trimaran.storage.operations.transactions import Committed, Transaction
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.deliveries import DeliveryReader
from trimaran.storage.queries.redrive import next_step
from trimaran.storage.queries.summary import dead_lettered_count, next_timer_ms
from trimaran.storage.records import Placed, Routed
from trimaran.storage.records.queues import Losses
from trimaran.storage.work import losses

ACCESS_KEYS_MAX, MERGED_MAX, RECEIVE_BYTES, LOOK_SEGMENTS_MAX, INDEXING_MAX = 3, 8, 60, 3, 4
SOFT_MAX_BYTES, KEYS_BYTES_MAX = KEY_BYTES, 2 * KEY_BYTES  # one key, and two more
ROUTES_MS = 150_000
HISTORY_MS, HISTORIES_MAX, EVENTS_MAX = 150_000, 3, 5
TOPICS = ("t", "t.fifo")
NAMES = ("a", "b", "b.fifo", "c", "none", "dead", "dead.fifo")
SMALL = {
    "rules.idempotency.KEYS_BYTES_SOFT_MAX": SOFT_MAX_BYTES,
    "rules.idempotency.KEYS_BYTES_MAX": KEYS_BYTES_MAX,
    "rules.access_keys.ACCESS_KEYS_MAX": ACCESS_KEYS_MAX,
    "rules.registrations.REGISTRATIONS_MAX": REGISTRATIONS_MAX,
    "rules.backlog.SWEEP_STEPS": 1000,  # raised instead: the model applies a changed limit at once
    "rules.dedup.UNIQUE_CHECKS_MAX": UNIQUE_CHECKS_MAX,
    "rules.send.CHUNK_MESSAGES_MAX": MERGED_MAX,
    "rules.publish.ROUTES_MS": ROUTES_MS,
    "work.identifiers.APPENDED_IDS_MAX": 3,
    "work.history.HISTORY_MS": HISTORY_MS,
    "work.history.HISTORIES_MAX": HISTORIES_MAX,
    "work.history.EVENTS_MAX": EVENTS_MAX,
    "queries.queues.OLDEST_LOOKED_AT": 1000,
    "rules.receive.RECEIVE_BYTES_MAX": RECEIVE_BYTES,
    "queries.messages.RECEIVE_BYTES_MAX": RECEIVE_BYTES,
    "rules.redrive.REDRIVES_MAX": REDRIVES_MAX,
    "queries.redrive.REDRIVE_LOOK_SEGMENTS_MAX": LOOK_SEGMENTS_MAX,
    "rules.filter_indexes.FILTER_INDEXES_MAX": FILTER_INDEXES_MAX,
    "rules.filter_indexes.FILTER_INDEX_WINDOW_MS": WINDOW_MS,
    "filters.indexer.INDEXING_MESSAGES_MAX": INDEXING_MAX,
}
"""Lowered limits that a short test can reach."""

Proposal = tuple[int, int, Operation, list[Body]]


def tokens_of(outcome: Received) -> list[int]:
    """The token of each delivery."""
    return outcome.tokens or [outcome.token] * len(outcome.deliveries)


class ModelComparison(RuleBasedStateMachine):
    """Both stores, the model, and the operations submitted so far."""

    def prepare(self, queues_max: int = 3, level: int = LEVEL_MAX) -> None:
        """Create empty stores and an empty model."""
        self.first_level = level
        self.temporary = quick_directory()
        self.patches = ExitStack()
        for name, value in {**SMALL, "rules.queues.QUEUES_MAX": queues_max}.items():
            self.patches.enter_context(patch(f"trimaran.storage.{name}", value))
        self.places = [Place(kind, Path(self.temporary.name) / kind) for kind in KINDS]
        for store in self.stores:
            at_level(store, level)
        self.indexers = [Indexer(store) for store in self.stores]
        self.model = Naive(queues_max, RECEIVE_BYTES, ACCESS_KEYS_MAX)
        self.model.level = level
        self.model.keys.soft_max_bytes, self.model.keys.bytes_max = SOFT_MAX_BYTES, KEYS_BYTES_MAX
        self.now_ms = 1_000_000
        self.tokens = 0
        self.seqs = Counter[int]()
        self.pending: list[Proposal] = []
        self.history: list[Proposal] = []
        self.received: list[tuple[str, Received]] = []
        self.claims: list[tuple[str, Claim]] = []
        self.named: dict[int, tuple[str, PutSubscription]] = {}
        """Subscriptions by version."""

    def teardown(self) -> None:
        for place in getattr(self, "places", []):
            place.close()
        if hasattr(self, "patches"):
            self.patches.close()
            self.temporary.cleanup()

    @property
    def stores(self) -> list[Store]:
        return [place.store for place in self.places]

    def add(self, session: int, operation: Operation, bodies: list[Body] | None = None, *, more: bool = False) -> None:
        """Submit an operation. It is proposed immediately, unless `more` operations are to share its entry."""
        self.seqs[session] += 1
        self.pending.append((session, self.seqs[session], operation, bodies or []))
        if not more:
            self.propose()

    def publish(self, operation: Publish | Keyed, bodies: list[Body], *, more: bool = False) -> None:
        """Publish as a leader does: apply pending changes of subscriptions first, then route."""
        changes = PutTopic | DeleteTopic | PutSubscription | DeleteSubscription
        changes |= PutHttpSubscription | ConfirmHttpSubscription
        if any(isinstance(requested, changes) for _, _, requested, _ in self.pending):
            self.propose()
        self.publish_without_flush(operation, bodies, more=more)

    def publish_without_flush(self, operation: Publish | Keyed, bodies: list[Body], *, more: bool = False) -> None:
        """Route a publish by the applied state, ignoring pending operations."""
        publish = operation.inner
        topic = find_topic(self.stores[0], publish.topic)
        targets: list[Target] = []
        if topic is not None:
            table = run_to_completion(compile_subscriptions(self.stores[0], topic, Budget()))
            targets = run_to_completion(table.targets(publish, memoryview(encode_block(bodies)), Budget()))
        self.add(1, operation.with_inner(msgspec.structs.replace(publish, targets=targets)), bodies, more=more)

    def propose(self, pause_ms: int = 0, back_ms: int = 0) -> None:
        """Apply all pending operations as one entry, and compare the results."""
        self.now_ms += pause_ms
        pending, self.pending = self.pending, []
        at_ms = self.now_ms - back_ms
        before = self.ready_ids()
        items = [item(*proposal) for proposal in pending]
        outcomes, more_ready = self.apply(at_ms, items)
        self.model.now_ms = max(self.model.now_ms, at_ms)
        for (session, seq, operation, bodies), outcome in zip(pending, outcomes, strict=True):
            assert flat(outcome) == self.model.once(session, seq, operation, bodies, outcome), operation
            plain = operation.operation if isinstance(operation, Keyed) else operation
            if isinstance(outcome, Received) and isinstance(plain, Receive):
                self.received.append((plain.queue, outcome))
                self.claims += [
                    (plain.queue, Claim(token, each.message_id, each.count))
                    for token, each in zip(tokens_of(outcome), outcome.deliveries, strict=True)
                ]
        self.model.keys.end_entry()
        for name, ids in self.ready_ids().items():
            assert name in more_ready or not ids - before.get(name, set()), "waiting consumers are woken"
        self.compare()
        for name, received in self.received[-6:]:
            self.compare_bodies(name, received)
        self.history += [proposal for proposal in pending if proposal[1]]

    def compact_all(self, keep: int) -> None:
        """Truncate the log, keeping the last `keep` entries and those that hold messages."""
        for store in self.stores:
            with tick(store):
                store.keep_from(store.last_index - keep)

    def align(self) -> None:
        """Adopt the stores' choices where the order of due timers is unspecified."""
        self._align_ids()
        self._align_turns()

    def _align_turns(self) -> None:
        """A group that was blocked for a moment between two due timers may have lost its turn."""
        for name, queue in self.model.queues.items():
            record = find_queue(self.stores[0], name)
            assert record is not None
            for group, rank in queue.marks.items():
                found = self.stores[0].get(keys.group_key(record.number, group))
                assert found is not None, "a group that may be served is known"
                reported = records.decode_group(found).rank
                assert reported in (rank, queue.next_round) or rank == queue.next_round
                queue.marks[group] = reported

    def _align_ids(self) -> None:
        """Adopt the ids of messages that reached a dead-letter queue at the same time."""
        for name, queue in self.model.queues.items():
            arrived = [m for m in queue.messages if m.dead and not m.redriven and m.sent_ms == self.model.now_ms]
            if len(arrived) < 2:
                continue
            listed = [listed for listed, _ in self.browsed(self.stores[0], name)]
            dead = {each.message_id: each.about.dead for each in listed if each.about is not None}
            ids = {(d.queue, d.message_id): message_id for message_id, d in dead.items() if d is not None}
            before = {message.message_id for message in arrived}
            for message in arrived:
                assert message.dead is not None
                message.message_id = ids[message.dead.queue, message.dead.message_id]
            assert {message.message_id for message in arrived} == before
            queue.messages.sort(key=lambda message: message.message_id)

    def run_timers_once(self, steps_max: int) -> int:
        (outcome,), _ = self.apply(self.now_ms, [encode_item(0, 0, RunTimers(steps_max))])
        assert isinstance(outcome, TimersRun)
        return outcome.steps

    def apply(self, at_ms: int, items: list[bytes]) -> tuple[list[Outcome], set[str]]:
        turns = []
        for store in self.stores:
            index, payload = store.last_index + 1, encode_entry(at_ms, items)
            with tick(store):
                store.append(index, 1, payload)
                result = machine.apply(store, index, payload)
            turns.append(([(each.outcome, each.encoded) for each in result.applied], result.more_ready))
        assert turns[0] == turns[1]
        return [outcome for outcome, _ in turns[0][0]], turns[0][1]

    def scan_for_redrive(self) -> None:
        """Compute the next redrive step as the leader does, and queue it behind the pending operations."""
        self.model.now_ms = max(self.model.now_ms, self.now_ms)
        step, other = (next_step(store, self.now_ms, Budget()) for store in self.stores)
        assert step == other
        if step is not None:
            self.model.redrives.look(step)
            self.pending.append((0, 0, step, []))

    def scan_for_matches(self) -> bool:
        """Compute the next indexing step and queue it behind the pending operations. Returns whether there is one."""
        step, other = (indexer.next(Budget()) for indexer in self.indexers)
        assert step == other
        if step is None:
            return False
        record = records.decode_queue(self.stores[0].get(keys.queue_key(step.number)) or b"")
        numbers = [filter_index.number for filter_index in record.filter_indexes]
        self.model.indexing.look(self.model.queues[record.name], step, numbers)
        self.pending.append((0, 0, step, []))
        return True

    def ready_ids(self) -> dict[str, set[int]]:
        return {
            name: {message.message_id for message in queue.messages if message.state == "ready"}
            for name, queue in self.model.queues.items()
        }

    def browsed(self, store: Store, name: str) -> list[tuple[MessageInfo, Body]]:
        """Read a whole queue, page by page."""
        found: list[tuple[MessageInfo, Body]] = []
        after = 0
        while True:
            page, block = answer(store, Browse(name, after, 4))
            assert isinstance(page, MessageList)
            if not page.messages:
                return found
            bodies = [(bytes(part.body), bytes(part.properties)) for part in messages_in(block, len(page.messages))]
            found += zip(page.messages, bodies, strict=True)
            after = page.messages[-1].message_id

    def compare(self) -> None:
        memory, disk = (list(store.scan(b"")) for store in self.stores)
        assert memory == disk
        check_records(self.stores[0])
        assert [info.queue for info in listed(self.stores[0])] == sorted(self.model.queues)
        known, _ = answer(self.stores[0], ListAccessKeys())
        assert isinstance(known, AccessKeyList)
        shortest = [key.shortest() if isinstance(key, records.ExtendedAccessKey) else key for key in known.keys]
        assert shortest == sorted(self.model.access_keys.known.values(), key=lambda key: key.id)
        assert dead_lettered_count(self.stores[0]) == self.model.given_up
        links = {keys.read_link(key) for key, _ in self.stores[0].scan(keys.LINKS)}
        assert links == self.model.links.pairs | {(other, name) for name, other in self.model.links.pairs}
        for name in sorted({*NAMES, *self.model.push.targets}):
            self.compare_queue(self.stores[0], name)
        self.compare_schedules(self.stores[0])
        for resource in [f"queue:{name}" for name in NAMES] if self.model.level >= 14 else ():
            found = answer(self.stores[0], ListDependents(resource))[0].dependents
            assert found == sorted(references.dependents(self.model, resource), key=lambda each: each.resource)
        self.compare_push_targets(self.stores[0])
        self.compare_registrations(self.stores[0])
        owners = []
        while page := answer(self.stores[0], ListOwners(owners[-1].resource if owners else "", 2))[0].owners:
            owners += page
        assert owners == self.model.owners.listed()
        # compare the disk store's bodies too; its records are known to be equal
        self.compare_queue(self.stores[1], "a")
        for name in TOPICS:
            self.compare_topic(self.stores[0], name)

    def compare_queue(self, store: Store, name: str) -> None:
        info, _ = answer(store, GetQueue(name))
        queue = self.model.queues.get(name)
        if queue is None:
            assert info == Refused(refusals.QUEUE_NOT_FOUND)
            return
        assert isinstance(info, QueueInfo)
        reported = [
            (f"{each.filter_on} {each.filter}", each.used_ms, bool(each.unindexed)) for each in info.filter_indexes
        ]
        assert reported == [
            (each.filter_id, each.used_ms, self.model.indexing.end(queue, each) is not None)
            for each in queue.filter_indexes
        ]
        check_selected(store, name, self.model)
        assert losses.read(store, find_queue(store, name)) == self.last_series_of_losses(queue)
        self.compare_ages(store, queue, name)
        if not any(
            message.grouped or message.requeued for message in queue.messages
        ):  # otherwise `oldest_ms` is an estimate
            assert info.oldest_ms == queue.oldest_ms
        assert (info.throttle and msgspec.structs.astuple(info.throttle)) == queue.throttle
        assert isinstance(info, QueueInfoWithLedger) == (self.model.level >= 13)
        if isinstance(info, QueueInfoWithLedger):
            assert Counter(info.ledger.entered(info.counts)) == queue.arrivals
            assert Counter(info.ledger.left(info.counts)) == queue.departures
            assert isinstance(info, QueueInfoWithBatch) == (self.model.level >= 14)
            if isinstance(info, QueueInfoWithBatch):
                marked = Counter(msgspec.structs.asdict(info.batch_start))
                assert marked == queue.before_batch + Counter(old_dead_id=queue.old_dead_id)
            info = QueueInfo(*msgspec.structs.astuple(info)[: len(QueueInfo.__struct_fields__)])
        assert msgspec.structs.replace(info, filter_indexes=[], oldest_ms=0) == QueueInfo(
            name,
            queue.settings,
            queue.created_ms,
            queue.count("ready"),
            queue.count("leased"),
            queue.count("delayed"),
            queue.bytes,
            queue.count("dead"),
            queue.changed_ms,
            queue.active,
            counts=queue.counts,
            last_id=queue.next_id - 1,
        )
        assert self.browsed(store, name) == [(listed_as(m), m.content) for m in queue.messages]
        assert in_order([message.message_id for message in queue.messages])
        for message_id in [*queue.ended][-8:]:
            self.compare_final_state(store, queue, GetMessage(name, message_id))
        for message_id in {edge for ids in queue.skipped if ids for edge in (ids[0], ids[-1])}:
            assert answer(store, GetMessage(name, message_id))[0].final_state.what == "forgotten"
        self.compare_notes(store, queue, name)
        for message in [each for each in queue.messages if each.attempts or each.dead or each.redriven][-8:]:
            history, _ = answer(store, GetHistory(name, message.message_id))
            assert getattr(history, "traceback", "") == message.traceback
        self.compare_origins(store, queue, name)
        clock_ms = records.decode_shard(store.get(keys.SHARD_KEY)).clock_ms
        found, _ = answer(store, FindRetries(name, clock_ms))
        assert (
            sorted(first + offset for first, count in found.runs for offset in range(count))
            == [message.message_id for message in queue.messages if message.waits_for_retry(clock_ms)]
            or self.first_level < 8
        ), "the timers of level 7 are in another lane"
        tasks, _ = answer(store, ListRedrives(name))
        assert isinstance(tasks, RedriveTasks)
        expected = [(number, *task.reported()) for number, task in self.model.redrives.of(queue).items()]
        assert [(each.redrive.task, *summary_of(each.redrive)) for each in tasks.tasks] == expected[::-1]

    def last_series_of_losses(self, queue: Queue) -> Losses | None:
        if not queue.losses:
            return None
        acked, first_ms = queue.losses[0]
        if self.model.level < 12 and acked != queue.counts.acked:
            return None
        return Losses(acked, len(queue.losses), first_ms, queue.losses[-1][1])

    def compare_ages(self, store: Store, queue: Queue, name: str) -> None:
        """A reported age is never too high. It is too low only if another message of its chunk became due later."""
        if self.model.level < 12:
            return
        found, _ = answer(store, FindStuckMessages([name], 0))
        for reported in found.oldest[name]:
            (message,) = (each for each in queue.messages if each.message_id == reported.message_id)
            assert reported.since_ms >= (message.first_due_ms or message.sent_ms)
            assert reported.since_ms in {message.sent_ms, *self.model.lifetimes.first_dues_ms}

    def compare_origins(self, store: Store, queue: Queue, name: str) -> None:
        found = {}
        while runs := answer(store, ListOrigins(name, max(found, default=0), 40))[0].runs:
            for run in runs:
                found |= {
                    run.message_id + offset: (run.state, run.origin and run.origin.behind(offset))
                    for offset in range(run.count)
                }
        assert {message_id: each for message_id, each in found.items() if each[0] != "gone"} == {
            message.message_id: (message.state, message.origin_in(name)) for message in queue.messages
        }

    def compare_final_state(self, store: Store, queue: Queue, query: GetMessage) -> None:
        """The final state of a removed message is either correct or reported as forgotten."""
        reported, _ = answer(store, query)
        assert isinstance(reported, Refused)
        assert reported.final_state is not None
        what, at_ms, why = queue.ended[query.message_id]
        if reported.final_state.what != "forgotten":
            assert (reported.final_state.what, reported.final_state.at_ms or at_ms, reported.final_state.why) == (
                what,
                at_ms,
                why,
            )

    def compare_notes(self, store: Store, queue: Queue, name: str) -> None:
        """A note is returned while its message exists, and then as long as the history does."""
        states = {message.message_id: message.state for message in queue.messages}
        for message_id, (note, sender) in [*queue.notes.items()][-8:]:
            reported, _ = answer(store, AwaitCompletion(name, message_id))
            assert isinstance(reported, MessageStatus)
            assert reported.state == states.get(message_id, "")
            if reported.note is None and message_id not in states:
                assert isinstance(answer(store, GetHistory(name, message_id))[0], Refused), "history outlives notes"
            else:
                assert reported.note == note
                for key in "AB":
                    asked, _ = answer(store, AwaitCompletion(name, message_id, sender=key))
                    assert asked == (reported if sender in ("", key) else Refused(RESULT_FORBIDDEN))
        live = [message.message_id for message in queue.messages if message.options.key == "k"]
        last, _ = answer(store, AwaitCompletion(name, 0, "k"))
        if isinstance(last, MessageStatus) and last.state:
            assert last.message_id == live[-1]
        elif isinstance(last, MessageStatus):
            assert queue.had_key[last.message_id] == "k"
            assert last.message_id > max(live, default=0)
        else:
            assert not live

    def compare_push_targets(self, store: Store) -> None:
        page, _ = answer(store, ListPushTargets())
        assert [(each.target.queue, each.target) for each in page.targets] == sorted(self.model.push.targets.items())
        assert answer(store, GetPushVersion())[0].version == self.model.push.version

    def compare_registrations(self, store: Store) -> None:
        kinds: tuple[Kind, ...] = ("producer", "consumer")
        for kind in kinds:
            reported, _ = answer(store, ListRegistrations(kind))
            known = self.model.registrations.known
            assert reported == RegistrationList([known[key] for key in sorted(known) if key[0] == kind])

    def compare_schedules(self, store: Store) -> None:
        found: list[records.Schedule] = []
        for _ in range(len(self.model.schedules.known) + 1):
            reported, _ = answer(store, ListSchedules(found[-1].name if found else ""))
            assert isinstance(reported, ScheduleList)
            found += reported.schedules
        assert [schedule.name for schedule in found] == sorted(self.model.schedules.known)
        for schedule in found:
            expected = self.model.schedules.known[schedule.name]
            for field in expected.__dict__:
                if field != "last":
                    assert getattr(schedule, field) == getattr(expected, field), field
            assert schedule.last_id == (expected.last[1] if expected.last else 0)

    def compare_topic(self, store: Store, name: str) -> None:
        reported, _ = answer(store, GetTopic(name))
        topic = self.model.topics.known.get(name)
        if topic is None:
            assert reported == Refused(refusals.TOPIC_NOT_FOUND)
            return
        subscriptions, labels = len(topic.subscriptions), topic.labels
        published = topic.next_id - self.model.restores.first_id - topic.earlier_ids - topic.duplicates
        expected = TopicInfo(name, topic.fifo, topic.created_ms, subscriptions, published, labels)
        if self.model.level >= 13:
            expected = TopicInfoWithUnrouted(*msgspec.structs.astuple(expected), topic.unrouted)
        assert reported == expected
        listed, _ = answer(store, ListSubscriptions(name))
        assert isinstance(listed, SubscriptionList)
        assert [(each.name, each.queue, each.pattern, each.dead_letter_queue) for each in listed.subscriptions] == [
            (each.name, each.queue, each.pattern, each.dead_letter_queue)
            for _, each in sorted(topic.subscriptions.items())
        ]
        topic.versions = {each.name: each.version for each in listed.subscriptions}
        for each in listed.subscriptions:
            subscription = name, topic.subscriptions[each.name]
            assert self.named.setdefault(each.version, subscription) == subscription, "a version names one state"
        for message_id, at_ms, routed in topic.routes[-12:]:
            reported, _ = answer(store, GetRoutes(name, message_id))
            assert reported == MessageRoutes(at_ms, routed)
        assert answer(store, GetRoutes(name, topic.next_id))[0] == Refused(refusals.ROUTES_NOT_FOUND)

    def compare_bodies(self, name: str, outcome: Received) -> None:
        """However late a receive is answered, it returns the bodies of the messages still leased under its token."""
        claimed = [
            (delivery.message_id + position, token)
            for token, delivery in zip(tokens_of(outcome), outcome.deliveries, strict=True)
            for position in range(delivery.count)
        ]
        queue = self.model.queues.get(name)
        known = {(m.message_id, m.token): m for m in queue.messages} if queue else {}
        held = [known[claim] for claim in claimed if claim in known]
        for store in self.stores:
            received, block = DeliveryReader(store).received(name, outcome)
            reported = [
                (delivery.message_id + position, delivery.attempt, delivery.sent_ms)
                for delivery in received.deliveries
                for position in range(delivery.count)
            ]
            assert reported == [(m.message_id, m.attempts, m.sent_ms) for m in held]
            bodies = (
                [(bytes(part.body), bytes(part.properties)) for part in messages_in(block, len(held))] if held else []
            )
            assert bodies == [m.content for m in held]

    def run_all_timers(self, pause_ms: int, steps_max: int) -> None:
        """Advance the clock, run all due timers, and compare."""
        self.now_ms += pause_ms
        self.model.now_ms = max(self.model.now_ms, self.now_ms)
        for _ in range(1000):
            if self.run_timers_once(steps_max) == 0:
                break
        else:
            raise AssertionError("timers do not end")
        self.model.all_that_is_due()
        for topic in self.model.topics.known.values():
            topic.routes = [each for each in topic.routes if each[1] + ROUTES_MS > self.model.now_ms]
        self.align()
        self.compare()
        due_ms = next_timer_ms(self.stores[0])
        assert due_ms is None or due_ms > self.now_ms

    def keys_due(self) -> dict[bytes, int]:
        """Return the expiry time of each idempotency key."""
        store, due = self.stores[0], dict[bytes, int]()
        for due_ms, kind, subject in timers_of(store):
            if kind == keys.TIMER_KEYS:
                used = store.get(keys.idempotency_batch_key(subject)) or b""
                due.update((key, due_ms) for key, _ in struct.iter_unpack(">16sI", used))
        return due

    def held(self) -> list[tuple[str, Claim]]:
        """The runs of messages that are leased now."""
        return [
            (name, Claim(message.token, message.message_id, 1 + following(queue.messages[position:])))
            for name, queue in self.model.queues.items()
            for position, message in enumerate(queue.messages)
            if message.token
        ]

    def drawn(self, claims: list[Claim], data: st.DataObject) -> list[Claim]:
        return data.draw(st.lists(st.sampled_from(claims), min_size=1, max_size=3))

    def part(self, claim: Claim, data: st.DataObject) -> Claim:
        return Claim(claim.token, claim.message_id, data.draw(st.integers(1, claim.count)))


def flat(outcome: Outcome) -> Outcome:
    """Return the outcome with one run per message, as the model reports it."""
    if isinstance(outcome, Committed):
        return Committed(list(map(flat, outcome.outcomes)))
    if isinstance(outcome, Published):
        routed = [Routed(each.subscription, each.queue, one_by_one(each.placed)) for each in outcome.routed]
        return msgspec.structs.replace(outcome, routed=routed)
    if not isinstance(outcome, Sent):
        return outcome
    runs = [
        SentRun(run.message_id + position, 1, run.duplicate, run.sent_ms)
        for run in outcome.runs
        for position in range(run.count)
    ]
    return msgspec.structs.replace(outcome, runs=runs)


def one_by_one(placed: list[Placed]) -> list[Placed]:
    """Split runs of placed messages into single messages."""
    return [Placed(run.first + n, 1, run.message_id + n, run.duplicate) for run in placed for n in range(run.count)]


def item(session: int, seq: int, operation: Operation, bodies: list[Body]) -> bytes:
    """Encode a proposal as a log item."""
    plain = operation.operation if isinstance(operation, Keyed) else operation
    if not isinstance(plain, Transaction):
        return encode_item(session, seq, operation, encode_block(bodies) if bodies else b"")
    blocks, rest = [], list(bodies)
    for step in plain.steps:
        if isinstance(step, Send):
            blocks.append(encode_block([rest.pop(0) for _ in range(step.count)]))
    plain = msgspec.structs.replace(plain, block_bytes=[len(block) for block in blocks])
    whole = msgspec.structs.replace(operation, operation=plain) if isinstance(operation, Keyed) else plain
    return encode_item(session, seq, whole, b"".join(blocks))


def listed_as(message: Message) -> MessageInfo:
    """A message of the model as the queries list it."""
    options = message.options
    about = MessageMetadata(
        options.priority,
        options.group,
        options.key,
        options.dedup_id,
        message.expires_ms,
        message.first_ms,
        None if message.redriven else message.dead,
        message.topic,
        message.publish_id,
        options.schedule,
        options.occurrence_ms,
        options.producer,
    )
    return MessageInfo(
        message.message_id,
        message.state,
        message.attempts,
        message.sent_ms,
        max(message.due_ms, 0),
        message.last_ms,
        message.consumer,
        None if about == MessageMetadata() else about,
    )


def following(messages: list[Message]) -> int:
    """Count the messages directly after the first that share its lease."""
    first = messages[0]
    count = 0
    for message in messages[1:]:
        if message.token != first.token or message.message_id != first.message_id + count + 1:
            break
        count += 1
    return count


def listed(store: Store) -> list[QueueInfo]:
    """Every queue, page by page."""
    found: list[QueueInfo] = []
    while True:
        page, _ = answer(store, ListQueues(found[-1].queue if found else "", 2))
        assert isinstance(page, QueueList)
        if not page.queues:
            return found
        found += page.queues
