"""Scenarios for continuations and signals that the random test does not reach: costs, limits, splits and snapshots."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from tests.storage.counted import Counted
from tests.storage.database.test_compaction import Backlog
from tests.storage.harness import Place, transfer_snapshot
from tests.storage.model.invariants import check_records
from tests.storage.model.workflows import chain, group, step, wait
from tests.storage.workflows.shard import Shard, block_of, continuation_of, upload_of
from tests.storage.workflows.test_rules import finish, split
from trimaran.storage.base.background import UNTHROTTLED
from trimaran.storage.limits import WORKFLOW_DEPTH_MAX, WORKFLOW_NODES_MAX, WORKFLOW_SIGNAL_BYTES_MAX
from trimaran.storage.log import housekeeping
from trimaran.storage.operations import refusals
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.messages import AwaitCompletion, ChangeMessage
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.quotas import ListQuotas, PutQuota
from trimaran.storage.operations.refusals import Refused, WorkflowFault
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Nack
from trimaran.storage.operations.shards.operations import BeginSplit, CleanUpSplit, Fence
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.operations.workflows.commands import (
    CancelJob,
    CancelWorkflow,
    MessageContinued,
    PlannedNode,
    SendSignal,
    SignalSent,
)
from trimaran.storage.operations.workflows.queries import GetWorkflow, ReadStepInput, ReadWorkflowResult
from trimaran.storage.records import Quota
from trimaran.storage.settings import DAY_MS


class CountedWrites(Counted):
    """Also counts writes, and their bytes."""

    def put(self, key, value):
        self.reads.update(put=1, bytes=len(value))
        super().put(key, value)

    def delete(self, key):
        self.reads["delete"] += 1
        return super().delete(key)


@pytest.fixture
def shard():
    shard = Shard(CountedWrites())
    shard.queue("q")
    shard.queue("r")
    return shard


def running(shard, kind):
    """Return the claim of a job or a step, and the id of the workflow in which it would continue."""
    if kind == "job":
        shard.do(Send("q", 1), block_of(b"job"))
    else:
        shard.do(*upload_of(step()))
    return *shard.receive(), "q.1" if kind == "job" else "w"


def cost_of(shard, operation, block=b""):
    """Return an outcome, its number of reads and writes, and the bytes that it has written."""
    shard.store.reads.clear()
    outcome = shard.do(operation, block)
    size = shard.store.reads.pop("bytes", 0)
    return outcome, shard.store.reads.total(), size


def run_bounded_timers(shard, after_ms=0):
    shard.now_ms += after_ms
    for entries in range(1000):
        outcome, cost, _ = cost_of(shard, RunTimers(16))
        assert cost < 500
        if not outcome.steps:
            return entries
    raise AssertionError("the timers do not end")


both_kinds = pytest.mark.parametrize("kind", ["job", "step"])


@pytest.mark.slow
def test_continuation_loop_costs_as_much_in_its_thousandth_round_as_in_an_early_one(shard):
    claim, name = running(shard, "job")
    costs, sizes = [], []
    for number in range(1000):
        _, cost, size = cost_of(shard, *continuation_of(step(name="poll", arguments=f"round={number:04}"), claim))
        costs.append(cost)
        sizes.append(size)
        (claim,) = shard.receive()
    assert costs[-1] == costs[2]
    assert sizes[-1] < 1.2 * sizes[2]  # ids take more bytes
    shard.complete("q", claim, b"ready")
    assert (shard.ask(GetWorkflow("q", name)).workflow.size, shard.read(ReadWorkflowResult("q", name))) == (
        1,
        [b"ready"],
    )


@pytest.mark.slow
def test_continuations_nest_up_to_the_limit_and_end_with_bounded_work(shard):
    claim, name = running(shard, "step")
    for _ in range(WORKFLOW_DEPTH_MAX):
        shard.do(*continuation_of(chain(step()), claim))
        (claim,) = shard.receive()
    refused = shard.do(*continuation_of(chain(step()), claim))
    assert (refused.detail, refused.limit) == (WorkflowFault.TOO_DEEP.value, WORKFLOW_DEPTH_MAX)
    shard.do(*continuation_of(step(), claim))
    shard.complete("q", *shard.receive(), b"deep")
    run_bounded_timers(shard)
    assert shard.read(ReadWorkflowResult("q", name)) == [b"deep"]
    shard.check_nothing_remains()


@both_kinds
def test_continuation_may_reach_the_node_limit_and_its_missing_nodes_cost_nothing(shard, kind):
    claim, name = running(shard, kind)
    part, _ = continuation_of(group(), claim)
    refused = shard.do(replace(part, nodes=[PlannedNode("group", WORKFLOW_NODES_MAX - 1)]))
    assert (refused.detail, refused.limit) == (WorkflowFault.TOO_MANY_NODES.value, WORKFLOW_NODES_MAX)
    largest = replace(part, nodes=[PlannedNode("group", WORKFLOW_NODES_MAX - 2)])
    assert shard.do(largest) == MessageContinued(1, WORKFLOW_NODES_MAX - 1, name)
    shard.complete("q", claim)
    assert run_bounded_timers(shard) + run_bounded_timers(shard, 15 * DAY_MS) < 5
    shard.check_nothing_remains()


@both_kinds
def test_continuation_that_is_abandoned_is_discarded_with_bounded_work_in_each_entry(shard, kind):
    claim, name = running(shard, kind)
    root = group(*(step(name="page", arguments="page=1") for _ in range(601)))
    for first in range(0, 600, 200):
        shard.do(*continuation_of(root, claim, first=first, count=200))
    assert cost_of(shard, *continuation_of(group(step("r")), claim))[1] < 500
    assert run_bounded_timers(shard) > 20
    assert "page" not in shard.ask(GetWorkflow("q", name)).counts
    finish(shard, "r")
    assert (shard.status(name), shard.ask(GetQueue("q")).counts.sent) == ("succeeded", 1)
    shard.check_nothing_remains()


@both_kinds
def test_continuation_that_is_abandoned_does_not_keep_the_next_run_from_its_quota(shard, kind):
    shard.do(PutQuota(Quota("q", stored_bytes=100_000)))
    claim, name = running(shard, kind)
    root = group(*(step("r", bytes(30_000)) for _ in range(3)), *(step("r", b"") for _ in range(10)))
    ballast = block_of(bytes(60_000))
    shard.do(Send("q", 1), ballast)
    for _ in range(30):
        part = continuation_of(root, claim, count=5)
        if isinstance(shard.do(*part), Refused):
            shard.run_timers()
            assert shard.do(*part) == MessageContinued(5, 14, name)
    assert shard.do(*continuation_of(root, claim, first=5)) == MessageContinued(14, 14, name)
    finish(shard, "r")
    finish(shard)
    assert (shard.status(name), shard.ask(ListQuotas()).used[0].stored_bytes) == ("succeeded", 0)


def test_continuation_gives_its_place_in_a_full_queue_to_a_blocked_step_at_once(shard):
    shard.queue(messages_max=1)
    shard.do(*upload_of(group(step(), step())))
    shard.run_timers()
    shard.do(*continuation_of(step("r"), *shard.receive()))
    assert len(shard.receive()) == 1


def test_continuation_follows_a_late_receipt_of_each_job_of_a_batch_into_the_dead_letter_queue(shard):
    shard.queue(attempts_max=1, lease_ms=1000, dead_letter_queue="r")
    shard.do(Send("q", 3), block_of(b"a", b"b", b"c"))
    (claim,) = shard.receive()
    shard.run_timers(1000)
    assert shard.ask(GetQueue("r")).ready == 3
    for message_id in (3, 1, 2):
        assert shard.do(*continuation_of(step(), Claim(claim.token, message_id, 1))).workflow == f"q.{message_id}"
    assert shard.ask(GetQueue("r")).ready == 0


def test_continuation_that_an_earlier_run_has_left_does_not_change_the_end_of_its_job(shard):
    claim, name = running(shard, "job")
    shard.do(*continuation_of(group(step()), claim, count=1))
    assert shard.do(SendSignal("q", name, "go", "1")).code == refusals.WORKFLOW_NOT_FOUND
    shard.do(Ack("q", [claim]))
    assert shard.do(CancelJob("q", 1)).code == refusals.MESSAGE_NOT_FOUND
    shard.do(CancelWorkflow("q", name))
    assert shard.ask(AwaitCompletion("q", 1)).workflow == ""


def test_continuation_keeps_a_split_from_separating_its_queues(shard):
    claim, _ = running(shard, "job")
    shard.do(BeginSplit(1, (), ("r",)))
    shard.do(*continuation_of(chain(step(), step("r")), claim))
    assert shard.do(Fence(1)).placement.split.conflict == ("r", "q")


@both_kinds
@pytest.mark.parametrize(("side", "status"), [(0, refusals.MOVED), (1, "succeeded")])
def test_continuation_and_signal_move_with_their_queues_in_a_split(shard, kind, side, status):
    claim, name = running(shard, kind)
    shard.do(*continuation_of(group(wait("go"), step("r")), claim))
    (claim,) = shard.receive("r")
    root = chain(step("r"), step("r"))
    shard.do(*continuation_of(root, claim, "r", count=2))
    split(shard, ("q", "r"), side)
    shard.do(CleanUpSplit())
    check_records(shard.store)
    shard.do(*continuation_of(root, claim, "r", first=2))
    shard.do(SendSignal("q", name, "go", "1"))
    finish(shard, "r")
    assert shard.status(name) == status
    shard.check_nothing_remains()


def test_signals_of_a_workflow_are_deleted_with_bounded_work_in_each_entry(shard):
    shard.do(*upload_of(step()))
    shard.apply([encode_item(0, 0, SendSignal("q", "w", f"s{number}", "1")) for number in range(600)])
    finish(shard)
    assert run_bounded_timers(shard, 15 * DAY_MS) > 20
    assert shard.store.first(b"C") is None


def test_signals_count_towards_the_quota(shard):
    shard.do(PutQuota(Quota("q", stored_bytes=50_000)))
    shard.do(*upload_of(step()))
    assert shard.do(SendSignal("q", "w", "a", "1" * 60_000)) == SignalSent(False, False)
    assert shard.do(SendSignal("q", "w", "b", "1" * 60_000)).code == refusals.QUOTA_EXCEEDED


def test_signal_ends_a_wait_beside_a_step_that_has_ended_the_workflow(shard):
    shard.do(*upload_of(group(step(), wait("go"))))
    shard.do(CancelJob("q", 1))
    assert shard.do(SendSignal("q", "w", "go", "1")) == SignalSent(True, False)
    shard.run_timers(15 * DAY_MS)
    shard.run_timers(15 * DAY_MS)
    assert shard.status() == refusals.WORKFLOW_NOT_FOUND


@pytest.mark.parametrize("is_dead", [False, True])
def test_signal_stays_too_late_when_the_message_of_its_timeout_is_delayed_again(shard, is_dead):
    shard.queue(attempts_max=2, dead_letter_queue="r")
    shard.do(*upload_of(wait("go", 1000)))
    shard.run_timers(1000)
    shard.do(Nack("q", shard.receive(), 5000, give_up=is_dead))
    shard.do(ChangeMessage("r", 1, 5000))
    assert shard.ask(GetQueue("qr"[is_dead])).delayed == 1
    assert shard.do(SendSignal("q", "w", "go", "1")).code == refusals.SIGNAL_TOO_LATE
    assert shard.ask(GetWorkflow("q", "w")).signals == {"go": "timed_out"}


def test_signal_that_waits_survives_compaction_and_a_snapshot(tmp_path, monkeypatch):
    backlog = Backlog(tmp_path / "source", bytes_max=512 << 20)
    monkeypatch.setattr(housekeeping, "COMPACTION_BYTES_MIN", 0)
    monkeypatch.setattr(housekeeping, "monotonic", lambda: backlog.now_s)
    monkeypatch.setattr(housekeeping, "Pace", lambda *_, **__: UNTHROTTLED)
    value = "1" * WORKFLOW_SIGNAL_BYTES_MAX
    with closing(backlog.store), closing(Place("disk", tmp_path / "copy")) as copy:
        shard = Shard(backlog.store)
        shard.queue()
        claim, name = running(shard, "job")
        shard.do(
            *continuation_of(chain(group(wait("waiting"), chain(wait("late", 1000), wait("kept"))), step()), claim)
        )
        shard.do(SendSignal("q", name, "kept", value))
        for _ in range(12):
            shard.complete("q", claim, bytes(1 << 20))  # refused, so nothing refers to these entries
        backlog.settle(3600)
        assert backlog.store.compacted_bytes
        transfer_snapshot(copy.store, backlog.store)
        for shard.store in (backlog.store, copy.reopen()):
            assert shard.do(SendSignal("q", name, "waiting", "2")) == SignalSent(True, False)
            shard.run_timers(2000)
            (claim,) = shard.receive()
            assert shard.body("q", claim.message_id) == b"timed out"
            shard.complete("q", claim)
            shard.run_timers()
            (claim,) = shard.receive()
            assert shard.read(ReadStepInput("q", claim.message_id)) == [2, ("waiting", "2"), ("kept", value)]
            check_records(shard.store)


def test_continuations_and_signals_with_invalid_values_change_nothing(tmp_path, request):
    shard = Shard(Place("disk", tmp_path).store)
    request.addfinalizer(shard.store.close)
    shard.queue()
    claim, _ = running(shard, "step")
    valid, block = continuation_of(step(), claim)
    signal = SendSignal("q", "w", "go", "1")
    invalid = [replace(valid, nodes=nodes) for nodes in ([], valid.nodes * 2, [PlannedNode("group", 2**32)])]
    invalid += [replace(signal, value="1" * (WORKFLOW_SIGNAL_BYTES_MAX + 1)), replace(valid, name="x" * 1000)]
    for number in (-1, 2**63, 2**64 - 1):
        invalid += [replace(valid, **{name: number}) for name in ("message_id", "token", "first", "timeout_ms")]
        invalid.append(CancelJob("q", number))
    for name in ("", "a/b", "x" * 1000):
        invalid += [replace(signal, **{field: name}) for field in ("queue", "workflow", "signal")]
        invalid += [replace(valid, queue=name), CancelJob(name, 1), continuation_of(wait(name or " "), claim)[0]]
    before = list(shard.store.scan(b""))
    for operation in invalid:
        assert isinstance(shard.do(operation, block), Refused), operation
    assert list(shard.store.scan(b"")) == before
