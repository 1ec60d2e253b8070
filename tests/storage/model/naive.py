"""The naive model: the queue rules written in the simplest way, with lists, dictionaries and one object per message.

It is slow and has no chunks. It is the executable specification that `storage.machine` is compared with.
"""

import copy
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from tests.storage.model import references
from tests.storage.model.access_keys import AccessKeys
from tests.storage.model.calendar_time import Calendar
from tests.storage.model.dead_letters import DeadLetters, expired_before
from tests.storage.model.filter_indexes import Indexing
from tests.storage.model.idempotency import IdempotencyRecords, has_misplaced_keys
from tests.storage.model.lifetimes import Lifetimes
from tests.storage.model.links import Links
from tests.storage.model.owners import Owners
from tests.storage.model.push import Push
from tests.storage.model.quotas import Quotas
from tests.storage.model.receiving import Receiving
from tests.storage.model.redrive import Redrives
from tests.storage.model.registrations import Registrations
from tests.storage.model.restores import Restores
from tests.storage.model.schedules import Schedules
from tests.storage.model.sending import Sending, share_of
from tests.storage.model.state import Body, Message, Queue, Session, rank
from tests.storage.model.topics import Topics, share_of_publish
from trimaran.storage import limits
from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.operations import refusals
from trimaran.storage.operations.access_keys import CreateAccessKey, RevokeAccessKey
from trimaran.storage.operations.backup import MarkRestored, ResumeCluster
from trimaran.storage.operations.bulk import ChangedInBulk, ChangeInBulk
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Forget, Keyed, Operation, Outcome
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.levels import CurrentLevel, RaiseLevel
from trimaran.storage.operations.messages import CancelMessage, ChangeMessage
from trimaran.storage.operations.owners import SetOwner
from trimaran.storage.operations.publish import Publish
from trimaran.storage.operations.push.commands import PushOperation, ReportPushHealth
from trimaran.storage.operations.queues import DeleteQueue, Purged, PurgeQueue, PutQueue, QueuePut, QueuePutWhilePaused
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.receive import DeactivateConsumer, Receive, Received
from trimaran.storage.operations.redrive import CancelRedrive, RetryDeadLetter, StartRedrive, StepRedrive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.registrations import DeleteRegistration, PutRegistration
from trimaran.storage.operations.retries import RetriedNow, RetryNow
from trimaran.storage.operations.schedules import DeleteSchedule, FireSchedule, PauseSchedule, PutSchedule
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.settle import Ack, Claim, EndLeases, Extend, Nack, Settled
from trimaran.storage.operations.timers import SetCalendar, TimersRun
from trimaran.storage.operations.topics import DeleteSubscription, DeleteTopic, PutSubscription, PutTopic
from trimaran.storage.operations.transactions import Committed, Transaction
from trimaran.storage.rules.dead_letters import EXPIRED, LEASE_ENDED
from trimaran.storage.rules.releases import backoff_ms
from trimaran.storage.rules.settle import NACKED

HOUR_MS = 3_600_000
NO_USE = StartRedrive | CancelRedrive | DeactivateConsumer
"""The operations on a queue that do not keep it from being deleted as unused."""


