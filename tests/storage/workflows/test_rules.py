"""Scenarios for workflows that the random test does not reach: large sizes, quotas, splits and invalid operations."""

from contextlib import closing
from random import Random

import pytest
from msgspec.structs import replace

from tests.storage.counted import Counted
from tests.storage.database.test_compaction import Backlog
from tests.storage.harness import Place, transfer_snapshot
from tests.storage.model.invariants import check_records
from tests.storage.model.workflows import chain, group, step
from tests.storage.test_numbers import set_count
from tests.storage.workflows.shard import Shard, block_of, upload_of
from trimaran.storage.base.background import UNTHROTTLED
from trimaran.storage.limits import WORKFLOW_DEPTH_MAX, WORKFLOW_RESULT_BYTES_MAX
from trimaran.storage.log import housekeeping
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.queues import DeleteQueue, GetQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.quotas import ListQuotas, PutQuota
from trimaran.storage.operations.search import SearchMessages
from trimaran.storage.operations.shards.operations import BeginSplit, CleanUpSplit, EndSplit, Fence
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.operations.workflows.commands import CancelWorkflow, CompleteStep, PlannedNode
from trimaran.storage.operations.workflows.queries import GetWorkflow, ReadStepInput, ReadWorkflowResult
from trimaran.storage.options import Options
from trimaran.storage.records import Quota
from trimaran.storage.records.shards import Step
from trimaran.storage.settings import DAY_MS, QueueSettings
from trimaran.storage.work.numbers import NUMBERS


@pytest.fixture
def shard():
    shard = Shard(Counted())
    shard.queue("q")
    shard.queue("r")
    return shard


def finish(shard, queue="q", value=None):
    shard.run_timers()
    while claims := shard.receive(queue):
        assert all(shard.complete(queue, claim, value) == Done() for claim in claims)
        shard.run_timers()


@pytest.mark.slow
@pytest.mark.parametrize(
    "operation", [CancelWorkflow("q", "w"), DeleteQueue("q"), PurgeQueue("q"), PutQueue("q", QueueSettings())]
)
def test_workflow_of_a_large_group_does_bounded_work_in_each_entry(shard, operation):
    def do(*arguments):
        shard.store.reads.clear()
        outcome = shard.do(*arguments)
        assert shard.store.reads.total() < 400
        return outcome

    def run_timers(after_ms):
        shard.now_ms += after_ms
        assert any(not do(RunTimers(16)).steps for _ in range(1000))

    shard.queue(messages_max=300)
    root = group(*(step() for _ in range(600)))
    for first in range(0, 601, 100):
        do(*upload_of(root, first=first, count=100))
    run_timers(0)
    assert shard.ask(GetQueue("q")).ready == 300
    do(operation)
    for _ in range(4):
        run_timers(15 * DAY_MS)
    assert shard.store.first(b"C") is None
    shard.check_nothing_remains()


def test_workflow_result_is_read_in_pages(shard):
    shard.do(*upload_of(group(*(chain(group(), step()) for _ in range(300)))))
    finish(shard, value=b"v")
    assert shard.ask(ReadWorkflowResult("q", "w")).resume
    assert shard.read(ReadWorkflowResult("q", "w")) == [300, *[b"v"] * 300]


def test_workflow_bytes_count_towards_a_quota_until_it_ends(shard):
    shard.do(PutQuota(Quota("q", stored_bytes=100_000)))
    root = chain(step("r"), step("r", bytes(60_000)))
    shard.do(*upload_of(root))
    assert shard.do(*upload_of(root, "second")).code == refusals.QUOTA_EXCEEDED
    (claim,) = shard.receive("r")
    assert shard.complete("r", claim, bytes(150_000)).code == refusals.QUOTA_EXCEEDED
    assert shard.complete("r", claim, bytes(120_000)) == Done()
    assert shard.ask(ListQuotas()).used[0].stored_bytes > 120_000
    finish(shard, "r", b"kept")
    assert shard.ask(ListQuotas()).used[0].stored_bytes == 0


def test_workflows_do_not_slow_the_search_for_a_message_id(shard):
    for number in range(500):
        shard.do(*upload_of(chain(step(), step()), f"w{number}"))
    query = SearchMessages("", "id", 2)
    found = shard.ask(replace(query, start=shard.ask(query).next_start))
    assert ([each.queue for each in found.messages], found.next_start) == (["q"], None)


def test_workflow_step_above_a_lowered_bytes_max_does_not_block_its_queue_forever(shard):
    shard.do(*upload_of(chain(step("r"), group(step(), step(body=bytes(5000)), step()))))
    shard.queue(bytes_max=2000)
    finish(shard, "r")
    assert shard.ask(GetQueue("q")).ready == 1
    finish(shard)
    assert shard.status() == "succeeded"


def test_workflow_stays_cancelled_when_its_queue_is_deleted(shard):
    shard.do(*upload_of(group(*(step("r") for _ in range(100)))))
    shard.run_timers()
    for operation in (CancelWorkflow("q", "w"), DeleteQueue("q"), RunTimers(20)):
        shard.do(operation)
        assert shard.ask(ReadStepInput("r", 100)).code == refusals.WORKFLOW_CANCELLED
        check_records(shard.store)
    shard.run_timers()
    assert not shard.receive("r")
    shard.check_nothing_remains()


