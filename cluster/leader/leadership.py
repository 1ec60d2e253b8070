"""Serves the gateways' requests for one term in which this replica is the leader.

    requests → reads wait for a majority, receives for messages, all others for the next entry
    → one entry with these requests and the scheduled work that is due → outcomes are sent to the gateways

A `Leadership` is created at the start of the term and dropped at its end, together with all requests that it still
holds. The outcome of its proposed entries is then unknown here, and the gateways resend those requests to the next
leader with the same ids.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from math import inf

import msgspec

from trimaran.cluster.leader.completion_waiters import CompletionWaiters, deadline_s
from trimaran.cluster.leader.costly_requests import CostlyRequests
from trimaran.cluster.leader.disk_space import (
    HANDOVER_BACKOFF_S,
    STORE_FULL,
    ClusterDiskSpace,
    without_notes,
)
from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.leader.filter_indexes import Indexing
from trimaran.cluster.leader.matching import Matching
from trimaran.cluster.leader.member_changes import MemberChanges
from trimaran.cluster.leader.outcome_buffer import OutcomeBuffer
from trimaran.cluster.leader.reads import Reads
from trimaran.cluster.leader.receives import Receives
from trimaran.cluster.leader.scheduled_work import ScheduledWork
from trimaran.cluster.leader.schedules import Occurrences
from trimaran.cluster.leader.topic_routing import Router
from trimaran.cluster.metrics import ReplicaMetrics
from trimaran.cluster.presence import Consumer
from trimaran.cluster.raft.clock import ClusterClock
from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.tuning import Tuning
from trimaran.storage.base.protocols import Store
from trimaran.storage.filters.budget import Resumable
from trimaran.storage.limits import ENTRY_BYTES_MAX, ENTRY_COST_MAX
from trimaran.storage.lookup import find_queue, spread
from trimaran.storage.machine import EntryResult
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import (
    Forget,
    Keyed,
    Operation,
    Outcome,
    decode_outcome,
    encode_entry,
    encode_item,
    is_query,
)
from trimaran.storage.operations.receive import Received
from trimaran.storage.operations.redrive import PreviewRedrive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import RegistrationList
from trimaran.storage.operations.search import AbandonedLeases, FindAbandonedLeases, ListWaiting, WaitingList
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.topics import PreviewPublish
from trimaran.storage.operations.traits import QueueLayout
from trimaran.storage.placement import find_ownership
from trimaran.storage.queries import redrive, topics
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.deliveries import DeliveryReader
from trimaran.storage.queries.origins import with_origins
from trimaran.storage.queries.shards import is_misrouted
from trimaran.storage.queries.summary import find_idempotency_record


class _Proposal(msgspec.Struct):
    requests: list[GatewayRequest | None]
    """The request for each of the entry's operations, or None for the leader's own operations."""
    proposed_s: float


class _EntryDraft(msgspec.Struct):
    """The log entry that is being filled: the requests chosen so far, and the remaining budgets of bytes and cost."""

    requests: list[GatewayRequest]
    bytes_left: int
    cost_left: int


class _RetryLookup(GatewayRequest, kw_only=True):
    """A read that checks whether a refused request is the retry of an earlier success (see `Leadership._refuse`)."""

    refusal: Refused
    """The refusal to send if the request turns out not to be the retry of an earlier success."""


class Leadership:
    """The leader's state for one term. Only `submit` may be called between ticks."""

    def __init__(
        self,
        engine: Engine,
        store: Store,
        clock: ClusterClock,
        outcomes: OutcomeBuffer,
        disk_space: ClusterDiskSpace,
        *,
        monotonic: Callable[[], float],
        metrics: ReplicaMetrics,
        tuning: Tuning,
        check_level: Callable[[Operation], Outcome | None],
        is_subscribed: Callable[[Consumer], bool],
        is_announced: Callable[[Consumer], bool],
    ) -> None:
        """`check_level` returns the outcome of a request that the cluster's level decides on its own, or None."""
        self._check_level = check_level
        self._is_announced = is_announced
        self.term = engine.core.current_term
        self._engine = engine
        self._store = store
        self._clock = clock
        self._outcomes = outcomes
        self._disk_space = disk_space
        self._monotonic = monotonic
        self._metrics = metrics
        self._tuning = tuning
        self._pending: OrderedDict[tuple[int, int], GatewayRequest] = OrderedDict()
        """Requests that are waiting for an entry, by (session, seq). A resent request replaces the earlier copy."""
        self._retry_lookups: list[_RetryLookup] = []
        """Lookups that have not started yet. Each checks whether a refused request is the retry of a success."""
        self._costly = CostlyRequests()
        self._layout = QueueLayout(partial(_has_per_message_cost, store), partial(spread, store))
        self._forgets: dict[int, bytes | memoryview] = {}
        self._proposals: dict[int, _Proposal] = {}
        self._data_entries: set[int] = set()
        """Indexes of the proposed entries that contain only data operations."""
        self._refreshed_index = 0
        """The applied index at which the scheduled work was last refreshed."""
        self._due_ms = inf
        self.lingers_until_s = -inf
        """Time until which nothing is proposed, unless the entries in flight are applied first (`Tuning.linger_s`)."""
        self._next_handover_s = monotonic() + HANDOVER_BACKOFF_S if engine.elections.was_forced else -inf
        """Earliest time at which this replica hands over because its disk is nearly full."""
        self._matching = Matching(monotonic)
        self._router = Router(store, self._matching)
        self._indexing = Indexing(store, self._matching)
        occurrences = Occurrences(store, self._router, self._matching)
        self._scheduled_work = ScheduledWork(store, occurrences, self._indexing, self._matching)
        self._ownership = find_ownership(store)
        self._reads = Reads(engine.leader_role, engine.log, outcomes, monotonic, self._answer)
        self.receives = Receives(store, clock, monotonic, self._indexing, is_subscribed)
        self.completion_waiters = CompletionWaiters()
        new_until_s = monotonic() + tuning.election_min_s
        self.changes = MemberChanges(engine, lambda: monotonic() < new_until_s)

    def submit(self, requests: Iterable[GatewayRequest]) -> None:
        """Accept a gateway's requests."""
        for request in requests:
            if type(request.operation) is Forget:
                self._forgets[request.session] = request.raw
            elif is_query(request.operation):
                self._reads.add(request)
                self.lingers_until_s = -inf  # a read needs a tick now
            else:
                self._enqueue(request)
                if len(request.raw) >= self._tuning.batch_bytes:
                    self.lingers_until_s = -inf  # the request is large enough to fill an entry by itself

    def heard_from(self, gateway: object) -> None:
        """Record that a gateway responds, and continue the receives that were suspended while it was silent."""
        for request in self.receives.resume(gateway):
            self._pending.setdefault((request.session, request.seq), request)

    def _enqueue(self, request: GatewayRequest) -> None:
        self._pending[request.session, request.seq] = request

    def cancel(self, session: int, seq: int) -> None:
        """Drop a request that its gateway has cancelled, unless it has already been proposed."""
        if not self.receives.dispatcher.cancel(session, seq) and self.completion_waiters.cancel(session, seq) is None:
            self._reads.cancel(session, seq)
            self._matching.cancel((session, seq))
            self._pending.pop((session, seq), None)
            self._costly.cancel(session, seq)

    def hand_over_if_disk_full(self, now_s: float) -> None:
        """Hand over to a replica with free disk space if this one has none, so that sends are delayed, not refused."""
        if now_s < self._next_handover_s or not self._disk_space.is_confirmed_full(now_s):
            return
        target = self._disk_space.transfer_target(
            self._engine.memberships.latest.voters, self._engine.leader_role.handover_candidates, now_s
        )
        if target is not None:
            self._next_handover_s = now_s + HANDOVER_BACKOFF_S
            self._engine.leader_role.transfer(target, cause="no_room")

    # --- proposing ----------------------------------------------------------------------------------------------------

    @property
    def has_only_data_entries(self) -> bool:
        """Whether all unapplied entries contain only data operations, so that short ticks may apply them."""
        return self._engine.journal.last_index - self._engine.log.applied_index == len(self._data_entries)

    def refresh_scheduled_work(self) -> None:
        """Recompute the scheduled work. Short ticks track new timers, but not the other effects of data operations."""
        if self._refreshed_index != self._engine.log.applied_index:
            self._refreshed_index = self._engine.log.applied_index
            self._scheduled_work.invalidate()

    def propose(self, now_s: float) -> None:
        """Propose one entry with all requests that can run now, and the scheduled work that is due."""
        if now_s < self.lingers_until_s:
            return
        at_ms = self._clock.now_ms()
        is_work_due = self._scheduled_work.next_ms() <= at_ms
        if not (self._has_pending or is_work_due or self.receives.are_due(now_s, at_ms)):
            return
        is_full = not self._disk_space.may_accept_data(self._engine.memberships.latest.voters, now_s)
        requests = self._due_requests(now_s, at_ms, is_full)
        items: list[bytes | memoryview] = [*self._scheduled_work.due(at_ms, STORE_FULL if is_full else "")]
        if not (requests or items):
            return
        is_data_entry = not items and all(request.operation.inner.only_moves_messages for request in requests)
        items.extend(self._forgets.values())
        self._forgets.clear()
        owners: list[GatewayRequest | None] = [None] * len(items)
        items.extend(map(self._indexing.log_item, requests))
        owners.extend(requests)
        index = self._engine.leader_role.propose(encode_entry(at_ms, items))
        self._proposals[index] = _Proposal(owners, self._monotonic())
        if is_data_entry:
            self._data_entries.add(index)
        if not self._has_pending:
            self.lingers_until_s = now_s + self._tuning.linger_s

    @property
    def has_lingering_requests(self) -> bool:
        """Whether requests are waiting for the entries in flight to be applied."""
        return bool(self._pending) and self._monotonic() < self.lingers_until_s

    @property
    def _has_pending(self) -> bool:
        """Whether any requests are waiting for an entry, or for filter matching."""
        return bool(self._pending or self._costly.is_due or self._matching.is_due or self._router.routed)

    def _due_requests(self, now_s: float, at_ms: int, is_full: bool) -> list[GatewayRequest]:
        """Return the requests to propose now, in order of arrival but with the receives last.

        Receives for which no message is ready are parked instead, and costly requests wait for their turn.
        """
        chosen = self.receives.wake(ENTRY_COST_MAX)
        woken_bytes = sum([len(request.raw) for request in chosen])
        reserved_bytes = self._costly.next_bytes
        draft = _EntryDraft(chosen, ENTRY_BYTES_MAX - reserved_bytes - woken_bytes, ENTRY_COST_MAX - len(chosen))
        self._choose_pending(draft, now_s, is_full)
        self._scheduled_work.start_searches(at_ms)
        self._matching.run()
        if self._router.routed:
            self._choose_routed(draft)
        last_index = self._engine.journal.last_index
        self._costly.fill(chosen, last_index + 1, draft.cost_left, draft.bytes_left + reserved_bytes)
        # Receives go last, so that they can take the messages of all sends in this entry. Suppose that a receive came
        # before a send to the same queue. The receive could not take the messages of that send. But the dispatcher
        # counts those messages as claimed by the receive, and would wake no waiting receive for them. The messages
        # would be delayed until the next entry.
        chosen.sort(key=lambda request: request.receive is not None)
        if self.receives.dispatcher:
            sends = [inner for request in chosen if type(inner := request.operation.inner) is Send]
            chosen += self.receives.served_by(sends, draft.cost_left)
        if self.receives.dispatcher.may_time_out(now_s):
            self._reads.add_all(self.receives.pop_timed_out(now_s, last_index))
        if self._retry_lookups:
            # Each lookup checks whether a refused request is the retry of an attempt that succeeded. That attempt may
            # be in the entry that is about to be proposed, so the lookups wait until that entry is applied.
            self._start_retry_lookups(after_index=last_index + 1 if chosen else last_index)
        return chosen

    def _choose_pending(self, draft: _EntryDraft, now_s: float, is_full: bool) -> None:
        """Move pending requests into `draft` until the draft is full.

        A request that cannot enter the log now is either answered at once or put on a waiting list.

        The loop runs once for every request that changes the state. Its steps are written inline to avoid the cost of
        function calls.
        """
        chosen = draft.requests
        while self._pending:
            request = next(iter(self._pending.values()))
            cost = request.operation.cost(self._layout)
            costly_line = self._costly.line_of(request, cost)
            # The first request of an entry is always taken, however large it is.
            if costly_line is None and chosen and (draft.bytes_left < len(request.raw) or draft.cost_left < cost):
                break
            del self._pending[request.session, request.seq]

            # Some requests are answered at once, and never enter the log.
            if (decided := self._check_level(request.operation)) is not None:
                self._outcomes.reply(request, decided)
                continue
            if request.is_damaged:
                self._refuse(request, Refused(refusals.DAMAGED))
                continue
            if is_full and request.operation.adds_data:
                self._refuse(request, Refused(STORE_FULL, self._disk_space.reserve_bytes))
                continue
            if is_full and (stripped := without_notes(request.operation)) is not request.operation:
                request.operation = stripped
                request.raw = encode_item(request.session, request.seq, stripped)

            # Some requests must wait before they enter the log. A receive waits for messages. A publish waits until its
            # target queues are known. A costly request waits for its queue's turn in a round-robin over the queues.
            receive = request.receive
            if receive is not None:
                if self.receives.suspend_if_silent(request):
                    continue
                if self._has_moved(receive.queue):
                    self.receives.dispatcher.claim(receive.queue, receive.messages_max, receive.filter_id)
                elif self.receives.must_wait(request, receive, now_s):
                    continue
            if self._router.submit(request):
                continue
            if costly_line is not None:
                self._costly.add(costly_line, request, cost)
                continue

            chosen.append(request)
            draft.bytes_left -= len(request.raw)
            draft.cost_left -= cost

    def _choose_routed(self, draft: _EntryDraft) -> None:
        """Move the publishes whose target queues have been determined into `draft`, until the draft is full."""
        routed = self._router.routed
        while routed:
            request, refusal = routed[0]
            cost = request.operation.cost(self._layout)
            if draft.requests and (draft.bytes_left < len(request.raw) or draft.cost_left < cost):
                break
            routed.popleft()
            if refusal is not None:
                self._refuse(request, refusal)
                continue
            draft.requests.append(request)
            draft.bytes_left -= len(request.raw)
            draft.cost_left -= cost

    def _refuse(self, request: GatewayRequest, refusal: Refused) -> None:
        """Refuse a request without writing it to the Raft log, unless it is the retry of a request that has succeeded.

        A retry with an idempotency key must get the outcome of the first attempt, even if the disk has filled up since
        that attempt. Normally the state machine looks up the key when it applies the request. A refused request is
        never applied, so the leader looks up the key with a separate read.
        """
        # A receive is refused even if it is a retry. The stored outcome of a receive lacks the message bodies, so that
        # outcome is not enough to answer the retry.
        if not request.key or request.receive is not None:
            self._outcomes.reply(request, refusal)
            return
        lookup = _RetryLookup(
            gateway=request.gateway,
            session=request.session,
            seq=request.seq,
            operation=request.operation,
            raw=b"",  # the encoded request is not needed, and would keep its whole frame in memory
            arrived_s=request.arrived_s,
            index=request.index,
            refusal=refusal,
        )
        self._retry_lookups.append(lookup)

    def _start_retry_lookups(self, after_index: int) -> None:
        """Queue the lookups of idempotency keys as reads that run once the log entry `after_index` has been applied."""
        while self._retry_lookups:
            lookup = self._retry_lookups.pop()
            lookup.index = after_index
            self._reads.add(lookup)

    def _has_moved(self, queue: str) -> bool:
        """Whether the queue now belongs to another shard.

        A receive for such a queue is not refused at once: it enters this shard's Raft log, and is refused when it is
        applied. The reason is that the gateway may have sent the receive more than once. Only a refusal through the log
        proves that none of these attempts has taken effect in this shard. With that proof, the gateway can safely send
        the receive to the other shard.
        """
        return self._ownership is not None and not self._ownership.owns(queue)

    def applied(self, index: int, term: int, result: EntryResult) -> None:
        """Respond to the requests in an applied entry, and to receives that were waiting for a queue that it
        deleted.
        """
        if result.is_placement_changed:
            self._ownership = find_ownership(self._store)
        for change in result.subscription_changes:
            self._router.note_change(change)
        self._conclude(index, term, result)
        if result.is_placement_changed:
            self._release_moved()
        for queue in result.deleted:
            for request in self.receives.dispatcher.take_all(queue):
                self._outcomes.reply(request, Refused(refusals.QUEUE_NOT_FOUND))

    def _release_moved(self) -> None:
        """End the waits for queues that have been fenced, so that the gateways repeat them in the new shard."""
        dispatcher = self.receives.dispatcher
        for queue in filter(self._has_moved, dispatcher.queues):
            for request in dispatcher.take_all(queue):
                self._enqueue(request)
        self._reads.add_all(self.completion_waiters.pop_unless(lambda queue: not self._has_moved(queue)))

    def _conclude(self, index: int, term: int, result: EntryResult) -> None:
        self.receives.recheck_queues(result.more_ready)
        if result.ended and self.completion_waiters:
            self._reads.add_all(self.completion_waiters.pop_completed(result.ended))
        if index not in self._data_entries:
            self._scheduled_work.invalidate()
        self._scheduled_work.work_added(result.due_ms)
        self._data_entries.discard(index)
        self._costly.applied(index)
        proposal = self._proposals.pop(index, None)
        if not self._proposals:
            self.lingers_until_s = -inf
        if proposal is None or term != self.term:
            return
        self._metrics.replications.observe(self._monotonic() - proposal.proposed_s)
        self._metrics.operations += len(proposal.requests)
        deliverer = DeliveryReader(self._store)
        for request, applied in zip(proposal.requests, result.applied, strict=True):
            if request is None:
                self._scheduled_work.done(applied.item.operation)
                continue
            receive = request.receive
            outcome = applied.outcome
            if request.origin is not None and type(outcome) is Refused and outcome.code == refusals.TARGETS_CHANGED:
                self._router.submit(request.origin)
                continue
            if receive is not None:
                self.receives.release_claim(receive)
            if receive is None or type(outcome) is not Received or receive.only_wait:
                self._outcomes.reply(request, outcome, applied.replaced, applied.encoded)
            elif outcome.deliveries:
                held, block = deliverer.received(receive.queue, outcome)
                if receive.push_version:
                    held = with_origins(self._store, receive.queue, held)
                self._outcomes.reply(request, held, block, applied.encoded if held is outcome else b"")
                for retry in self.receives.dispatcher.pop_by_key(request.key):
                    self._enqueue(retry)
            elif self._has_moved(receive.queue):
                self._enqueue(request)
            else:
                self.receives.park(request, receive)
        for nack in deliverer.garbled:
            self._scheduled_work.dead_letter(nack)

    # --- reads --------------------------------------------------------------------------------------------------------

    @property
    def has_reads_due(self) -> bool:
        """Whether `answer_reads` would answer a waiting query."""
        return self._reads.are_due

    def answer_reads(self) -> None:
        """Answer the queries that are ready, and the waiting requests that have timed out."""
        if self.completion_waiters:
            self._reads.add_all(self.completion_waiters.pop_timed_out(self._monotonic()))
        self._reads.answer()

    def _answer(self, request: GatewayRequest) -> bool:
        """Answer a read from the applied state. Return False if it must wait longer."""
        receive = request.receive
        operation = request.operation
        if type(request) is _RetryLookup:
            self._outcomes.reply(request, _first_outcome(self._store, request) or request.refusal)
        elif (decided := self._check_level(operation)) is not None:
            self._outcomes.reply(request, decided)
        elif receive is not None and self._has_moved(receive.queue):
            self._enqueue(request)
        elif isinstance(operation, PreviewPublish | PreviewRedrive) and not is_misrouted(self._store, operation):
            line = f"dry run {operation.topic if isinstance(operation, PreviewPublish) else operation.queue}"
            self._matching.add(line, self._dry_run(request, operation), (request.session, request.seq))
        elif type(operation) is FindAbandonedLeases:
            self._outcomes.reply(request, self._find_abandoned_leases(operation))
        elif receive is None:
            assert is_query(request.operation)
            outcome, block = answer(self._store, request.operation)
            awaited_id = None if type(outcome) is Refused else operation.awaited_id(outcome)
            if awaited_id is not None and self._monotonic() < deadline_s(request):
                self.completion_waiters.park(request, awaited_id)
                return True
            if type(outcome) is RegistrationList:
                waiting = self.receives.dispatcher.count_by_consumer()
                outcome = RegistrationList(
                    outcome.registrations, [waiting[party.id] for party in outcome.registrations]
                )
            elif type(operation) is ListWaiting and type(outcome) is WaitingList:
                outcome = self.receives.dispatcher.waiting(operation.queue, self._monotonic())
            self._outcomes.reply(request, outcome, block)
        elif self.receives.awaits_indexing(request, receive):
            return False
        elif find_queue(self._store, receive.queue) is None:
            self._outcomes.reply(request, Refused(refusals.QUEUE_NOT_FOUND))
        elif self.receives.may_take(receive) or self.receives.is_remembered(request):
            self._enqueue(request)
        elif receive.filter and self.receives.dispatcher.is_claimed(receive.queue, receive.filter_id):
            # Another receive has claimed the newly indexed messages. It may leave some of them, so this receive waits.
            self.receives.park(request, receive)
        else:
            self._outcomes.reply(request, self._indexing.empty_outcome(request))
        return True

    def _find_abandoned_leases(self, query: FindAbandonedLeases) -> Outcome:
        present = {name for name in query.consumers if self._is_announced((query.queue, name))}
        absent = [name for name in query.consumers if name not in present]
        found, _ = answer(self._store, FindAbandonedLeases(query.queue, absent, query.start))
        return msgspec.structs.replace(found, present=sorted(present)) if isinstance(found, AbandonedLeases) else found

    def _dry_run(self, request: GatewayRequest, query: PreviewPublish | PreviewRedrive) -> Resumable[None]:
        """Answer a dry run, which matches messages against filters, when its turn comes."""
        budget = self._matching.budget
        if isinstance(query, PreviewPublish):
            pieces = topics.preview_publish(
                self._store, query, budget, self._clock.now_ms() if self._clock.is_known else 0
            )
            outcome = yield from self._matching.with_timeout(pieces, request.arrived_s)
        else:
            outcome = redrive.answer(self._store, query, budget)
        self._outcomes.reply(request, outcome)

    # --- wake-ups -----------------------------------------------------------------------------------------------------

    def compute_next_due(self) -> None:
        """Compute when timed work is next due. This reads the store, so it may hit damage."""
        self._due_ms = min(self._scheduled_work.next_ms(), self.receives.next_ms)

    def next_wakeup(self) -> float:
        """Return the monotonic time in seconds at which work is due even if no event arrives."""
        now_s = self._monotonic()
        if self._reads.are_due:
            return now_s
        leader_role = self._engine.leader_role
        if self._has_pending and leader_role.may_propose and leader_role.confirmed_since() > -inf:
            return max(now_s, self.lingers_until_s)
        wakeup_s = min(self.receives.dispatcher.next_deadline_s, self.completion_waiters.next_deadline_s)
        if self._due_ms < inf and self._clock.is_known:
            wakeup_s = min(wakeup_s, now_s + max(self._due_ms - self._clock.now_ms(), 0) / 1000)
        return max(wakeup_s, self.lingers_until_s)


def _first_outcome(store: Store, request: GatewayRequest) -> Outcome | None:
    """Return the outcome that is stored under the request's idempotency key, or None if the request is no retry."""
    keyed = request.operation
    if type(keyed) is not Keyed:
        return None
    record = find_idempotency_record(store, keyed.key)
    # A different fingerprint means that the key was used for a different request.
    if record is None or record.fingerprint != keyed.fingerprint:
        return None
    return decode_outcome(record.outcome)


def _has_per_message_cost(store: Store, name: str) -> bool:
    """Whether a queue must handle messages one by one, to deduplicate by content or to evict on overflow."""
    queue = find_queue(store, name)
    if queue is None:
        return False
    settings = queue.settings
    return settings.overflow != "reject" or settings.dedup_by == "content"
