"""Scripts for the cases that the other tests do not generate, and the queries of all scripts.

Only the recorder uses this file. Add a script here for each new operation, timer kind, refusal and gated rule.
"""

import hashlib
from collections.abc import Iterator

import msgspec

from tests.golden import logs
from tests.golden.logs import Script
from trimaran.storage import keys, records
from trimaran.storage.block import encode_block
from trimaran.storage.operations import (
    access_keys,
    backup,
    messages,
    queues,
    quotas,
    redrive,
    registrations,
    schedules,
    search,
    topics,
)
from trimaran.storage.operations.authorities import (
    Adopt,
    CopyKeyRights,
    FindInterruptions,
    GetKeyRights,
    NameSuccessor,
    PreviewStops,
)
from trimaran.storage.operations.aws import AddSigningKey, CreateSigningKey, GetAwsState, ListSigningKeys
from trimaran.storage.operations.bulk import ChangeInBulk, GetBoundary
from trimaran.storage.operations.entry import Forget, Keyed, encode_entry, encode_item
from trimaran.storage.operations.key_record import (
    RecordKeys,
    RenewDigestSecret,
    RequireEncryption,
    ResealPushTarget,
    ResealSecret,
)
from trimaran.storage.operations.levels import AdoptMigration, FindIdempotencyKey, RaiseLevel
from trimaran.storage.operations.owners import ListOwners, SetOwner
from trimaran.storage.operations.publish import Publish, Target
from trimaran.storage.operations.push import commands as push
from trimaran.storage.operations.push.queries import (
    GetPushTarget,
    GetPushVersion,
    ListHttpSubscriptions,
    ListOrigins,
    ListPushTargets,
)
from trimaran.storage.operations.receive import DeactivateConsumer, Receive
from trimaran.storage.operations.references import ListDependents
from trimaran.storage.operations.responses import StoredResponse, StoreResponse
from trimaran.storage.operations.retries import FindRetries, RetryNow
from trimaran.storage.operations.send import Send, SendKey
from trimaran.storage.operations.settle import Ack, Claim, EndLeases, Extend, Nack
from trimaran.storage.operations.shards import operations as shards
from trimaran.storage.operations.sign_outs import GetSignOuts, SignOut
from trimaran.storage.operations.stuck import FindFailingSchedules, FindStuckMessages
from trimaran.storage.operations.timers import RunTimers, SetCalendar
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.workflows.commands import (
    CancelJob,
    CancelWorkflow,
    CompleteStep,
    ContinueMessage,
    PlannedNode,
    SendSignal,
    UploadWorkflow,
)
from trimaran.storage.operations.workflows.queries import (
    FindWorkflow,
    GetWorkflow,
    ListSteps,
    ListWorkflows,
    ReadStepInput,
    ReadWorkflowResult,
)
from trimaran.storage.options import Options, Plan, Run
from trimaran.storage.records import Quota
from trimaran.storage.records.authorities import Actor
from trimaran.storage.records.push import PushSettings, decode_push_target
from trimaran.storage.records.shards import Change, DataShard, Founding, ShardMap, Step, Task
from trimaran.storage.records.workflows import StepDetails, decode_workflow
from trimaran.storage.rules.publish import target_of
from trimaran.storage.settings import QueueSettings, Rate
from trimaran.storage.subscription_queues import subscription_name, subscription_queue

START_MS = 1_700_000_000_000
MINUTE_MS, DAY_MS = 60_000, 86_400_000


class Writer:
    """Writes a script, one entry for each call of `do`."""

    def __init__(self, name: str, **limits: int) -> None:
        self.script, self.now_ms = Script(f"directed: {name}", limits, []), START_MS

    def do(self, *operations, session: int = 1) -> None:
        items = []
        for position, operation in enumerate(operations):
            count = _message_count(operation)
            block = encode_block([(b"body %d" % each, b"") for each in range(count)]) if count else b""
            items.append(encode_item(session, 10 * len(self.script.payloads) + position + 1, operation, block))
        self.script.payloads.append(encode_entry(self.now_ms, items))

    def queue(self, name: str, **settings) -> None:
        self.do(queues.PutQueue(name, QueueSettings(**settings)))

    def send(self, queue: str, count: int = 1, **options) -> None:
        self.do(Send(queue, count, [Run(count, Options(**options))]))

    def replace_first(self, queue: str, to: str = "", **options) -> None:
        """Receive the first message of a queue. Then ack it and send another one, in one transaction."""
        self.do(Receive(queue, 1, 1000, 1))
        self.replace(Ack(queue, [Claim(1, 1, 1)]), to or queue, **options)

    def replace(self, removal, to: str, **options) -> None:
        block = encode_block([(b"replacement", b"")])
        steps = [removal, Send(to, 1, [Run(1, Options(**options))])]
        item = encode_item(1, 10 * len(self.script.payloads) + 1, Transaction(steps, [len(block)]), block)
        self.script.payloads.append(encode_entry(self.now_ms, [item]))

    def after(self, pause_ms: int, steps_max: int = 100, times: int = 2) -> None:
        self.now_ms += pause_ms
        for _ in range(times):
            self.do(RunTimers(steps_max), session=0)

    def stored(self, key: bytes) -> bytes:
        with logs.lowered(self.script.limits):
            *_, last = logs.steps(self.script)
        return last.store.get(key)

    def number(self, queue: str) -> int:
        return keys.read_u32(self.stored(keys.name_key(queue)))

    def push_version(self, queue: str) -> int:
        return decode_push_target(self.stored(keys.push_target_key(queue))).version


def _message_count(operation) -> int:
    if isinstance(operation, UploadWorkflow | ContinueMessage):
        return len(operation.steps)
    if isinstance(operation, CompleteStep):
        return int(operation.has_result)
    return getattr(operation.inner, "count", int(isinstance(operation, schedules.FireSchedule)))


def scripts() -> list[Script]:
    cases = (_queue_pauses, _limits, _older_timers, _timers_in_steps, _purged_timers, _redrives, _scheduled_publishes)
    cases += (_raises, _migrated_state, _split_parent, _split_child)
    cases += (_lifetimes, _topic_repeats, _late_acks, _unused_queues, _retried_dead_letters, _quota_overhead, _pauses)
    cases += (_restored_acks, _workers, _workflows, _interrupted_workflows, _signing_keys)
    cases += (_push_targets, _http_subscriptions, _changed_delays, _calendar_steps, _ended_leases, _retries)
    cases += (_key_record,)
    cases += (_owners, _ready_limits, _combined_sends, _grants_and_trusts)
    cases += (_key_edits, _tracebacks, _restored_trusts_and_sign_outs)
    cases += (_all_owners, _appended_ids)
    cases += (_losses, _ages_and_continuing_losses)
    cases += (_senders, _authorities, _ended_rights, _rights_at_the_raise)
    cases += (_refused_and_repeated_runs, _selective_redrives, _bulk_changes, _conditional_changes)
    cases += (_default_dedup_and_replacements, _needed_queues, _moved_dedup_ids, _recreated_topic)
    cases += (_deleting_transactions,)
    cases += (failure_rules,)
    cases += (_ledgers, _batch_starts, _combined_publishes)
    cases += (_unlimited_retention, _used_ids)
    cases += (_workflow_digests, _declined_backups)
    cases += (_continued_steps, _continued_jobs, _signals)
    cases += (_rate_windows, _changed_limits, _throttles)
    cases += (_references,)
    cases += (_history_space, _digest_secrets)
    return [case().script for case in cases]


def _queue_pauses() -> Writer:
    log = Writer("pauses after purge and delete")
    log.queue("q")
    log.send("q", 2)
    log.do(queues.PurgeQueue("q", last_id=1), queues.DeleteQueue("q", last_id=1))
    log.do(queues.PurgeQueue("q", pause=True, last_id=2))
    for pause_ms in (MINUTE_MS - 1, 1):
        log.after(pause_ms)
        log.do(queues.PurgeQueue("q", pause=True))
    log.do(queues.DeleteQueue("q", pause=True))
    log.after(1000)
    log.queue("q")
    log.do(queues.DeleteQueue("q", pause=True))
    for pause_ms in (MINUTE_MS - 1, 1):
        log.after(pause_ms)
        log.do(queues.PutQueue("q", QueueSettings(), pause=True))
    return log


def _limits() -> Writer:
    log = Writer("limits and malformed operations", ACCESS_KEYS_MAX=1, SUBSCRIPTIONS_MAX=1, PUBLISH_RUNS_MAX=1)
    for letter in "AB":
        log.do(access_keys.CreateAccessKey(letter * 16, b"sealed", ["admin"], ["*"]))
    log.queue("q")
    log.do(topics.PutSubscription("t", "s", "q"), topics.DeleteSubscription("t", "s"), redrive.CancelRedrive("none", 1))
    log.do(topics.PutTopic("t"), topics.PutSubscription("t", "s", "q"), topics.PutSubscription("t", "other", "q"))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    runs = [Run(1, Options(priority=1)), Run(1, Options(priority=2))]
    log.do(Publish("t", 2, runs=runs, targets=[Target("s", version, [(0, 2)], "q")], version=version))
    log.do(Forget(1), session=0)
    log.do(Transaction([Send("q", 1)], []))
    return log


def _older_timers() -> Writer:
    """Two timer kinds are set only by the rules of store format 2, whose stores still open."""
    log, key, due_ms = Writer("timers of an older store, and numbers that wrap"), b"k" * 16, START_MS + 1000
    log.script.records = {
        keys.SHARD_KEY: records.encode(records.Shard(START_MS, (1 << 32) - 2, keys=1)),
        keys.idempotency_record_key(key): records.encode(records.IdempotencyRecord(b"f" * 16, b"\x91\x02")),
        keys.timer_key(due_ms, keys.TIMER_KEY, key): keys.PRESENT,
        keys.history_key(7, 1): records.encode(records.History(1, START_MS, [])),
        keys.timer_key(due_ms, keys.TIMER_HISTORY, keys.chunk_subject(7, 1)): keys.PRESENT,
    }
    log.after(1000)
    for name in "abc":
        log.do(topics.PutTopic(name))
        log.queue(name)
    return log