class Naive:
    """A whole shard. `queues_max`, `access_keys_max` and `receive_bytes_max` replace the limits of the rules."""

    def __init__(self, queues_max: int, receive_bytes_max: int, access_keys_max: int = 0) -> None:
        self.queues_max, self.receive_bytes_max = queues_max, receive_bytes_max
        self.used_ids: dict[str, int] = {}
        """How many ids the deleted queues of each name have used, without those that restores have skipped."""
        self.level = LEVEL_MIN
        """The level of the rules. A `RaiseLevel` takes effect immediately here, so it must be last in its entry."""
        self.now_ms = 0
        self.given_up = 0
        self.queues: dict[str, Queue] = {}
        self.reserved_names: dict[str, int] = {}
        self.sending = Sending(self)
        self.receiving = Receiving(self)
        self.lifetimes = Lifetimes(self)
        self.calendar = Calendar(self)
        self.topics = Topics(self)
        self.push = Push(self)
        self.sessions: dict[int, Session] = {}
        self.keys = IdempotencyRecords(self)
        self.schedules = Schedules(self)
        self.registrations = Registrations(self)
        self.quotas = Quotas(self)
        self.dead_letters = DeadLetters(self)
        self.redrives = Redrives(self)
        self.indexing = Indexing(self)
        self.links = Links(self)
        self.owners = Owners(self)
        self.restores = Restores(self)
        self.access_keys = AccessKeys(self, access_keys_max)
        self.sender = ""
        self.removed: set[tuple[str, int]] | None = None

    # --- dispatch ---

    def once(self, session_id: int, seq: int, operation: Operation, bodies: list[Body], actual: Outcome) -> Outcome:
        """Return the expected outcome. The size of a receive is read from `actual`, and checked to be allowed."""
        if not session_id:
            return self.do(operation, bodies, actual)
        session = self.sessions.setdefault(session_id, Session(self.now_ms))
        session.last_seen_ms, session.grace_until_ms = self.now_ms, None
        if isinstance(operation, Forget):
            session.below = max(session.below, operation.below)
            return Done()
        if seq < session.below:
            return Refused(refusals.STALE_OPERATION)
        if seq not in session.outcomes:
            outcome = self.do(operation, bodies, actual)
            is_final = self.level >= 8 and isinstance(outcome, Refused) and outcome.code != refusals.TARGETS_CHANGED
            if not (has_effect(outcome) or is_final):
                return outcome
            session.outcomes[seq] = outcome
        return session.outcomes[seq]

    def do(self, operation: Operation, bodies: list[Body], actual: Outcome) -> Outcome:
        outer = self.sender  # a transaction's sender is that of its steps
        is_scheduled = isinstance(operation, FireSchedule) and self.level >= 13
        self.sender = "a schedule" if is_scheduled else operation.sender or outer
        outcome = self.dispatch(operation, bodies, actual)
        self.sender = outer
        if not isinstance(outcome, Refused):
            self.links.succeeded(operation)
            self.owners.update(operation)
        return outcome

    def dispatch(self, operation: Operation, bodies: list[Body], actual: Outcome) -> Outcome:
        if has_misplaced_keys(operation):
            return Refused(refusals.MALFORMED)
        if self.restores.refuses(operation):
            return Refused(refusals.CLUSTER_PAUSED)
        if self.push.is_reserved_for_sns(operation):
            return Refused(refusals.MANAGED_BY_SNS)
        if isinstance(operation, PushOperation | ReportPushHealth):
            return self.push.do(operation)
        match operation:
            case Keyed():
                return self.keyed(operation, bodies, actual)
            case Send() | Publish() if operation.keys:
                return self.combined(operation, bodies, actual)
            case MarkRestored() | ResumeCluster():
                return self.restores.do(operation)
            case SetCalendar():
                return self.calendar.set(operation.offset_ms)
            case RaiseLevel():
                for each in self.queues.values() if self.level < 13 <= operation.level else ():
                    each.open_balance()
                for each in self.queues.values() if self.level < 14 <= operation.level else ():
                    each.begin_batch()
                self.level = max(self.level, operation.level)
                return CurrentLevel(self.level)
            case PutQueue():
                put = self.put_queue(operation)
                if operation.ends_throttle and isinstance(put, QueuePut) and self.queues[operation.queue].throttle:
                    self.queues[operation.queue].throttle = None
                    return replace(put, changed=True)
                return put
            case ChangeInBulk():
                return self.change_in_bulk(operation, actual)
            case SetOwner():
                return self.owners.set(operation)
            case Transaction():
                self.removed = set() if self.level >= 13 else None
                outcome, self.removed = self.transact(operation, bodies), None
                return outcome
            case PutSchedule() | DeleteSchedule() | PauseSchedule() | FireSchedule():
                return self.schedules.do(operation, bodies)
            case PutQuota() | DeleteQuota():
                return self.quotas.do(operation)
            case PutRegistration() | DeleteRegistration():
                return self.registrations.do(operation)
            case StepRedrive():
                return self.redrives.step(operation)
            case StepIndexing():
                return self.indexing.index_messages(operation)
            case CreateAccessKey() | RevokeAccessKey():
                return self.access_keys.do(operation)
            case PutTopic() | DeleteTopic() | PutSubscription() | DeleteSubscription() | Publish():
                return self.topics.do(operation, bodies)
            case Receive() if operation.token <= 0:
                return Refused(refusals.MALFORMED)
        assert isinstance(
            operation,
            Send
            | Receive
            | Ack
            | Nack
            | Extend
            | EndLeases
            | RetryNow
            | DeleteQueue
            | PurgeQueue
            | ChangeMessage
            | CancelMessage
            | StartRedrive
            | RetryDeadLetter
            | DeactivateConsumer
            | CancelRedrive,
        )
        queue = self.queues.get(operation.queue)
        if queue is None:
            return Refused(refusals.QUEUE_NOT_FOUND)
        outcome = self.do_in(queue, operation, bodies, actual)
        if isinstance(operation, Receive) and isinstance(outcome, Received) and not outcome.deliveries:
            queue.activity.poll(queue, self.now_ms, operation.wait_ms)
        elif not isinstance(outcome, Refused) and not isinstance(operation, NO_USE):
            queue.activity.use(self.now_ms)
        return outcome

    def do_in(self, queue: Queue, operation: Operation, bodies: list[Body], actual: Outcome) -> Outcome:
        match operation:
            case Send():
                return self.sending.send(queue, operation, bodies)
            case Receive():
                return self.receiving.receive(queue, operation, actual)
            case EndLeases():
                return self.end_leases(queue, operation)
            case RetryNow():
                ids = {first + offset for first, count in operation.runs for offset in range(count)}
                waiting = [m for m in queue.messages if m.message_id in ids and m.waits_for_retry(self.now_ms)]
                for message in waiting:
                    message.due_ms = self.now_ms
                return RetriedNow(len(waiting), self.now_ms)
            case DeactivateConsumer():
                if queue.active == operation.consumer:
                    queue.active_until_ms = min(queue.active_until_ms, self.now_ms)
                return Done()
            case DeleteQueue() | PurgeQueue() if operation.last_id not in (None, queue.next_id - 1):
                return Refused(refusals.QUEUE_CHANGED)
            case DeleteQueue():
                del self.queues[operation.queue]
                if self.level >= 13:
                    self.used_ids[operation.queue] = queue.next_id - self.restores.first_id
                self.push.remove(operation.queue)
                references.deleted(self, f"queue:{operation.queue}")
                if operation.pause:
                    self.reserved_names[operation.queue] = self.now_ms + limits.QUEUE_PAUSE_MS
                return Done()
            case PurgeQueue():
                if operation.pause and queue.purged_ms and self.now_ms < queue.purged_ms + limits.QUEUE_PAUSE_MS:
                    return Refused(refusals.QUEUE_PURGED_RECENTLY)
                count = len(queue.messages)
                fresh = Queue(queue.settings, queue.created_ms, queue.next_id, changed_ms=queue.changed_ms)
                fresh.counts, fresh.activity, fresh.losses = queue.counts, queue.activity, queue.losses
                fresh.counts.purged += count
                fresh.arrivals, fresh.departures = queue.arrivals, queue.departures + Counter(purged=count)
                fresh.before_batch, fresh.old_dead_id = queue.before_batch, queue.old_dead_id
                fresh.ended = dict.fromkeys(range(1, queue.next_id), ("purged", self.now_ms, ""))
                fresh.purged_ms, fresh.owner, fresh.throttle = self.now_ms, queue.owner, queue.throttle
                if self.level >= 13:
                    fresh.limit = queue.limit
                self.queues[operation.queue] = fresh
                self.redrives.purged(queue, fresh)
                return Purged(count)
            case ChangeMessage():
                return self.change(queue, operation)
            case CancelMessage():
                return self.cancel(queue, operation)
            case StartRedrive():
                return self.redrives.start(queue, operation, actual)
            case RetryDeadLetter():
                return self.redrives.retry(queue, operation)
            case CancelRedrive():
                return self.redrives.cancel(queue, operation, actual)
            case _:
                stale = [list(self.settle(queue, operation, claim)) for claim in operation.claims]
                stale_per_claim = list(map(len, stale)) if any(stale) and len(stale) > 1 else []
                return Settled([number for ids in stale for number in ids], stale_per_claim)

    def change_in_bulk(self, operation: ChangeInBulk, actual: Outcome) -> Outcome:
        if any(step.queue != operation.queue for _, step in operation.steps):
            return Refused(refusals.MALFORMED)
        if operation.queue not in self.queues:
            return Refused(refusals.QUEUE_NOT_FOUND)
        changed, refused = list[str](), list[str]()
        for label, step in operation.steps:
            restricted = replace(step, patterns=operation.patterns) if isinstance(step, RetryDeadLetter) else step
            outcome = self.do(restricted, [], actual)
            if isinstance(outcome, Refused):
                refused.append(outcome.code)
            else:
                changed += [label] * getattr(outcome, "count", 1)
        return ChangedInBulk(dict(Counter(changed)), dict(Counter(refused)), operation.position)

    def keyed(self, operation: Keyed, bodies: list[Body], actual: Outcome) -> Outcome:
        known = self.keys.recall(operation)
        if known is not None:
            return known
        outcome = self.do(operation.operation, bodies, actual)
        if has_effect(outcome):
            self.keys.remember(operation, outcome)
        return outcome

    def combined(self, operation: Send | Publish, bodies: list[Body], actual: Outcome) -> Outcome:
        """Apply an operation with the keys of several requests. Each key gets the record of a `Keyed` operation."""
        requests = [Keyed(each.key, each.fingerprint, operation, each.owner) for each in operation.keys]
        names = [request.key for request in requests]
        if any(name in self.keys.known or names.count(name) > 1 for name in names):
            return Refused(refusals.IDEMPOTENCY_MISMATCH)
        for request in requests:
            if (refused := self.keys.recall(request)) is not None:
                return refused
        outcome = self.do(replace(operation, keys=[]), bodies, actual)
        if not isinstance(outcome, Refused):
            share = share_of if isinstance(outcome, Sent) else share_of_publish
            for request, each in zip(requests, operation.keys, strict=True):
                self.keys.remember(request, share(outcome, each.first, each.count))
        return outcome

    def transact(self, operation: Transaction, bodies: list[Body]) -> Outcome:
        """Apply the steps in order, and restore a copy of the previous state if one is refused."""
        before, seen, outcomes = copy.deepcopy(self.queues), dict(self.registrations.known), []
        given_up, pairs = self.given_up, self.links.pairs
        rest = list(bodies)
        for number, step in enumerate(operation.steps):
            mine = [rest.pop(0) for _ in range(step.count)] if isinstance(step, Send) else []
            outcome = Refused(refusals.MESSAGE_LEASED) if self.deletes_leased(step) else self.do(step, mine, Done())
            if isinstance(outcome, Sent) and CancelMessage in map(type, operation.steps):
                outcome = Refused(refusals.DUPLICATE_MESSAGE) if any(run.duplicate for run in outcome.runs) else outcome
            if isinstance(outcome, Settled) and outcome.stale:
                outcome = Refused(refusals.STALE_RECEIPT, stale=outcome.stale)
            if isinstance(outcome, Refused):
                self.queues, self.registrations.known, self.given_up = before, seen, given_up
                self.links.pairs = pairs
                return Refused(outcome.code, outcome.limit, outcome.position, number, outcome.detail, outcome.stale)
            assert isinstance(outcome, Sent | Settled | Done)
            outcomes.append(outcome)
        return Committed(outcomes)

    def deletes_leased(self, step: Operation) -> bool:
        if not isinstance(step, CancelMessage) or step.queue not in self.queues:
            return False
        message = self.found(self.queues[step.queue], step.message_id)
        return message is not None and bool(message.token)

    # --- queues ---

    def put_queue(self, operation: PutQueue) -> Outcome:
        queue, settings = self.queues.get(operation.queue), operation.settings
        has_default_window = settings.dedup_by != "id" and not settings.dedup_window_ms
        if self.level < 13 and (has_default_window or not settings.retention_ms):
            return Refused(refusals.MALFORMED)
        stay = settings.dead_letter_queue is not None and settings.dead_letter_queue not in self.queues
        if operation.only_new and queue is not None:
            return Refused(refusals.QUEUE_EXISTS)
        if operation.instead_of is not None and queue is None:
            return Refused(refusals.QUEUE_NOT_FOUND)
        if operation.instead_of is not None and queue is not None and queue.settings != operation.instead_of:
            return Refused(refusals.SETTINGS_CHANGED)
        if operation.instead_of is None and queue is not None and queue.settings.paused and not settings.paused:
            put = self.put_queue(replace(operation, settings=replace(settings, paused=True)))
            return put if isinstance(put, Refused) else QueuePutWhilePaused(put.created, put.changed, stay)
        if queue is not None and queue.settings == settings:
            queue.activity.use(self.now_ms)
            return QueuePut(created=False, changed=False, dead_letter_queue_missing=stay)
        if queue is not None and queue.settings.fifo != settings.fifo:
            return Refused(refusals.SETTING_FIXED, detail="fifo")
        destination = self.queues.get(settings.dead_letter_queue or "")
        if destination is not None and destination.settings.fifo != settings.fifo:
            return Refused(refusals.DEAD_LETTER_KIND)
        is_new = queue is None or queue.settings.dead_letter_queue != settings.dead_letter_queue
        sources = None if destination is None else destination.settings.dead_letters_from
        if is_new and sources is not None and operation.queue not in sources:
            return Refused(refusals.DEAD_LETTER_DENIED)
        if queue is not None:
            is_waiting = any(message.state == "delayed" for message in queue.messages)
            if operation.retroactive_delay and is_waiting and queue.settings.delay_ms != settings.delay_ms:
                queue.former_delays.append((queue.next_id, queue.settings.delay_ms))
            is_filed_otherwise = queue.settings.ageing_ms != settings.ageing_ms
            old, queue.settings, queue.changed_ms = queue.settings, settings, self.now_ms
            queue.activity.start(queue, self.now_ms, is_new=False)
            self.push.change(operation.queue)
            self.receiving.change_limits(queue, old)
            if not settings.single_active:
                queue.active, queue.active_until_ms = "", 0
            if settings.groups:
                self.indexing.forget(queue, queue.filter_indexes)
            if is_filed_otherwise:
                for message in queue.messages:
                    message.rank = rank(settings, message.options.priority, message.sent_ms)
            if not settings.takes_turns:
                queue.marks = dict.fromkeys(queue.marks, 9)
            queue.marks = {
                group: queue.next_round if settings.takes_turns and rank <= 9 else rank
                for group, rank in queue.marks.items()
            }
            return QueuePut(created=False, changed=True, dead_letter_queue_missing=stay)
        kept_ms = self.reserved_names.get(operation.queue, 0) - self.now_ms
        if operation.pause and kept_ms > 0:
            return Refused(refusals.QUEUE_DELETED_RECENTLY, kept_ms)
        if len(self.queues) >= self.queues_max:
            return Refused(refusals.QUEUE_LIMIT, self.queues_max)
        refused = self.quotas.refuses(operation.queue, operation.owner)
        if refused is not None:
            return refused
        first_id = self.restores.first_id + self.used_ids.get(operation.queue, 0)
        queue = self.queues[operation.queue] = Queue(settings, self.now_ms, first_id, owner=operation.owner)
        queue.activity.start(queue, self.now_ms, is_new=True)
        return QueuePut(created=True, changed=True, dead_letter_queue_missing=stay)

    def arrive(self, queue: Queue, message: Message, cause: str = "sent") -> None:
        queue.arrivals[cause] += 1
        queue.next_id += 1
        message.grouped = queue.settings.groups and bool(message.options.group)
        queue.messages.append(message)
        self.indexing.arrived(queue, message)
        self.touched(queue, message)

    # --- settling ---

    def settle(self, queue: Queue, operation: Ack | Nack | Extend, claim: Claim) -> list[int]:
        """Settle a claim, and return the stale ids."""
        stale = []
        for message_id in range(claim.message_id, claim.message_id + claim.count):
            message = self.found(queue, message_id)
            if message is None and self.ack_dead_letter(queue, operation, claim.token, message_id):
                continue
            if message is None or claim.token <= 0 or message.receipt != claim.token:
                stale.append(message_id)
                continue
            if not message.token and not self.may_be_late(queue, operation, message):
                stale.append(message_id)
                continue
            if not isinstance(operation, Nack) and message_id in operation.notes:
                queue.notes[message_id] = operation.notes[message_id], message.sender
            match operation:
                case Ack():
                    queue.counts.acked += 1
                    self.remove(queue, message, "acked")
                case Extend():
                    message.token = claim.token
                    message.due_ms = self.now_ms + operation.lease_ms
                    if queue.active == message.consumer:
                        queue.active_until_ms = max(queue.active_until_ms, message.due_ms)
                    self.touched(queue, message)
                case Nack() if message.token:
                    if operation.whole_queue:
                        until_ms = self.now_ms + (1000 if operation.delay_ms <= 1 else min(operation.delay_ms, HOUR_MS))
                        if queue.throttle is None or until_ms > queue.throttle[0]:
                            queue.throttle = until_ms, message_id, message.consumer, operation.reason
                    if operation.unseen:
                        if operation.delay_ms <= 0 and not operation.whole_queue:
                            self.receiving.refund(queue, message)
                        message.attempts -= 1
                        message.receipt = 0
                        if not message.attempts:
                            message.first_ms = message.last_ms = 0
                            message.consumer = ""
                    else:
                        queue.counts.nacked += 1
                    delay_ms = self.nack_delay_ms(queue, operation, message)
                    self.release(
                        queue, message, delay_ms, operation.reason or NACKED, operation.give_up, operation.traceback
                    )
        return stale

    def nack_delay_ms(self, queue: Queue, nack: Nack, message: Message) -> int:
        if nack.whole_queue and nack.delay_ms <= HOUR_MS:
            return 0
        if nack.unseen and nack.delay_ms <= 1 and self.level >= 14:
            return 0
        if nack.delay_ms >= 0:
            return nack.delay_ms
        if queue.settings.backoff is not None:
            # the rules draw jitter per segment, which the model cannot reproduce, so it uses none
            return backoff_ms(queue.settings.backoff, message.attempts, 0, 0)
        return min(15_000, 1000 * 2 ** (message.attempts - 1)) if self.level >= 14 else 0

    def end_leases(self, queue: Queue, operation: EndLeases) -> Settled:
        """A lease ends only if it has the token and the expiry with which it was found."""
        unchanged, stale = [], []
        for claim, expiry_ms in zip(operation.claims, operation.expiries, strict=True):
            for message_id in range(claim.message_id, claim.message_id + claim.count):
                message = self.found(queue, message_id)
                if message and message.token and (message.token, message.due_ms) == (claim.token, expiry_ms):
                    unchanged.append(Claim(claim.token, message_id, 1))
                else:
                    stale.append(message_id)
        for claim in unchanged:
            self.settle(queue, Extend(operation.queue, [claim], 0), claim)
        return Settled(stale)

    def ack_dead_letter(self, queue: Queue, operation: Ack | Nack | Extend, token: int, message_id: int) -> bool:
        """A late ack follows its message into the dead-letter queue, unless it was received there."""
        if not (isinstance(operation, Ack) and operation.late and message_id in queue.forwards):
            return False
        receipt, moved, until_ms = queue.forwards[message_id]
        destination = next((each for each in self.queues.values() if any(m is moved for m in each.messages)), None)
        if destination is None or receipt != token or until_ms <= self.now_ms or moved.attempts:
            return False
        if message_id in operation.notes:
            destination.notes[moved.message_id] = operation.notes[message_id], moved.sender
        destination.counts.acked += 1
        self.remove(destination, moved, "acked")
        return True

    def may_be_late(self, queue: Queue, operation: Ack | Nack | Extend, message: Message) -> bool:
        """Whether a message that has not been redelivered may be settled after its lease has ended."""
        settings = queue.settings
        if isinstance(operation, Extend) and (settings.limits_leases or settings.group_concurrency_max):
            return False
        return operation.late and (isinstance(operation, Ack) or message.state != "dead")

    def release(
        self, queue: Queue, message: Message, delay_ms: int, why: str, is_last: bool = False, traceback: str = ""
    ) -> None:
        message.ready_ms = min(message.due_ms, self.now_ms)
        message.token = message.due_ms = 0
        message.requeued |= message.attempts > 1 and not message.grouped
        attempts_max = queue.settings.attempts_max
        if message.receipt and (message.dead is None or message.redriven):
            message.traceback = traceback
        if is_last or (attempts_max and message.attempts >= attempts_max):
            if self.dead_letters.move(queue, message, why, is_last, traceback):
                pass
            elif self.level < 8 and self.lifetimes.is_over(queue, message):
                self.expire(queue, message)
            else:
                self.dead_letters.keep(queue, message, why, traceback)
        elif delay_ms:
            message.due_ms = self.now_ms + delay_ms
        elif self.lifetimes.is_over(queue, message):
            self.expire(queue, message)
        self.touched(queue, message)

    def expire(self, queue: Queue, message: Message) -> None:
        queue.counts.expired += 1
        is_dead_letter = queue.settings.on_expiry == "dead_letter" and expired_before(message) < 3
        if is_dead_letter and self.dead_letters.move(queue, message, EXPIRED):
            return
        if is_dead_letter and self.level >= 8 and message.state != "dead":
            self.dead_letters.keep(queue, message, EXPIRED)
        else:
            self.remove(queue, message, "expired")

    def losses_are_over(self, queue: Queue) -> bool:
        acked_since = queue.counts.acked - queue.losses[0][0]
        if self.level < 12:
            return acked_since > 0
        quiet_minutes = (self.now_ms - queue.losses[-1][1]) / 60_000
        return quiet_minutes >= 60 or (quiet_minutes >= 15 and len(queue.losses) <= min(9, acked_since))

    def remove(self, queue: Queue, message: Message, what: str, why: str = "") -> None:
        if self.level >= 11 and what in ("expired", "dropped") and message.state != "dead":
            if queue.losses and self.losses_are_over(queue):
                queue.losses.clear()
            queue.losses.append((queue.counts.acked, self.now_ms))
        if self.removed is not None and what != "moved":
            origin = message.origin_in(self.name_of(queue))
            self.removed.add((origin.queue, origin.message_id))
        if message.state == "dead" and what in ("expired", "cancelled") and message.message_id < queue.old_dead_id:
            queue.before_batch[what] += 1
        queue.messages.remove(message)
        queue.departures["moved_out" if what == "moved" else what] += 1
        queue.ended[message.message_id] = (what, self.now_ms, why)
        queue.had_key[message.message_id] = message.options.key
        self.touched(queue, message)

    def name_of(self, queue: Queue) -> str:
        return next(name for name, each in self.queues.items() if each is queue)

    def touched(self, queue: Queue, message: Message) -> None:
        if message.grouped:
            queue.touch(message.group, self.now_ms)

    # --- editing and cancelling ---

    def found(self, queue: Queue, message_id: int) -> Message | None:
        return next((message for message in queue.messages if message.message_id == message_id), None)

    def cancel(self, queue: Queue, operation: CancelMessage) -> Outcome:
        message = self.found(queue, operation.message_id)
        if message is None:
            return Refused(refusals.MESSAGE_NOT_FOUND)
        queue.counts.cancelled += 1
        self.remove(queue, message, "cancelled")
        return Done()

    def change(self, queue: Queue, operation: ChangeMessage) -> Outcome:
        if operation.priority > 0 and queue.settings.groups:
            return Refused(refusals.PRIORITY_NOT_ALLOWED)
        message = self.found(queue, operation.message_id)
        if message is None:
            return Refused(refusals.MESSAGE_NOT_FOUND)
        if message.token:
            return Refused(refusals.MESSAGE_LEASED)
        if operation.instead_of_priority not in (-1, message.options.priority):
            return Refused(refusals.MESSAGE_CHANGED)
        if operation.instead_of_due_ms not in (
            -1,
            message.due_ms + self.calendar.offset_ms if message.due_ms > 0 else 0,
        ):
            return Refused(refusals.MESSAGE_CHANGED)
        is_moved = operation.at_ms >= 0 or operation.delay_ms >= 0
        ttl_ms = self.lifetimes.own_ttl_ms(queue, message)
        if is_moved:
            due_ms = self.now_ms + operation.delay_ms
            if operation.at_ms >= 0:
                due_ms = operation.at_ms and operation.at_ms - self.calendar.offset_ms
            message.due_ms, message.ready_ms = (due_ms, 0) if due_ms > self.now_ms else (0, self.now_ms)
            self.calendar.delayed(message, operation.at_ms)
            self.lifetimes.restart_age(message, self.now_ms)
        if is_moved or operation.ttl_ms >= 0:
            self.lifetimes.changed(queue, message, ttl_ms, operation.ttl_ms)
        if operation.priority >= 0:
            old = message.options
            message.options = msgspec.structs.replace(old, priority=operation.priority)
            message.rank = rank(queue.settings, operation.priority, message.sent_ms)
        if operation.properties is not None:
            message.content = (message.content[0], operation.properties)
            self.indexing.edited(queue, message)
        self.touched(queue, message)
        return Done()

    # --- time ---

    def all_that_is_due(self) -> None:
        """Apply the effects of all due timers."""
        now_ms = self.now_ms
        for queue in self.queues.values():
            self.apply_changed_delay(queue)
            if queue.throttle is not None and queue.throttle[0] <= now_ms:
                queue.throttle = None
        self.calendar.due()
        for queue, message in self.everything():
            if message.due_ms > 0 and message.due_ms <= now_ms:
                queue.activity.use(now_ms)
                if message.token:
                    queue.counts.lease_ended += 1
                    self.release(queue, message, 0, LEASE_ENDED)
                else:
                    self.lifetimes.restart(message, message.due_ms)
                    message.due_ms, message.ready_ms = 0, message.due_ms
                    self.touched(queue, message)
        for queue, message in self.everything():
            if message.due_ms <= 0 and self.lifetimes.is_over(queue, message):
                self.expire(queue, message)
        for queue in self.queues.values():
            for group in {message.group for message in queue.messages if message.grouped}:
                queue.touch(group, now_ms)
            queue.dedups = {dedup: known for dedup, known in queue.dedups.items() if known[1] > now_ms}
        for name, queue in list(self.queues.items()):
            if queue.activity.deletes(queue, now_ms, is_pushed=name in self.push.targets):
                del self.queues[name]
                references.deleted(self, f"queue:{name}")
        self.links.drop_deleted()
        self.owners.update()
        self.indexing.due()
        self.keys.due()
        for number, session in list(self.sessions.items()):
            if session.grace_until_ms is None and session.last_seen_ms + limits.SESSION_WINDOW_MS <= now_ms:
                session.grace_until_ms = now_ms + (limits.SESSION_GRACE_MS if self.level >= 9 else 0)
            if session.grace_until_ms is not None and session.grace_until_ms <= now_ms:
                del self.sessions[number]

    def apply_changed_delay(self, queue: Queue) -> None:
        for end_id, former_ms in queue.former_delays:
            for message in queue.messages:
                waits = not message.attempts and message.due_ms == message.sent_ms + former_ms > self.now_ms
                if waits and message.message_id < end_id and not message.expires_ms:
                    message.due_ms = max(message.sent_ms + queue.settings.delay_ms, self.now_ms)
        queue.former_delays.clear()

    def everything(self) -> Iterator[tuple[Queue, Message]]:
        for queue in list(self.queues.values()):
            for message in list(queue.messages):
                yield queue, message


def has_effect(outcome: Outcome) -> bool:
    return not isinstance(outcome, Refused | TimersRun) and not (
        isinstance(outcome, Received) and not outcome.deliveries
    )


def in_order(ids: list[int]) -> bool:
    return all(one < other for one, other in pairwise(ids))