@pytest.mark.parametrize(
    ("members", "size", "code"),
    [
        (200, 0, refusals.WORKFLOW_INVALID),
        (2, 100_000, refusals.WORKFLOW_INVALID),
        (2, 60_000, refusals.QUOTA_EXCEEDED),
    ],
)
def test_workflow_that_will_exceed_its_quota_is_refused_at_its_first_part(shard, members, size, code):
    shard.do(PutQuota(Quota("q", stored_bytes=100_000)))
    shard.do(*upload_of(step(body=bytes(50_000)), "other"))
    first, block = upload_of(group(*(step() for _ in range(members))), count=2)
    assert shard.do(replace(first, total_bytes=size), block).code == code


def test_workflow_steps_wait_at_twice_the_quota_of_their_queue(shard):
    shard.do(PutQuota(Quota("r", stored_bytes=100_000)))
    root = group(*(step("r", bytes(60_000)) for _ in range(10)))
    for first in range(11):
        shard.do(*upload_of(root, first=first, count=1))
    shard.run_timers(1000)
    assert shard.ask(GetQueue("r")).ready == 3
    finish(shard, "r")
    assert shard.status() == "succeeded"


def test_workflow_is_kept_briefly_once_its_queue_keeps_too_much(shard, monkeypatch):
    monkeypatch.setattr("trimaran.storage.rules.workflows.cleanup.WORKFLOW_KEPT_BYTES_MAX", 1000)
    for name, value in (("a", bytes(850)), ("b", None)):
        shard.do(*upload_of(step(), name))
        finish(shard, value=value)
    shard.run_timers(DAY_MS // 24)
    assert [shard.status(name) for name in "ab"] == ["succeeded", refusals.WORKFLOW_NOT_FOUND]


def test_workflow_keeps_a_split_from_separating_its_queues(shard):
    shard.do(BeginSplit(1, (), ("r",)))
    shard.do(*upload_of(chain(step(), step("r"))))
    assert shard.do(Fence(1)).placement.split.conflict == ("r", "q")


def split(shard, names, side):
    for operation in (BeginSplit(1, (), names), Fence(1), EndSplit(1, side, (Step(0, names, 1),))):
        shard.do(operation)


@pytest.mark.parametrize(("side", "status"), [(0, refusals.MOVED), (1, "succeeded")])
def test_workflow_moves_with_its_queues_in_a_split(shard, side, status):
    shard.queue("r", messages_max=5)
    shard.do(*upload_of(chain(group(*(step("r") for _ in range(20))), step())))
    split(shard, ("q", "r"), side)
    shard.do(RunTimers(10))
    shard.do(CleanUpSplit())
    check_records(shard.store)
    finish(shard, "r")
    finish(shard)
    assert shard.status() == status
    shard.check_nothing_remains()


@pytest.mark.parametrize("side", [0, 1])
def test_workflow_sends_nothing_to_a_recreated_queue_of_another_shard(shard, side):
    shard.do(*upload_of(chain(step(), step("r"))))
    shard.do(DeleteQueue("r"))
    finish(shard)
    shard.queue("r")
    split(shard, ("r",), side)
    shard.run_timers(1000)
    assert not shard.receive("r")
    assert shard.status(queue="qr"[side]) == ("failed", refusals.WORKFLOW_NOT_FOUND)[side]
    shard.do(CleanUpSplit())
    shard.check_nothing_remains()


def test_workflow_id_is_free_as_soon_as_its_queue_is_deleted(shard):
    part = upload_of(chain(step("r"), step("r")))
    shard.do(*part)
    (old,) = shard.receive("r")
    shard.do(DeleteQueue("q"))
    shard.queue()
    shard.do(*part)
    assert shard.complete("r", old, b"old") == Done()
    check_records(shard.store)
    finish(shard, "r")
    assert (shard.status(), shard.ask(GetQueue("r")).counts.sent) == ("succeeded", 3)
    shard.check_nothing_remains()


def test_workflow_numbers_skip_those_in_use_after_wrapping(shard):
    for name in "abc":
        set_count(shard, 2 * NUMBERS - 1)
        shard.do(*upload_of(step(), name))
    assert [shard.ask(GetWorkflow("q", name)).workflow.number for name in "abc"] == [NUMBERS - 1, 3, 4]
    shard.check_nothing_remains()


def test_workflow_that_starts_at_time_zero_continues():
    shard = Shard(now_ms=0)
    shard.queue()
    shard.do(*upload_of(group(*(step() for _ in range(20)))))
    shard.run_timers(1)
    assert len(shard.receive()) == 20


def test_workflow_keeps_its_temporary_queue_until_it_ends(shard):
    shard.queue(delete_unused_after_ms=60_000)
    shard.do(*upload_of(step("r")))
    for _ in range(3):
        shard.run_timers(DAY_MS)
    assert shard.status() == "running"
    shard.check_nothing_remains()


def test_workflow_operations_with_invalid_values_change_nothing(tmp_path, request):
    shard = Shard(Place("disk", tmp_path).store)
    request.addfinalizer(shard.store.close)
    shard.queue()
    valid, block = upload_of(step())
    (leaf,) = valid.nodes
    trees = [
        [],
        [PlannedNode("chain")],
        [PlannedNode("group"), leaf],
        [PlannedNode("chain", 2), PlannedNode("group", 2), leaf],
        [*(PlannedNode("chain", size) for size in range(WORKFLOW_DEPTH_MAX + 1, 0, -1)), leaf],
        [PlannedNode("group", 2), leaf, leaf],
        [replace(leaf, descendants=-1)],
        [replace(leaf, options=Options(ttl_ms=-1))],
        *([replace(leaf, queue=name)] for name in ("", "missing", "x" * 1000)),
        *([PlannedNode("group", size), leaf] for size in (-1, 2**32)),
    ]
    invalid = [replace(valid, nodes=nodes, digests=b"") for nodes in trees] + [replace(valid, digests=b"short")]
    for number in (-1, 2**63, 2**64 - 1):
        invalid += [replace(valid, first=number), replace(valid, timeout_ms=number)]
        invalid += [CompleteStep("q", number, 1), CompleteStep("q", 1, number)]
    for name in ("", "a/b", "x" * 1000):
        invalid += [replace(valid, workflow=name), replace(valid, queue=name), CancelWorkflow("q", name)]
        invalid += [CancelWorkflow(name, "w"), CompleteStep(name, 1, 1)]
    before = list(shard.store.scan(b""))
    for operation in invalid:
        assert isinstance(shard.do(operation, block), refusals.Refused), operation
    for result in (b"", block[:-1], block_of(bytes(WORKFLOW_RESULT_BYTES_MAX + 1))):
        assert shard.do(CompleteStep("q", 1, 1, True), result).code == refusals.MALFORMED
    assert list(shard.store.scan(b"")) == before


@pytest.mark.parametrize("size", [0, WORKFLOW_RESULT_BYTES_MAX])
def test_workflow_messages_and_results_survive_compaction_and_a_snapshot(tmp_path, monkeypatch, size):
    backlog = Backlog(tmp_path / "source", bytes_max=512 << 20)
    monkeypatch.setattr(housekeeping, "COMPACTION_BYTES_MIN", 0)
    monkeypatch.setattr(housekeeping, "monotonic", lambda: backlog.now_s)
    monkeypatch.setattr(housekeeping, "Pace", lambda *_, **__: UNTHROTTLED)
    body, value, filler = Random(1).randbytes(size), Random(2).randbytes(size), bytes(1 << 20)
    with closing(backlog.store), closing(Place("disk", tmp_path / "copy")) as copy:
        shard = Shard(backlog.store)
        shard.queue()
        shard.do(*upload_of(chain(group(*(step(body=filler) for _ in range(6))), step(body=body))))
        shard.run_timers()
        *others, last = [claim for _ in range(6) for claim in shard.receive(count=1)]
        for claim in others:
            shard.complete("q", claim, value)
        for _ in range(5):
            shard.complete("q", others[0], filler)  # refused, so nothing refers to these entries
        backlog.settle(3600)
        assert backlog.store.compacted_bytes
        transfer_snapshot(copy.store, backlog.store)
        for shard.store in (backlog.store, copy.reopen()):
            assert shard.complete("q", last) == Done()
            (claim,) = shard.receive()
            assert shard.body("q", claim.message_id) == body
            assert shard.read(ReadStepInput("q", claim.message_id)) == [6, *[value] * 5, None]
            check_records(shard.store)


def test_upload_reserves_its_quota_so_that_two_cannot_block_each_other(shard):
    shard.do(PutQuota(Quota("*", stored_bytes=100_000)))
    root = group(*(step("qr"[number % 2], bytes(9000)) for number in range(10)))

    def upload(name, first, **changes):
        operation, block = upload_of(root, name, first=first, count=1)
        return shard.do(replace(operation, total_bytes=89_000, **changes), block)

    upload("abandoned", 0)
    assert upload("w", 0).code == refusals.QUOTA_EXCEEDED
    upload("abandoned", 0, timeout_ms=1)
    shard.run_timers(1)
    assert [upload("w", first).uploaded for first in range(11)] == list(range(1, 12))
    upload("w", 0, timeout_ms=1)
    shard.run_timers(1)
    finish(shard, "q")
    finish(shard, "r")
    assert (shard.status(), shard.ask(ListQuotas()).used[0].stored_bytes) == ("succeeded", 0)


def test_workflow_result_that_is_garbled_is_refused_instead_of_missing(shard):
    shard.do(*upload_of(chain(step(), step())))
    (claim,) = shard.receive()
    shard.do(CompleteStep("q", claim.message_id, claim.token, True), block_of(b"value").replace(b"value", b"vague"))
    assert shard.ask(ReadStepInput("q", 2)).code == refusals.RESULT_DAMAGED