def _timers_in_steps() -> Writer:
    log = Writer("timers that take several steps")
    log.queue("q", history_ms=MINUTE_MS, dedup_window_ms=1000, retention_ms=MINUTE_MS)
    log.send("q", 5, ttl_ms=5000)
    log.do(Receive("q", 4, 20_000, 1))
    log.do(Ack("q", [Claim(1, 2, 1)]), Ack("q", [Claim(1, 4, 1)]))
    log.do(Nack("q", [Claim(1, 1, 1), Claim(1, 3, 1)], 0))
    for name in "abc":
        log.send("q", dedup_id=name, key=name)
    log.send("q", ttl_ms=DAY_MS)
    log.now_ms += 1000
    log.send("q", dedup_id="a")
    log.do(messages.CancelMessage("q", 6))
    for pause_ms in (5000, MINUTE_MS, 2 * MINUTE_MS, DAY_MS):
        log.after(pause_ms, steps_max=1, times=12)
    return log


def _purged_timers() -> Writer:
    log = Writer("timers of a queue that was purged")
    log.queue("q", ageing_ms=1000, group_concurrency_max=1)
    log.send("q", 2, group="g", ttl_ms=5000)
    log.send("q", 2, delay_ms=1000)
    log.queue("filtered")
    log.send("filtered")
    log.do(Receive("q", 1, 2000, 1), Receive("filtered", 1, 2000, 2, filter='{"a":[1]}'))
    log.queue("q", fair=True)
    log.now_ms += DAY_MS
    log.do(Receive("q", 1, 2000, 3), queues.PurgeQueue("q"), queues.PurgeQueue("filtered"))
    log.after(0, steps_max=1, times=20)
    return log


def _redrives() -> Writer:
    log = Writer("redrives that stop", REDRIVE_TARGETS_MAX=1)
    log.queue("dead")
    for token, name in enumerate("ab", 1):
        log.queue(name, dead_letter_queue="dead")
        log.send(name, 2)
        log.do(Receive(name, 2, 1000, token), Nack(name, [Claim(token, 1, 2)], give_up=True))
    log.queue("small", messages_max=1)
    number = log.number("dead")
    for task, to in enumerate(("small", "small", "dead", ""), 1):
        log.do(redrive.StartRedrive("dead", to))
        log.do(redrive.StepRedrive(number, task, 0, [(1, 4)], 4), session=0)
    log.do(redrive.StartRedrive("dead", undo=1), queues.DeleteQueue("small"))
    log.do(redrive.StepRedrive(number, 5, 0, [(1, 1)], 1, target=1), session=0)
    log.do(redrive.StartRedrive("dead", "a"), queues.PurgeQueue("dead"))
    return log


def _selective_redrives() -> Writer:
    log = Writer("redrives that leave ordinary messages")
    log.queue("q")
    log.queue("review")
    log.queue("source", dead_letter_queue="q")
    for task, (to, selection) in enumerate(
        (("review", "dead_letters"), ("review", "with_ready"), ("source", "dead_letters")), 1
    ):
        log.send("q", 2)
        log.do(Receive("q", 1, 1000, task), Nack("q", [Claim(task, max(1, 3 * task - 4), 1)], give_up=True))
        log.send("q", delay_ms=MINUTE_MS)
        log.do(redrive.StartRedrive("q", to, selection=selection))
        log.do(redrive.StepRedrive(log.number("q"), task, 0, [(1, 3 * task)], 3 * task, skipped=1), session=0)
    return log


def _conditional_changes() -> Writer:
    log = Writer("conditional changes")
    log.queue("q")
    log.send("q")
    for _ in range(2):
        log.do(messages.ChangeMessage("q", 1, priority=3, instead_of_priority=0))
        log.do(messages.ChangeMessage("q", 1, at_ms=START_MS + DAY_MS, instead_of_due_ms=0))
    log.do(messages.ChangeMessage("q", 1, delay_ms=0, instead_of_due_ms=START_MS + DAY_MS))
    return log


def _bulk_changes() -> Writer:
    log = Writer("bulk changes")
    log.queue("q")
    log.send("q", 4)
    log.do(
        Receive("q", 4, MINUTE_MS, 1), Nack("q", [Claim(1, 1, 2)], DAY_MS), Nack("q", [Claim(1, 3, 2)], give_up=True)
    )
    steps = [
        ("retrying", RetryNow("q", [(1, 1)])),
        ("retrying", messages.ChangeMessage("q", 2, delay_ms=0)),
        ("dead", redrive.RetryDeadLetter("q", 3)),
        ("dead", messages.CancelMessage("q", 4)),
    ]
    log.do(ChangeInBulk("q", steps, b"next", ["other"]), ChangeInBulk("q", steps, b""))
    log.do(ChangeInBulk("none", [], b""), ChangeInBulk("none", steps, b""))
    log.do(redrive.StartRedrive("q", selection="dead_letters", as_of_ms=START_MS))
    for response in (None, StoredResponse(200, b"first"), StoredResponse(200, b"second"), None):
        log.do(Keyed(b"k" * 16, b"f" * 16, StoreResponse(response)), StoreResponse(response))
    return log


def _refused_and_repeated_runs() -> Writer:
    log = Writer("schedules whose runs are refused or repeat each other")

    def occur(**more) -> None:
        schedule = records.decode_schedule(log.stored(keys.schedule_key("s")))
        log.now_ms += 1000
        occurs = schedules.FireSchedule("s", schedule.version, schedule.next_ms, log.now_ms + 1000, log.now_ms, **more)
        log.do(occurs, session=0)

    log.do(schedules.PutSchedule("s", Plan("q", b"body 0", every_ms=1000)))
    occur(error="store_full")
    occur()
    log.queue("q", dedup_by="content", dedup_window_ms=MINUTE_MS)
    for options in (Options(), Options(dedup_id="d"), Options(key="k", unique=True)):
        log.do(schedules.PutSchedule("s", Plan("q", b"body 0", options=options, every_ms=1000)))
        occur()
        occur()
    return log


def _scheduled_publishes() -> Writer:
    log = Writer("schedules that publish")
    log.queue("q", messages_max=3)
    log.do(topics.PutTopic("t"), topics.PutSubscription("t", "s", "q"))
    log.do(schedules.PutSchedule("s", Plan("", b"body 0", every_ms=1000, topic="t", routing_key="a.b")))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    targets = [Target("s", version, [(0, 1)], "q")]

    def occur(**more) -> None:
        schedule = records.decode_schedule(log.stored(keys.schedule_key("s")))
        log.now_ms += 1000
        occurs = schedules.FireSchedule("s", schedule.version, schedule.next_ms, log.now_ms + 1000, log.now_ms, **more)
        log.do(occurs, session=0)

    occur(error="matching_too_long")
    for _ in range(4):
        occur(targets=targets, topic_version=version)
    log.do(topics.PutSubscription("t", "s", "q", pattern="a.*"))
    occur(targets=targets, topic_version=version)
    log.after(DAY_MS - 4000, steps_max=1, times=4)
    log.do(topics.DeleteTopic("t"))
    log.after(0)
    return log


def _raises() -> Writer:
    log = Writer("raises of the level")
    log.queue("q")
    log.do(RaiseLevel(0), RaiseLevel(7))
    log.do(Send("q", 1), RaiseLevel(8), RaiseLevel(8), Send("q", 1))
    log.do(RaiseLevel(7), Receive("q", 2, 1000, 1))
    log.do(*(CreateSigningKey(records.SigningKey(key, b"certificate")) for key in (bytes(20_000), b"first", b"second")))
    log.do(*(topics.PutTopic("t", labels={"a": text}, expected_labels={"a": ""}) for text in ("first", "second")))
    log.do(AdoptMigration(5), session=0)
    return log


def _signing_keys() -> Writer:
    log = Writer("signing keys")
    log.do(CreateSigningKey(records.SigningKey(b"unsealed", b"certificate")))
    log.do(RaiseLevel(9))
    log.do(*(AddSigningKey(key, b"certificate") for key in (b"", bytes(20_000), b"first", b"second")))
    for key in (b"third", b"fourth", b"fifth"):
        log.do(AddSigningKey(key, key, "replace"))
        log.after(DAY_MS // 2)
    log.do(*(AddSigningKey(b"key", b"%d" % number) for number in range(65)))
    log.do(AddSigningKey(b"last", b"certificate", "drop"))
    return log


def _migrated_state() -> Writer:
    """A message that was sent under store format 2 is still recognised by its content, until its window ends."""
    log, until_ms = Writer("a state that was migrated from store format 2"), START_MS + MINUTE_MS
    log.queue("q", dedup_by="content", dedup_window_ms=MINUTE_MS)
    older_digest = hashlib.blake2b(b"\0\0body 0", digest_size=16).digest()
    log.script.records = {
        keys.MIGRATION_KEY: records.encode(records.Migration(5, until_ms)),
        keys.dedup_key(log.number("q"), older_digest): records.encode(records.Dedup(9, until_ms)),
    }
    log.do(RaiseLevel(8))
    log.do(AdoptMigration(5), session=0)
    log.send("q", 2)
    log.now_ms += MINUTE_MS
    log.send("q")
    return log


def _lifetimes() -> Writer:
    log = Writer("lifetimes that restart, of messages from before and after the raise")
    log.queue("dead")
    log.queue("q", retention_ms=MINUTE_MS, dead_letter_queue="dead", on_expiry="dead_letter")
    for _ in range(2):
        log.send("q", 2, delay_ms=1000)
        log.send("q", 2, ttl_ms=30_000)
        log.do(RaiseLevel(8))
    log.after(1000)
    log.do(Receive("q", 8, 1000, 1), Nack("q", [Claim(1, 1, 1), Claim(1, 5, 1)], DAY_MS))
    log.do(Nack("q", [Claim(1, 3, 1), Claim(1, 7, 1)], give_up=True))
    log.do(redrive.StartRedrive("dead"))
    log.do(redrive.StepRedrive(log.number("dead"), 1, 0, [(1, 2)], 2), session=0)
    log.after(1000)
    log.do(messages.ChangeMessage("q", 4, 5000), messages.ChangeMessage("q", 8, 5000))
    log.queue("q", retention_ms=2 * MINUTE_MS, dead_letter_queue="missing", on_expiry="dead_letter")
    for pause_ms in (MINUTE_MS, 2 * MINUTE_MS, DAY_MS, 2 * MINUTE_MS):
        log.after(pause_ms)
    return log


def _topic_repeats() -> Writer:
    log = Writer("repeats in a fifo topic")
    log.queue("q")
    log.do(topics.PutTopic("t", True), topics.PutSubscription("t", "s", "q"), RaiseLevel(8))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    runs = [Run(2, Options(group="g", dedup_id="x")), Run(1, Options(group="h", dedup_id="x"))]
    publish = Publish("t", 3, [], runs, False, [Target("s", version, [(0, 3)], "q")], version, list("abc"))
    log.do(publish, publish)
    log.now_ms += MINUTE_MS
    log.do(topics.PutTopic("t", True, {topics.SCOPE_LABEL: topics.GROUP_SCOPE}), publish)
    log.after(4 * MINUTE_MS)
    log.now_ms += MINUTE_MS
    log.do(publish)
    log.after(5 * MINUTE_MS, steps_max=1, times=4)
    return log


def _late_acks() -> Writer:
    log = Writer("late acks of dead letters")
    log.do(RaiseLevel(8))
    log.queue("dead")
    log.queue("q", attempts_max=1, dead_letter_queue="dead")
    log.send("q", 4)
    log.do(Receive("q", 4, 1000, 1))
    log.after(1000)
    log.do(Receive("dead", 1, 1000, 2), Ack("q", [Claim(1, 1, 3)], notes={2: "done"}))
    log.after(DAY_MS)
    log.do(Ack("q", [Claim(1, 4, 1)]))
    return log


def _retried_dead_letters() -> Writer:
    log = Writer("dead letters that are retried by id")
    log.do(RaiseLevel(8))
    log.queue("dead")
    log.queue("q", attempts_max=1, dead_letter_queue="dead")
    log.queue("alone", attempts_max=1)
    for name in ("q", "alone"):
        log.send(name, 3, ttl_ms=DAY_MS)
        log.do(Receive(name, 3, 1000, 1), Nack(name, [Claim(1, 1, 3)]))
    log.do(redrive.RetryDeadLetter("dead", 2, ["dead"]), redrive.RetryDeadLetter("dead", 2))
    log.do(redrive.RetryDeadLetter("alone", 2), redrive.RetryDeadLetter("alone", 2))
    return log


def _quota_overhead() -> Writer:
    log = Writer("quotas count an overhead for each message")
    log.queue("q")
    log.do(quotas.PutQuota(records.Quota("*", stored_bytes=2000)))
    log.do(RaiseLevel(8))
    for _ in range(2):
        log.send("q", 3)
        log.do(quotas.PutQuota(records.Quota("*", stored_bytes=2000)))
    log.do(queues.PurgeQueue("q"), quotas.DeleteQuota("*"))
    return log


def _pauses() -> Writer:
    log = Writer("a paused queue, backups and a restore")
    log.do(RaiseLevel(8))
    log.queue("q", paused=True)
    log.queue("q", attempts_max=2)
    log.send("q", 2)
    log.do(Receive("q", 1, 0, 1), topics.PutTopic("t"), backup.RecordBackup(5, 1000), backup.RecordBackup(6))
    log.do(backup.ForgetBackups(), backup.RecordBackup(7), backup.MarkRestored(1000, True, 7), session=0)
    log.send("q")
    log.queue("new")
    log.do(backup.ResumeCluster(), Send("q", 1), Send("new", 1))
    return log


def _restored_acks() -> Writer:
    log = Writer("restores before and after the raise to level 9, and the deletion of their skipped ids")
    log.do(RaiseLevel(8))
    log.queue("q")
    log.do(backup.MarkRestored(10, False, 7), backup.ResumeCluster(), session=0)
    log.do(RaiseLevel(9))
    log.send("q", 2)
    for gap in (0, 1000):
        log.do(backup.MarkRestored(gap, False, 7), backup.ResumeCluster(), session=0)
    log.do(Receive("q", 2, 1000, 1), Ack("q", [Claim(1, 11, 2)]))
    log.do(queues.PurgeQueue("q"))
    log.after(0)
    return log


def _workers() -> Writer:
    log = Writer("receives that are limited by size and by group, and an active consumer that leaves")
    log.do(RaiseLevel(9))
    log.queue("q", fifo=True, single_active=True)
    log.do(Send("q", 6, [Run(3, Options(group="g")), Run(3, Options(group="h"))]))
    log.do(Receive("q", 6, 0, 1, 0, "first", one_per_group=True), Ack("q", [Claim(1, 1, 1), Claim(1, 4, 1)]))
    log.do(DeactivateConsumer("q", "other"), Receive("q", 6, 0, 2, 0, "second"))
    log.do(DeactivateConsumer("q", "first"), DeactivateConsumer("none", "first"))
    log.do(Receive("q", 6, 0, 3, 0, "second", bytes_max=1))
    return log


def _unused_queues() -> Writer:
    log = Writer("queues that are deleted when unused")
    log.do(RaiseLevel(8))
    for name in "abc":
        log.queue(name, delete_unused_after_ms=10_000)
    log.send("a")
    log.do(Receive("a", 1, 15_000, 1), Receive("b", 1, 0, 2, 20_000))
    log.queue("c", delete_unused_after_ms=5000)
    for pause_ms in (10_000, 10_000, 10_000, 1000, DAY_MS, MINUTE_MS):
        log.after(pause_ms)
    return log


def _fenced(name: str) -> Writer:
    """Shard 1, whose first split has a conflict and is cancelled, and whose second has fenced the names `b*`."""
    log, steps = Writer(name), (Step(0, ("*",), 1),)
    log.do(RaiseLevel(8), access_keys.CreateAccessKey("A" * 16, b"sealed", ["admin"], ["*"]))
    founding = Founding(1, 2, 1, {"n1.1.1": "store"}, {"n1.1.1": "n1:7801"})
    change = Change(2, Task("split", 1, 2, ("b*",), ("n1",)), {"n1.2.2": 7802})
    put_map = shards.PutShardMap(ShardMap(1, steps, {1: DataShard({"n1.1.1": 7801}, founding)}, 2, change))
    log.do(put_map, put_map, shards.EndSplit(1, 1, steps), shards.CleanUpSplit())
    log.queue("a", attempts_max=1, dead_letter_queue="a-dead")
    for queue in ("a-dead", "a-temporary", "b"):
        log.queue(queue)
    log.do(topics.PutTopic("b"), topics.PutSubscription("b", "s", "b"))
    log.do(schedules.PutSchedule("b-often", Plan("b", b"body 0", every_ms=1000)))
    log.send("a", 2)
    log.do(Receive("a", 1, 1000, 1), Nack("a", [Claim(1, 1, 1)]))
    log.do(shards.BeginSplit(2, steps, ("b*",)), topics.PutSubscription("b", "t", "a-temporary"), shards.Fence(2))
    log.do(shards.EndSplit(2, 1, steps), topics.DeleteSubscription("b", "t"), queues.DeleteQueue("a-temporary"))
    log.do(shards.BeginSplit(3, steps, ("a",), True), shards.Fence(3), shards.EndSplit(3, 1, steps))
    log.do(shards.BeginSplit(4, steps, ("b*",)), shards.Fence(4), Send("b", 1), Send("a", 1))
    return log


_AFTER_SPLIT = (Step(0, ("*",), 1), Step(1, ("b*",), 2))


def _split_parent() -> Writer:
    log = _fenced("a shard that is split, and copies of quotas")
    log.do(shards.EndSplit(4, 1, _AFTER_SPLIT), shards.Fence(4), shards.CleanUpSplit())
    log.do(shards.CopyQuotas(5, [records.Quota("*", queues=3)], [records.Usage(queues=1)]))
    log.queue("a-more")
    log.do(shards.CopyQuotas(4, [], []), shards.CopyQuotas(6, [], []))
    log.after(1000)
    return log


def _split_child() -> Writer:
    log = _fenced("a shard that is founded by a split")
    log.do(shards.EndSplit(4, 2, _AFTER_SPLIT), session=0)
    log.do(Send("a", 1), Send("b", 1), shards.CleanUpSplit())
    log.after(1000)
    return log


def _upload(name: str, *nodes: PlannedNode, first: int = 0) -> UploadWorkflow:
    return UploadWorkflow("q", name, first, list(nodes), MINUTE_MS)


def _workflows() -> Writer:
    log, step = Writer("workflows that succeed"), PlannedNode("step", queue="q", name="task")
    log.queue("dead")
    log.queue("q", attempts_max=1, dead_letter_queue="dead")
    log.do(quotas.PutQuota(records.Quota("*", stored_bytes=100_000)))
    head = _upload("w", PlannedNode("chain", 5), step, PlannedNode("group", 2, allows_failures=True))
    log.do(head, head, _upload("w", step), _upload("w", step, first=4), _upload("none", step, first=1))
    log.do(_upload("w", step, step, step, first=3))
    log.do(Receive("q", 1, 0, 1), Nack("q", [Claim(1, 1, 1)]))
    log.do(redrive.RetryDeadLetter("dead", 1))
    log.do(Receive("q", 1, 0, 2), CompleteStep("q", 2, 1, True), CompleteStep("q", 2, 2, True, "note"))
    log.do(Receive("q", 2, 0, 3), Nack("q", [Claim(3, 3, 1)]), Ack("q", [Claim(3, 4, 1)]))
    log.after(0)
    log.do(Receive("q", 1, 0, 4))
    log.after(MINUTE_MS)
    log.do(CompleteStep("q", 5, 4, True))
    log.after(0)
    log.do(_upload("next", PlannedNode("chain", 8), *[step] * 8), Receive("q", 1, 0, 5), CompleteStep("q", 6, 5, True))
    for _ in range(2):
        log.after(15 * DAY_MS)
    return log


def _interrupted_workflows() -> Writer:
    log, step = Writer("workflows that are blocked, cancelled and deleted"), PlannedNode("step", queue="small")
    log.queue("q")
    log.queue("small", messages_max=2)
    log.do(_upload("incomplete", PlannedNode("chain", 2), step), _upload("empty", PlannedNode("group")))
    log.do(_upload("wide", PlannedNode("group", 9), *[step] * 9), _upload("refused", step))
    log.after(0, steps_max=3, times=4)
    for operation in (messages.CancelMessage("small", 1), queues.PurgeQueue("small"), CancelWorkflow("small", "wide")):
        log.do(operation)
        log.after(MINUTE_MS)
    log.queue("small", messages_max=2, overflow="drop_oldest")
    log.do(_upload("evicted", PlannedNode("group", 3), *[step] * 3))
    log.after(0)
    log.do(queues.DeleteQueue("q"), CancelWorkflow("small", "evicted"))
    log.after(0, steps_max=2)
    log.after(0)
    return log


def _declined_backups() -> Writer:
    log = Writer("declined backups")
    log.do(RaiseLevel(13))
    log.do(backup.RecordBackup(5, 1000), backup.ForgetBackups(declines=True))
    log.do(backup.RecordBackup(6))
    return log


def _workflow_digests() -> Writer:
    log, step = Writer("workflow digests"), PlannedNode("step", queue="q")
    log.do(RaiseLevel(13))
    log.queue("q")
    nodes = [PlannedNode("chain", 3), step, step, step]
    for first, contents in ((0, "ab"), (0, "ax"), (2, "c"), (3, "d"), (0, "abcd"), (1, "xc"), (0, "abcx")):
        digests = "".join(8 * each for each in contents).encode()
        log.do(msgspec.structs.replace(_upload("w", *nodes[first:][: len(contents)], first=first), digests=digests))
    log.do(CancelWorkflow("q", "w"))
    for _ in range(2):
        log.after(15 * DAY_MS)
    return log


def _continue(message_id: int, token: int, *nodes: PlannedNode, first: int = 0) -> ContinueMessage:
    return ContinueMessage("q", message_id, token, first, list(nodes), MINUTE_MS, "job", note="note")


def _continued_steps() -> Writer:
    log = Writer("steps that continue", WORKFLOW_DEPTH_MAX=2, WORKFLOW_NODES_MAX=20)
    plain, group = PlannedNode("step", queue="q", name="task"), PlannedNode("group", 3)
    step = msgspec.structs.replace(plain, details=StepDetails("page=1"))
    log.do(RaiseLevel(13))
    log.queue("q")
    log.do(_upload("old", plain))
    log.do(RaiseLevel(14))
    log.do(*[_upload("w", PlannedNode("chain", 2), step, step)] * 2, Receive("q", 2, 1000, 1))
    log.do(_continue(1, 1, step), _continue(2, 1, step, first=1), _continue(2, 1, PlannedNode("group", 19)))
    log.do(_continue(2, 1, group, step), _continue(2, 1, step, first=3))
    log.after(MINUTE_MS)
    log.do(Receive("q", 2, 0, 2), _continue(2, 1, step, step, first=2), _continue(2, 2, group, step))
    log.do(_continue(2, 2, step, step, first=2), _continue(3, 2, PlannedNode("group")))
    log.after(0)
    log.do(Receive("q", 3, 0, 3), _continue(4, 3, PlannedNode("chain", 1), step), _continue(5, 3, group, step))
    log.do(*(CompleteStep("q", message_id, 3, True) for message_id in (4, 5, 6)))
    log.after(0)
    log.do(Receive("q", 1, 0, 4), CompleteStep("q", 7, 4, True))
    for _ in range(2):
        log.after(15 * DAY_MS)
    return log


def _continued_jobs() -> Writer:
    log, step = Writer("jobs that continue"), PlannedNode("step", queue="q", name="task")
    group = PlannedNode("group", 2)
    log.do(RaiseLevel(14))
    log.queue("dead")
    log.queue("q", attempts_max=1, dead_letter_queue="dead")
    log.send("q", 6)
    log.do(Receive("q", 6, 1000, 1), _continue(1, 1, group, step, step), _continue(2, 1, step))
    log.do(_continue(3, 1, group), _continue(3, 1, group, step), SendSignal("q", "q.3", "go", "1"))
    log.do(CancelJob("q", 3, "other"), CancelJob("q", 3), CancelJob("q", 2), CancelJob("q", 2))
    log.do(_continue(4, 1, group), Ack("q", [Claim(1, 4, 1)]), CancelJob("q", 4), _continue(5, 1, group))
    log.after(2000)
    log.do(CancelWorkflow("q", "q.5", is_own=True), _continue(5, 1, step), _continue(6, 1, step))
    for _ in range(3):
        log.after(15 * DAY_MS)
    return log


def _signals() -> Writer:
    log, names = Writer("signals"), ("early", "waiting", "late", "blocked", "early")
    timeouts = [Options(delay_ms=1000 if name == "late" else DAY_MS) for name in names]
    waits = [
        PlannedNode("step", 0, False, "q", name, each, StepDetails("", name))
        for name, each in zip(names, timeouts, strict=True)
    ]
    log.do(RaiseLevel(14))
    log.queue("q", messages_max=2)
    log.do(_upload("w", PlannedNode("chain", 7), PlannedNode("group", 5, allows_failures=True), *waits))
    log.do(*(SendSignal("q", "w", "early", value) for value in "112"), SendSignal("q", "w", "early", "3", True))
    log.do(_upload("w", PlannedNode("step", queue="q", name="task"), first=7))
    log.after(0)
    log.after(1000)
    log.do(*(SendSignal("q", "w", name, "4") for name in ("blocked", "waiting", "late", "unused")))
    log.do(Receive("q", 1, 0, 1), CompleteStep("q", 2, 1, True))
    log.after(0)
    log.do(Receive("q", 1, 0, 2), CompleteStep("q", 3, 2, True))
    log.after(0)
    log.do(SendSignal("q", "w", "last", "5"))
    log.after(15 * DAY_MS)
    return log


def _push_targets() -> Writer:
    log, settings = Writer("push targets"), PushSettings(b"sealed")
    log.queue("q")
    log.do(RaiseLevel(9), session=0)
    log.do(push.ResumePushTarget("q"), *(push.PutPushTarget(queue, settings, 0) for queue in ("q", "q", "none")))
    log.send("q", 3)
    first = log.push_version("q")
    log.do(Receive("q", 1, 0, 1, only_wait=True), Receive("q", 1, 0, 2, push_version=first))
    for state, pause_ms in (("throttled", 5000), ("active", 0), ("failing", 0), ("disabled", 0), ("active", 0)):
        log.after(1000, times=0)
        log.do(push.ReportPushHealth("q", log.push_version("q"), state, "reason", pause_ms))
    log.do(Receive("q", 1, 0, 3, push_version=first), push.ReportPushHealth("q", first, "active", ""))
    log.do(push.PutPushTarget("q", PushSettings(b"other", 100, 1, "message"), log.push_version("q"), keeps_health=True))
    log.do(push.ResumePushTarget("q"), queues.PurgeQueue("q"))
    log.queue("q", delete_unused_after_ms=MINUTE_MS)
    for pause_ms in (DAY_MS, DAY_MS, 1000):
        log.after(pause_ms)
    log.do(push.DeletePushTarget("q"))
    log.do(push.PutPushTarget("q", settings, 0), queues.DeleteQueue("q"))
    return log


def _http_subscriptions() -> Writer:
    log, topic, names = Writer("HTTP subscriptions"), "t" * 256, ("0" * 36, "1" * 36)
    queue, other = (subscription_queue(topic, name) for name in names)
    puts = [push.PutHttpSubscription(topic, name, PushSettings(b"sealed"), 0, enveloped=False) for name in names]
    log.queue("dead")
    log.do(RaiseLevel(9), session=0)
    log.do(quotas.PutQuota(records.Quota("*t", stored_bytes=100_000)), puts[0], topics.PutTopic(topic), *puts, puts[0])
    log.do(push.ConfirmHttpSubscription(queue, 1), push.ConfirmHttpSubscription(queue, log.push_version(queue)))
    log.do(msgspec.structs.replace(puts[0], instead_of=log.push_version(queue), dead_letter_queue="dead"))
    log.do(queues.PutQueue(queue, QueueSettings()), queues.DeleteQueue(queue), push.DeletePushTarget(queue))
    log.do(
        topics.PutSubscription(topic, names[0], "dead"), registrations.PutRegistration("consumer", queue[-42:], "", "")
    )
    number = records.decode_topic(log.stored(keys.topic_key(topic))).number
    subscription = records.decode_subscription(log.stored(keys.subscription_key(number, names[0])))
    log.do(Publish(topic, 2, targets=[target_of(subscription, [(0, 2)])]))
    log.do(Receive(queue, 1, 0, 1), Nack(queue, [Claim(1, 1, 1)], give_up=True), redrive.RetryDeadLetter("dead", 1))
    log.do(Transaction([Ack(queue, []), Ack(other, [])]))
    log.do(topics.DeleteSubscription(topic, names[1]))
    log.do(topics.DeleteTopic(topic))
    log.after(0)
    return log


def _rate_windows() -> Writer:
    log = Writer("rate limits: periods, refunds and changes")
    for token, rate in enumerate((Rate(3, 10_000), Rate(3, 10_000, 3), Rate(4, 1000), None), 1):
        log.queue("q", rate=rate, group_rate=rate)
        log.send("q", 6, group="g")
        log.do(Receive("q", 9, DAY_MS, token))
        log.do(Nack("q", [Claim(token, 1, 24)], 0, unseen=True))
        for pause_ms in (0, 4000, 6000):
            log.after(pause_ms)
            log.do(Receive("q", 9, DAY_MS, 10 + token))
    return log


def _changed_limits() -> Writer:
    log = Writer("changed limits apply to the backlog")
    log.queue("q")
    for group in "gh" * 20:
        log.send("q", 2, group=group)
    log.do(Receive("q", 70, DAY_MS, 1))
    log.do(Nack("q", [Claim(1, 1, 3)], 0))
    for settings in ({"group_concurrency_max": 40}, {"fair": True, "attempts_max": 1}, {}):
        log.queue("q", **settings)
        for _ in range(3):
            log.do(Receive("q", 1, DAY_MS, 2))
            log.after(0, steps_max=20, times=1)
    return log


def _changed_delays() -> Writer:
    log = Writer("retroactive delays")
    log.queue("q", fifo=True, delay_ms=MINUTE_MS)
    log.send("q", group="old")
    log.do(RaiseLevel(9), session=0)
    log.after(MINUTE_MS)
    for delay_ms in (DAY_MS, 0, MINUTE_MS, 1000):
        for options in ({}, {"ttl_ms": DAY_MS}, {"delay_ms": 5000}):
            log.send("q", 2, group="g", **options)
        log.do(queues.PutQueue("q", QueueSettings(fifo=True, delay_ms=delay_ms), retroactive_delay=True))
        log.after(1000, steps_max=2, times=6)
    log.do(Receive("q", 10, 0, 1))
    log.do(queues.PutQueue("q", QueueSettings(fifo=True), retroactive_delay=True), queues.PurgeQueue("q"))
    log.after(0)
    return log


def _calendar_steps() -> Writer:
    log = Writer("steps of the calendar", CALENDAR_STEPS_MAX=2)
    log.do(RaiseLevel(10))
    log.queue("q")
    log.do(backup.RecordBackup(START_MS))
    for name in "ab":
        log.do(schedules.PutSchedule(name, Plan("q", b"", every_ms=MINUTE_MS)))
        log.do(schedules.FireSchedule(name, 1, 0, START_MS + MINUTE_MS), session=0)
    for options in ({"at_ms": START_MS + DAY_MS}, {"at_ms": START_MS + 5000, "ttl_ms": 1000}, {"delay_ms": DAY_MS}):
        log.send("q", 3, **options)
    log.do(messages.ChangeMessage("q", 2, priority=1), messages.ChangeMessage("q", 8, at_ms=START_MS + DAY_MS))
    for offset_ms in (-2000, -DAY_MS, -DAY_MS, DAY_MS):
        log.do(SetCalendar(offset_ms), backup.RecordBackup(START_MS), session=0)
        log.send("q", at_ms=START_MS + MINUTE_MS)
        log.after(5000, steps_max=2, times=8)
    return log


def _ended_leases() -> Writer:
    log = Writer("leases that end only if unchanged")
    log.do(RaiseLevel(10))
    log.queue("q")
    log.send("q", 4)
    log.do(Receive("q", 4, MINUTE_MS, 1))
    log.do(Extend("q", [Claim(1, 2, 1)], DAY_MS), Ack("q", [Claim(1, 4, 1)]))
    for queue, expiries in (("none", [0]), ("q", []), ("q", [START_MS + MINUTE_MS])):
        log.do(EndLeases(queue, [Claim(1, 1, 4)], expiries))
    log.after(0)
    return log


def _retries() -> Writer:
    log = Writer("retries that are brought forward, and origins through moves")
    log.do(RaiseLevel(10))
    log.queue("dead")
    log.queue("q", attempts_max=2, dead_letter_queue="dead")
    log.send("q", 4)
    log.send("q", delay_ms=DAY_MS)
    log.do(Receive("q", 4, MINUTE_MS, 1), Nack("q", [Claim(1, 1, 3)], DAY_MS))
    for queue, runs in (("none", []), ("q", [(1, 0)]), ("q", [(2, 9)])):
        log.do(RetryNow(queue, runs))
    log.after(0)
    log.do(Receive("q", 4, MINUTE_MS, 2), Nack("q", [Claim(2, 2, 2)]))
    log.do(messages.ChangeMessage("dead", 2, priority=1), redrive.RetryDeadLetter("dead", 2))
    return log


def _key_record() -> Writer:
    log = Writer("the record of keys, and resealing")
    log.do(RequireEncryption(True), RaiseLevel(10))
    log.do(*map(RequireEncryption, (True, True, False)))
    first, second, third = (digit * 8 for digit in "123")
    for kind in ("storage", "seal"):
        log.do(RecordKeys(kind, first), RecordKeys(kind, second, retires=True), RecordKeys(kind, "no id"))
        log.after(1000)
        log.do(RecordKeys(kind, second, [third]), RecordKeys(kind, second, retires=True), RecordKeys(kind, first))
    log.do(RecordKeys("seal", "f" * 8, [f"{number:08}" for number in range(15)]))
    log.queue("q")
    log.do(access_keys.CreateAccessKey("TRIADMINADMINADMIN01", b"old", ["admin"], ["*"]), AddSigningKey(b"old", b"pem"))
    log.do(push.PutPushTarget("q", PushSettings(b"old"), 0))
    for new in (b"longer", b"new", b"bad"):
        log.do(*(ResealSecret(kind, "TRIADMINADMINADMIN01", b"old", new) for kind in ("access-key", "signing-key")))
        log.do(ResealPushTarget("q", b"old", new), ResealPushTarget("none", b"old", new))
    return log


def _owners() -> Writer:
    log = Writer("owners of resources, and a send with a dedup window of its own")
    log.do(RaiseLevel(10))
    log.do(queues.PutQueue("q", QueueSettings(attempts_max=5, tags={"a": "1"}), by_program=True))
    log.do(queues.PutQueue("q", QueueSettings(attempts_max=6, tags={"a": "1", "b": ""})))
    for settings in (QueueSettings(attempts_max=6), QueueSettings(attempts_max=6)):
        log.do(queues.PutQueue("q", settings, by_program=True, declared=["attempts_max", "fair"]))
    log.do(topics.PutTopic("t"), topics.PutTopic("t", labels={"k": "v"}, by_program=True))
    log.do(*(topics.PutSubscription("t", name, "q", "a.*", by_program=True) for name in "su"))
    for resource in ("queue:q", "push:q", "topic:t", "schedule:x", "subscription:t:s", "subscription:t:x", "quota:q"):
        log.do(SetOwner(resource, ["q", "t"], ["pattern"]))
    for _ in range(2):
        log.do(Send("q", 1, [Run(1, Options(dedup_id="d"))], [], 5000))
    log.after(5000)
    log.do(topics.DeleteSubscription("t", "u"), topics.DeleteTopic("t"), queues.DeleteQueue("q"))
    return log


def _all_owners() -> Writer:
    log = Writer("owners of quotas, schedules and push targets")
    log.do(RaiseLevel(11))
    log.queue("q")
    log.do(SetOwner("quota:q*", ["q*"]), quotas.PutQuota(Quota("q*", 5)), SetOwner("quota:q*", ["q*"], ["queues"]))
    for version, by_program in enumerate((True, False)):
        log.do(push.PutPushTarget("q", PushSettings(b"sealed"), version, by_program=by_program))
        log.do(schedules.PutSchedule("x", Plan("q", b"", b"", Options(), every_ms=MINUTE_MS), by_program=by_program))
    log.do(quotas.PutQuota(Quota("r", 5)), SetOwner("quota:r", ["r"]))
    log.do(quotas.DeleteQuota("r"))
    return log


def _losses() -> Writer:
    log = Writer("losses, and the settings of warnings")
    log.do(RaiseLevel(11))
    log.queue("q", messages_max=2, overflow="drop_oldest", retention_ms=MINUTE_MS, lease_warning_ms=MINUTE_MS)
    log.queue("r", loss_warning=False)
    log.do(Send("q", 2), Receive("q", 1, MINUTE_MS, 1), Send("q", 1))
    log.after(2 * MINUTE_MS)
    log.do(queues.DeleteQueue("q"))
    return log


def _ages_and_continuing_losses() -> Writer:
    log = Writer("ages through delays and retries, and losses between acks")
    log.do(RaiseLevel(12))
    log.queue("q", age_warning_ms=MINUTE_MS)
    log.send("q", 3, delay_ms=MINUTE_MS)
    log.after(2 * MINUTE_MS)
    log.do(Receive("q", 3, MINUTE_MS, 1), Nack("q", [Claim(1, 1, 1)], 2 * MINUTE_MS))
    log.do(Nack("q", [Claim(1, 2, 1)], 3 * MINUTE_MS, unseen=True), Nack("q", [Claim(1, 3, 1)], DAY_MS))
    log.do(messages.ChangeMessage("q", 3, delay_ms=0))
    log.after(4 * MINUTE_MS)
    log.queue("r", messages_max=1, overflow="drop_oldest")
    for token, pause_ms in enumerate((MINUTE_MS, 20 * MINUTE_MS, DAY_MS), 2):
        log.do(Send("r", 1), Send("r", 1), Receive("r", 1, MINUTE_MS, token))
        log.do(Ack("r", [Claim(token, 2 * token - 2, 1)]))
        log.after(pause_ms)
    return log


def _unlimited_retention() -> Writer:
    log = Writer("queues without a lifetime")
    log.do(RaiseLevel(12))
    log.queue("old")
    log.queue("q", retention_ms=0)
    log.do(RaiseLevel(13))
    log.do(queues.PutQueue("q", QueueSettings(retention_ms=0), by_program=True))
    log.do(queues.PutQueue("chosen", QueueSettings(retention_ms=14 * DAY_MS), by_program=True))
    for name in ("old", "q"):
        log.send(name, 2, ttl_ms=DAY_MS)
        log.do(Receive(name, 1, MINUTE_MS, 1), Nack(name, [Claim(1, 1, 1)], give_up=True))
        log.send(name, delay_ms=DAY_MS)
    log.after(14 * DAY_MS)
    log.queue("old", retention_ms=0)
    log.after(400 * DAY_MS)
    log.queue("q", retention_ms=DAY_MS)
    log.after(MINUTE_MS)
    return log


def _used_ids() -> Writer:
    log = Writer("ids in queues that are created again")
    for level in (12, 13, 13):
        log.do(RaiseLevel(level))
        log.queue("q")
        log.send("q", 3)
        log.do(queues.DeleteQueue("q"))
    log.do(shards.SkipUsedIds(5))
    for name in "qr":
        log.queue(name)
        log.send(name)
    return log


def _ready_limits() -> Writer:
    log = Writer("limits that count only ready messages")
    log.do(RaiseLevel(10))
    for token, overflow in enumerate(("reject", "drop_oldest"), 1):
        log.queue(overflow, messages_max=2, overflow=overflow, count_only_ready=True)
        log.do(Send(overflow, 2), Receive(overflow, 2, MINUTE_MS, token), Send(overflow, 2), Send(overflow, 1))
        log.after(2 * MINUTE_MS)
        log.send(overflow)
        log.send(overflow, 3, delay_ms=MINUTE_MS)
    return log


def _combined_sends() -> Writer:
    def key(first: int, count: int, name: bytes, owner: str = "") -> SendKey:
        return SendKey(first, count, name * 16, b"f" * 16, owner)

    log = Writer("sends with the idempotency keys of several requests", KEYS_BYTES_MAX=1)
    log.do(RaiseLevel(10))
    log.queue("q", dedup_window_ms=MINUTE_MS)
    log.do(Send("q", 4, keys=[key(0, 1, b"a", "FULL"), key(2, 2, b"b", "FULL")]))
    for refused in (key(1, 1, b"a"), key(1, 1, b"c"), key(1, 1, b"d", "FULL"), key(0, 1, b"d"), key(1, 2, b"d")):
        log.do(Send("q", 2, keys=[key(0, 1, b"c"), refused]))
    runs = [Run(1, Options()), Run(3, Options(dedup_id="d")), Run(1, Options())]
    log.do(Send("q", 5, runs, keys=[key(0, 1, b"c"), key(1, 2, b"d"), key(3, 1, b"e"), key(4, 1, b"f")]))
    for pause_ms in (0, 10 * MINUTE_MS):
        log.after(pause_ms, times=3)
        log.do(*(Keyed(name * 16, b"f" * 16, Send("q", 1)) for name in (b"b", b"e")))
    return log


def _appended_ids() -> Writer:
    log = Writer("identifiers in order of arrival, and a full index", APPENDED_IDS_MAX=7, APPENDED_LONG_IDS_MAX=4)
    log.do(RaiseLevel(10))
    log.queue("short", dedup_window_ms=10 * MINUTE_MS)
    log.queue("long", dedup_window_ms=10 * MINUTE_MS + 1)
    for name in "abcdabcd":
        sends = [Send(queue, 1, [Run(1, Options(dedup_id=name))]) for queue in ("short", "long")]
        log.do(Keyed(name.encode() * 16, b"f" * 16, Send("short", 1)), *sends, RaiseLevel(11))
    log.do(queues.DeleteQueue("long"))
    log.after(10 * MINUTE_MS, times=3)
    return log


def _grants_and_trusts() -> Writer:
    def create(letter: str, role: str, **more: list) -> access_keys.CreateAccessKey:
        return access_keys.CreateAccessKey(letter * 16, b"sealed", [role], ["*"], **more)

    trusts = [records.Trust("k8s", "sub", "billing")]
    grants = [records.KeyGrant(("producer", "subscriber"), ("mails*", "events"))]
    log = Writer("access keys with grants and trusts")
    log.do(RaiseLevel(10))
    log.do(create("A", "admin", trusts=trusts), create("B", "admin"), create("C", "admin", trusts=trusts))
    log.do(create("D", "admin", more_grants=grants), create("E", "subscriber"))
    for _ in range(2):
        log.do(Keyed(b"k" * 16, b"f" * 16, create("F", "consumer", more_grants=grants, trusts=trusts)))
    log.do(*(access_keys.RevokeAccessKey(letter * 16) for letter in "BCBEFB"))
    log.queue("own")
    log.do(topics.PutTopic("t"), topics.PutSubscription("t", "s", "own", patterns=["o*"]))
    for patterns in (["other"], ["o*"]):
        log.do(topics.PutSubscription("t", "s", "own", "a.*", patterns=patterns))
        log.do(SetOwner("subscription:t:s", ["o*"], [], patterns), topics.DeleteSubscription("t", "s", patterns))
    return log


def _tracebacks() -> Writer:
    log = Writer("tracebacks", TRACEBACKS_BYTES_MAX=20)
    log.do(RaiseLevel(11))
    log.queue("dead")
    log.queue("q", dead_letter_queue="dead")
    log.send("q", 4)
    log.do(Receive("q", 4, 1000, 1), Nack("q", [Claim(1, 1, 4)], 0, traceback="line 1"))
    log.do(Receive("q", 4, 1000, 2), Nack("q", [Claim(2, 1, 1)], give_up=True, traceback="line 2"))
    log.do(Nack("q", [Claim(2, 2, 1)], 0, unseen=True), Receive("dead", 1, 1000, 3))
    log.after(1000)
    log.do(Ack("dead", [Claim(3, 1, 1)]))
    return log


def _senders() -> Writer:
    log, step = Writer("senders"), PlannedNode("step", queue="q", name="task")
    log.do(RaiseLevel(13))
    log.queue("dead")
    log.queue("q", dead_letter_queue="dead")
    log.do(Send("q", 2, sender="A"), Send("q", 1, sender="A"), Send("q", 1, sender="B"), Send("q", 1))
    log.do(Receive("q", 5, 1000, 1), Ack("q", [Claim(1, 1, 1), Claim(1, 4, 2)], notes={1: "a", 4: "b", 5: "c"}))
    log.do(Nack("q", [Claim(1, 2, 1)], give_up=True), Receive("dead", 1, 1000, 2))
    log.do(Ack("dead", [Claim(2, 1, 1)], notes={1: "d"}))
    log.do(msgspec.structs.replace(_upload("w", step), sender="B"), Receive("q", 1, 0, 3))
    log.do(CompleteStep("q", 6, 3, True))
    return log


def _restored_trusts_and_sign_outs() -> Writer:
    admin, other, edit = "A" * 16, "B" * 16, access_keys.EditAccessKey
    first, second = records.Trust("ci", "project", "7"), records.Trust("ci", "project", "8")
    log = Writer("trusts that are added back, and sign-outs")
    log.do(RaiseLevel(13))
    log.do(access_keys.CreateAccessKey(admin, b"sealed", ["admin"], ["*"]))
    log.do(access_keys.CreateAccessKey(other, b"sealed", ["viewer"], ["*"], trusts=[first, second]))
    log.do(edit(other, trusts=[second]), Keyed(b"k" * 16, b"f" * 16, edit(other, trusts=[first, second])))
    log.do(*(SignOut(admin, 1000 + number, b"session1") for number in range(102)))
    log.do(SignOut(other, 1000, b"session2"))
    return log


def _authorities() -> Writer:
    log, admin, old, new = Writer("the keys on which resources run"), "A" * 16, "B" * 16, "C" * 16
    grants = (records.KeyGrant(("manager",), ("q*",)), records.KeyGrant(("subscriber",), ("t",)))
    team, stranger = Actor(old, 3, grants), Actor("D" * 16, 3, grants[:1])

    def publish() -> Publish:
        return Publish("t", 1, targets=[Target("s", 1, [(0, 1)], "q")], version=1)

    log.do(RaiseLevel(13), access_keys.CreateAccessKey(admin, b"sealed", ["admin"], ["*"]))
    log.do(*(access_keys.CreateAccessKey(each, b"sealed", ["manager"], ["*"]) for each in (old, new)))
    log.queue("q", messages_max=1)
    log.do(topics.PutTopic("t"), topics.PutSubscription("t", "s", "q", actor=team), publish(), publish())
    log.do(Adopt("subscription:t:s", stranger), Adopt("subscription:t:s", team), Adopt("schedule:s"), Adopt("push:q"))
    log.do(access_keys.RevokeAccessKey(old), publish(), NameSuccessor(old, "D" * 16), NameSuccessor(old, new))
    log.do(queues.PurgeQueue("q"), publish(), queues.DeleteQueue("q"))
    log.do(queues.PutQueue("q", QueueSettings(), actor=stranger), publish())
    log.do(access_keys.RevokeAccessKey(new), access_keys.RevokeAccessKey(admin, keeps_last_key=True))
    log.do(push.PutPushTarget("q", PushSettings(b"sealed"), 0, actor=team))
    log.do(Receive("q", 1, 1000, 1, push_version=log.push_version("q")))
    log.do(CopyKeyRights(5, {"D" * 16: grants}, {old: "D" * 16}), CopyKeyRights(4, {}, {}), publish())
    return log


def _ended_rights() -> Writer:
    log = Writer("held copies, stopped dead letters, and a successor's quota")
    admin, old, new = "A" * 16, "B" * 16, "C" * 16
    team = Actor(old, 3, (records.KeyGrant(("manager",), ("*",)),))
    settings = QueueSettings(messages_max=2, attempts_max=1, dead_letter_queue="dead")

    def publish() -> Publish:
        version = records.decode_topic(log.stored(keys.topic_key("t"))).version
        return Publish("t", 1, targets=[Target("s", version, [(0, 1)], "q")], version=version)

    log.do(RaiseLevel(14), access_keys.CreateAccessKey(admin, b"sealed", ["admin"], ["*"]))
    log.do(*(access_keys.CreateAccessKey(each, b"sealed", ["manager"], ["*"]) for each in (old, new)))
    log.do(queues.PutQueue("dead", QueueSettings()), queues.PutQueue("q", settings, owner=old, actor=team))
    log.do(quotas.PutQuota(records.Quota(old, queues=1, stored_bytes=10**6)))
    log.do(topics.PutTopic("t"), topics.PutSubscription("t", "s", "q", actor=team))
    log.do(publish(), access_keys.RevokeAccessKey(old), publish(), publish(), publish(), Receive("q", 1, 1000, 1))
    log.after(2000)
    log.do(NameSuccessor(old, new), queues.PutQueue("more", QueueSettings(), owner=new), publish())
    log.after(0)
    log.do(queues.PurgeQueue("q"), Adopt("queue:q", Actor(new, 9, team.grants)))
    log.after(1000)
    log.do(access_keys.RevokeAccessKey(new), publish(), topics.DeleteSubscription("t", "s"))
    return log


def _rights_at_the_raise() -> Writer:
    log = Writer("dead-letter settings and successors from level 13")
    admin, old, new = "A" * 16, "B" * 16, "C" * 16
    grants = (records.KeyGrant(("manager",), ("*",)),)
    log.do(RaiseLevel(13), access_keys.CreateAccessKey(admin, b"sealed", ["admin"], ["*"]))
    log.do(*(access_keys.CreateAccessKey(each, b"sealed", ["manager"], ["*"]) for each in (old, new)))
    log.do(quotas.PutQuota(records.Quota(old, queues=5)), NameSuccessor(old, new))
    for key, target, only_new in ((old, "first", False), (new, "dead", False), (admin, "dead", True)):
        settings = QueueSettings(dead_letter_queue=target)
        log.do(queues.PutQueue("q", settings, only_new, owner=key, actor=Actor(key, 3, grants)))
    log.do(access_keys.RevokeAccessKey(old), access_keys.RevokeAccessKey(new))
    log.do(RaiseLevel(14))
    return log


def failure_rules(level: int = 14) -> Writer:
    log = Writer(f"backoff, full dead-letter queues, missed copies and futile redrives at level {level}")
    log.do(RaiseLevel(level))
    log.queue("dead", fair=True, messages_max=2, overflow="drop_oldest")
    log.queue("q", attempts_max=2, dead_letter_queue="dead")
    for token in (1, 3, 5):
        log.send("q", priority=9)
        log.do(Receive("q", 1, 1000, token), Nack("q", [Claim(token, (token + 1) // 2, 1)]))
        log.after(1000)
        log.do(Receive("q", 1, 1000, token + 1), Nack("q", [Claim(token + 1, (token + 1) // 2, 1)]))
    log.queue("missed", fifo=True)
    log.queue("small", body_bytes_max=1)
    log.do(topics.PutTopic("t", fifo=True))
    names = "small", "gone"
    log.do(*(topics.PutSubscription("t", name, name, dead_letter_queue="missed", early=True) for name in names))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    targets = [Target(name, version, [(0, 1)], name, False, "missed") for name in names]
    log.do(Publish("t", 1, runs=[Run(1, Options(group="g", delay_ms=5000))], targets=targets, version=version))
    log.do(redrive.StartRedrive("missed", selection="dead_letters"))
    log.do(redrive.StepRedrive(log.number("missed"), 1, 0, [(1, 1)], 2), session=0)
    log.do(redrive.StartRedrive("dead", selection="dead_letters"))
    log.do(redrive.StepRedrive(log.number("dead"), 2, 0, [], 3, held=1), session=0)
    log.queue("other", fifo=True, attempts_max=1)
    log.send("other", group="g")
    log.do(Receive("other", 1, 1000, 7), Nack("other", [Claim(7, 1, 1)]), redrive.StartRedrive("other", "missed"))
    log.do(queues.DeleteQueue("missed"), queues.PutQueue("missed", QueueSettings()))
    log.do(redrive.StepRedrive(log.number("other"), 3, 0, [(1, 1)], 1), session=0)
    return log


def _key_edits() -> Writer:
    admin, other, edit = "A" * 16, "B" * 16, access_keys.EditAccessKey
    narrow, wide = records.Trust("ci", "project*ref", "7*main"), records.Trust("ci", "project", "7")
    grants = [records.KeyGrant(("consumer",), ("queues/orders",))]
    log = Writer("edits of access keys")
    log.do(RaiseLevel(11))
    log.do(access_keys.CreateAccessKey(admin, b"sealed", ["admin"], ["*"]), edit(other))
    log.do(access_keys.CreateAccessKey(other, b"sealed", ["viewer"], ["topics/*"], trusts=[narrow]))
    log.do(edit(admin, grants), edit(admin, trusts=[wide]), edit(other, trusts=[]), edit(other, revision=1))
    log.do(Keyed(b"k" * 16, b"f" * 16, edit(other, grants, [wide], "note", 0)))
    log.do(edit(other, trusts=[narrow]))
    log.do(access_keys.RevokeAccessKey(other), access_keys.RevokeAccessKey(admin))
    return log


def _default_dedup_and_replacements() -> Writer:
    log = Writer("the default dedup window, and a transaction that replaces a message")
    log.do(RaiseLevel(13))
    log.queue("q", dedup_max=1)
    log.queue("content", dedup_by="content")
    for dedup_id in "aba":
        log.send("q", dedup_id=dedup_id)
        log.send("content")
    log.replace_first("q", dedup_id="a")
    log.send("q", dedup_id="a")
    log.after(5 * MINUTE_MS)
    log.send("q", dedup_id="a")
    return log


def _deleting_transactions() -> Writer:
    log = Writer("transactions delete a message unless it is leased, gone, or replaced by a duplicate")
    log.do(RaiseLevel(13))
    log.queue("q")
    for dedup_id in "abc":
        log.send("q", dedup_id=dedup_id)
    log.do(Receive("q", 1, 1000, 1))
    for message_id, dedup_id in ((1, "a"), (2, "c"), (2, "b"), (2, "d")):
        log.replace(messages.CancelMessage("q", message_id), "q", dedup_id=dedup_id)
    return log


def _moved_dedup_ids() -> Writer:
    log = Writer("transactions move a message away and back with its dedup id")
    log.do(RaiseLevel(13))
    for name in ("q", "retry", "review"):
        log.queue(name)
    log.send("q", dedup_id="a")
    log.replace_first("q", to="retry", dedup_id="a")
    log.replace_first("retry", to="review", dedup_id="a")
    log.replace_first("review", to="q", dedup_id="a")
    return log


def _recreated_topic() -> Writer:
    log = Writer("a topic continues after the ids of a deleted one")
    log.do(RaiseLevel(13))
    for _ in range(2):
        log.do(topics.PutTopic("t"), Publish("t", 1, targets=[]), topics.DeleteTopic("t"))
    log.do(topics.PutTopic("t"))
    return log


def _throttles() -> Writer:
    log = Writer("throttles that are extended, outlast a purge, and end by time, by a resume and by a deletion")
    log.do(RaiseLevel(14))
    log.queue("q")
    log.send("q", 6)
    log.do(Receive("q", 4, 60_000, 1, consumer="worker"))
    for message_id, delay_ms in ((1, 0), (2, 5000), (3, 2000), (3, 9000)):
        log.do(Nack("q", [Claim(1, message_id, 1)], delay_ms, "429", unseen=True, whole_queue=True))
    log.do(Receive("q", 1, 60_000, 2))
    log.after(5000)
    log.do(Nack("q", [Claim(1, 4, 1)], 7_200_000, whole_queue=True), queues.PurgeQueue("q"))
    log.send("q")
    log.do(Receive("q", 1, 60_000, 3))
    log.do(queues.PutQueue("q", QueueSettings(), ends_throttle=True), Receive("q", 1, 60_000, 4))
    log.do(Nack("q", [Claim(4, 7, 1)], 5000, whole_queue=True))
    log.do(queues.DeleteQueue("q"))
    return log


def _batch_starts() -> Writer:
    log = Writer("batches before and after the raise that marks their starts")
    log.do(RaiseLevel(13))
    log.queue("q")
    log.send("q", ttl_ms=1000)
    log.after(2000)
    log.send("q")
    log.do(RaiseLevel(14))
    log.do(Receive("q", 1, 1000, 1))
    log.do(Nack("q", [Claim(1, 2, 1)], give_up=True))
    log.send("q", ttl_ms=1000)
    log.do(messages.CancelMessage("q", 2), queues.PurgeQueue("q"))
    log.send("q")
    log.do(queues.DeleteQueue("q"))
    return log


def _ledgers() -> Writer:
    log = Writer("moves before, during and after the raise that starts the ledgers")
    log.do(RaiseLevel(12))
    log.queue("dead")
    log.queue("q", dead_letter_queue="dead", on_expiry="dead_letter")
    log.send("q", 3)
    log.do(Receive("q", 3, 1000, 1))
    first, second, third = (Nack("q", [Claim(1, message_id, 1)], give_up=True) for message_id in (1, 2, 3))
    log.do(first, RaiseLevel(13), second, queues.PutQueue("new", QueueSettings()))
    log.do(third)
    log.send("q", ttl_ms=1000)
    log.after(2000)
    log.do(queues.PurgeQueue("dead"), queues.DeleteQueue("new"))
    return log


def _needed_queues() -> Writer:
    log = Writer("a subscription that needs its queue")
    log.do(RaiseLevel(13))
    log.queue("q")
    log.do(topics.PutTopic("t"), topics.PutSubscription("t", "s", "q"))
    log.do(topics.PutSubscription("t", "s", "q", needs_queue=True), queues.DeleteQueue("q"))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    publish = Publish("t", 1, targets=[Target("s", version, [(0, 1)], "q")], version=version)
    log.do(publish, msgspec.structs.replace(publish, skips_missing_queues=True))
    return log


def _references() -> Writer:
    log = Writer("deletions with dependents, also while their index is built", REFERENCES_AT_ONCE_MAX=2)
    log.do(RaiseLevel(13))
    log.queue("q")
    log.queue("brief", attempts_max=1, dead_letter_queue="q", delete_unused_after_ms=1000)
    log.do(topics.PutTopic("t"), topics.PutTopic("u"), topics.PutSubscription("u", "s", "q"), topics.DeleteTopic("u"))
    for name in ("a", "b", "c", subscription_name("t", "q")):
        log.do(topics.PutSubscription("t", name, "q", needs_queue=True))
    log.do(topics.PutSubscription("t", "brief", "brief", dead_letter_queue="q"))
    to_queue = schedules.PutSchedule("s", Plan("q", b"x", every_ms=1000))
    log.do(to_queue, schedules.PutSchedule("p", Plan("", b"x", every_ms=1000, topic="t")))
    log.do(RaiseLevel(14))
    log.do(queues.DeleteQueue("q"))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    log.do(Publish("t", 1, targets=[Target("a", version, [(0, 1)], "q")], version=version))
    log.do(queues.PutQueue("q", QueueSettings()), topics.PutSubscription("t", "b", "q"))
    log.after(0, steps_max=2, times=20)
    log.do(to_queue, *(topics.PutSubscription("t", name, "q") for name in "xyz"), queues.DeleteQueue("q"))
    for _ in range(2):
        log.after(2000)
    log.do(topics.DeleteTopic("t"))
    log.do(schedules.PauseSchedule("s", True), schedules.PauseSchedule("p", False), schedules.DeleteSchedule("s"))
    return log


def _history_space() -> Writer:
    limits = {"HISTORIES_MAX": 2, "NOTES_BYTES_MAX": 1100, "BARE_HISTORIES_KEPT": 1}
    log = Writer("histories are limited in number, and then by the space for notes", **limits)
    log.do(RaiseLevel(13))
    log.queue("q")
    for number, step in enumerate("nncnccccnnnnn", 1):
        if number == 4:
            log.do(RaiseLevel(14))
        log.send("q")
        ack = Ack("q", [Claim(number, number, 1)], notes={number: "result"})
        log.do(Receive("q", 1, 1000, number), ack) if step == "n" else log.do(messages.CancelMessage("q", number))
    log.after(DAY_MS)
    return log


def _digest_secrets() -> Writer:
    log = Writer("digests are keyed, and those of earlier secrets are found")
    log.do(RaiseLevel(14))
    log.queue("q")
    log.do(topics.PutTopic("t", True))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    for names in ("a", "ab", "abc"):
        for name in names:
            runs = [Run(1, Options(group="g", dedup_id=name))]
            log.do(Keyed(name.encode() * 16, b"f" * 16, Send("q", 1)))
            log.do(Send("q", 1, runs), Publish("t", 1, runs=runs, targets=[], version=version))
        log.do(RenewDigestSecret(names[-1].encode() * 32, [""]))
    log.after(10 * MINUTE_MS)
    log.do(RenewDigestSecret(bytes(32)), RenewDigestSecret(b"short"))
    return log


def _combined_publishes() -> Writer:
    log = Writer("publishes of several requests, with their keys and assumed labels")
    log.do(RaiseLevel(13))
    log.queue("q", messages_max=4)
    log.queue("spare")
    log.do(topics.PutTopic("t", labels={"a": "1"}), topics.PutSubscription("t", "s", "q", dead_letter_queue="spare"))
    version = records.decode_topic(log.stored(keys.topic_key("t"))).version
    publish = Publish("t", 3, targets=[Target("s", version, [(0, 3)], "q", False, "spare")], version=version)
    send_keys = [SendKey(0, 1, b"a" * 16, b"f" * 16, ""), SendKey(1, 2, b"b" * 16, b"f" * 16, "")]
    for labels in ({"a": ""}, {"a": "1", "b": ""}, {}):
        log.do(msgspec.structs.replace(publish, keys=send_keys, is_combined=True, assumed_labels=labels))
    log.do(Keyed(b"b" * 16, b"f" * 16, publish), msgspec.structs.replace(publish, is_combined=True), publish)
    return log


# --- queries ----------------------------------------------------------------------------------------------------------


def with_queries(script: Script) -> Script:
    """The script with every kind of query, asked when its state has the most records."""
    with logs.lowered(script.limits):
        states = ((dict(step.store.scan(b"")), step.index) for step in logs.steps(script))
        state, index = max(states, key=lambda each: len(each[0]))
    requested = [encode_item(0, 0, query) for query in _queries(state)]
    return msgspec.structs.replace(script, queries=requested, queries_at=index)


def _queries(state: dict[bytes, bytes]) -> Iterator[msgspec.Struct]:
    def names(prefix: bytes) -> list[str]:
        return [key[1:].decode() for key in state if key.startswith(prefix)][:2]

    yield from (queues.ListQueues(oldest=True), topics.ListTopics(), schedules.ListSchedules(), quotas.ListQuotas())
    yield from (
        access_keys.ListAccessKeys(),
        registrations.ListRegistrations("consumer"),
        registrations.GetRegistration("producer", "p"),
    )
    yield from (
        search.SearchMessages("k", "key"),
        FindIdempotencyKey(b"k" * 16),
        GetAwsState(),
        ListSigningKeys(),
        backup.GetBackupStatus(),
    )
    yield from (shards.GetShardMap(), shards.GetPlacement(), shards.ListNames(), shards.GetUsedIds())
    yield from (ListOwners(), GetKeyRights(), FindInterruptions(), PreviewStops("B" * 16))
    yield from (ListDependents(f"queue:{name}") for name in ["q", *names(keys.QUEUE_NAMES)])
    yield GetSignOuts("A" * 16)
    yield shards.ListPart(3, queues.ListQueues())
    yield queues.ListQueues(with_background_work=True)
    for name in names(keys.QUEUE_NAMES):
        yield queues.ListQueues(with_background_work=True, linked_to=name)
        yield FindInterruptions(only=f"queue:{name}")
    yield from (ListPushTargets(), GetPushVersion(), *map(GetPushTarget, names(keys.QUEUE_NAMES)))
    yield from map(ListHttpSubscriptions, names(keys.TOPICS))
    yield from (FindStuckMessages(names(keys.QUEUE_NAMES), 2**50), FindFailingSchedules())
    for queue in names(keys.QUEUE_NAMES):
        yield from (queues.GetQueue(queue), messages.Browse(queue, 0, 20), messages.FindMessages(queue, "k", 0, 5))
        for query in (messages.GetMessage, messages.GetHistory, messages.ExplainMessage, messages.AwaitCompletion):
            yield query(queue, 1)
        yield messages.AwaitCompletion(queue, 1, sender="B")
        yield messages.AwaitCompletions(queue, [1, "k", 7], sender="B")
        yield from (messages.GetSender(queue, 1), messages.GetLifetimes(queue, [1, 7]))
        yield from (redrive.GetRedrive(queue, 1), redrive.ListRedrives(queue), redrive.PreviewRedrive(queue))
        yield from (redrive.GroupDeadLetters(queue), search.SearchContent(queue, "1"), search.ListHolders(queue))
        yield from (search.ListWaiting(queue), search.BrowseByState(queue), search.BrowseByState(queue, "leased"))
        yield redrive.GroupDeadLetters(queue, by_type=True)
        yield from (redrive.GroupByTask(queue), search.BrowseByState(queue, task=""))
        yield from (search.SummarizeMessages(queue, [1, 7]), search.CountRetries(queue))
        yield search.BrowseByState(queue, "delayed", task="", dead_only=False, is_retrying=True)
        yield from (GetBoundary(queue), search.BrowseByState(queue, as_of_ms=START_MS))
        yield search.FindAbandonedLeases(queue, ["second"])
        yield search.BrowseByState(queue, limit=5, with_bodies=True)
        yield from (search.ListLeases(queue, 5), search.ListLeases(queue, 1, 1))
        yield from (FindRetries(queue, START_MS + MINUTE_MS), ListOrigins(queue))
    for topic in names(keys.TOPICS):
        yield from (topics.GetTopic(topic), topics.ListSubscriptions(topic), topics.GetRoutes(topic, 1))
        yield topics.PreviewPublish(topic, [topics.Sample("a.b", b"{}", b"")])
        yield topics.PreviewPublish(topic, [topics.Sample("a.b", b"{}", b"")], [])
    yield from map(schedules.GetSchedule, names(keys.SCHEDULES))
    for workflow in [decode_workflow(value) for key, value in state.items() if key.startswith(b"Cw")][:3]:
        queue = workflow.queues[-1]
        yield from (GetWorkflow(queue, workflow.id), ReadWorkflowResult(queue, workflow.id), ListWorkflows(queue, 1))
        yield from (ListSteps(queue, workflow.id), ListSteps(queue, workflow.id, 2, with_containers=True))
        yield from (FindWorkflow(workflow.id), GetWorkflow(queue, workflow.id, name="task"))
        yield from (ReadStepInput(queue, message_id) for message_id in (1, 7))
