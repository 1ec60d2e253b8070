"""Scenarios for redriving dead letters and for undoing a redrive."""

from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from tests.costs import python_calls
from tests.storage.harness import at_level
from trimaran.storage.block import encode_block
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.filters.budget import Budget
from trimaran.storage.lookup import find_queue
from trimaran.storage.machine import apply
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import Operation, Outcome, Query, encode_entry, encode_item
from trimaran.storage.operations.messages import (
    Browse,
    CancelMessage,
    GetHistory,
    MessageHistory,
    MessageInfo,
    MessageList,
)
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.redrive import (
    CancelRedrive,
    DeadLetterGroup,
    DeadLetterGroups,
    GetRedrive,
    GroupByTask,
    GroupDeadLetters,
    ListRedrives,
    PreviewRedrive,
    RedrivePreview,
    RedriveTask,
    RedriveTasks,
    StartRedrive,
    StepRedrive,
)
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Nack
from trimaran.storage.options import Options, Run
from trimaran.storage.queries import redrive
from trimaran.storage.queries.answer import answer
from trimaran.storage.records import Redrive, RedriveFilter
from trimaran.storage.settings import QueueSettings, Rate

EMPTY = msgspec.msgpack.encode({})


class Shard:
    """A shard with a manually stepped clock. `lead` plays the leader's part."""

    def __init__(self) -> None:
        self.store, self.now_ms, self._seq, self._token = at_level(MemoryStore()), 1_000_000, 0, 0

    def do(self, operation: Operation, block: bytes = b"", session: int = 7) -> Outcome:
        self._seq += 1
        index = self.store.last_index + 1
        payload = encode_entry(self.now_ms, [encode_item(session, self._seq, operation, block)])
        self.store.begin()
        self.store.append(index, 1, payload)
        (applied,) = apply(self.store, index, payload).applied
        self.store.commit()
        return applied.outcome

    def ask(self, query: Query) -> Outcome:
        return answer(self.store, query)[0]

    def fail(self, queue: str, *bodies: str, why: str = "why", group: str = "", attributes: str | None = None) -> None:
        """Send messages, and fail them once."""
        properties = b"" if attributes is None else msgspec.msgpack.encode({"a": {"kind": attributes}})
        runs = [Run(len(bodies), Options(group=group))] if group else []
        self.do(Send(queue, len(bodies), runs), encode_block([(body.encode(), properties) for body in bodies]))
        self.do(Nack(queue, self.receive(queue, "worker"), 0, why))

    def receive(self, queue: str, consumer: str = "") -> list[Claim]:
        self._token += 1
        received = self.do(Receive(queue, 100, 0, self._token, 0, consumer))
        assert isinstance(received, Received)
        return [Claim(self._token, each.message_id, each.count) for each in received.deliveries]

    def start(self, operation: StartRedrive) -> int:
        started = self.do(operation)
        assert isinstance(started, RedriveTask), started
        return started.redrive.task

    def step(self) -> StepRedrive | None:
        step = redrive.next_step(self.store, self.now_ms, Budget())
        if step is not None:
            assert self.do(step, session=0) == Done()
        return step

    def lead(self) -> int:
        """Take all steps that are due."""
        steps = 0
        while self.step() is not None:
            steps += 1
        return steps

    def task(self, task: int, queue: str = "dead") -> Redrive:
        found = self.ask(GetRedrive(queue, task))
        assert isinstance(found, RedriveTask)
        return found.redrive

    def listed(self, queue: str) -> list[MessageInfo]:
        page = self.ask(Browse(queue, 0, 1000))
        assert isinstance(page, MessageList)
        return page.messages

    def standing(self, queue: str) -> list[str]:
        return [each.state for each in self.listed(queue)]


@pytest.fixture
def shard() -> Shard:
    shard = Shard()
    shard.do(PutQueue("dead", QueueSettings()))
    for name in ("q", "r"):
        shard.do(PutQueue(name, QueueSettings(attempts_max=1, dead_letter_queue="dead")))
    return shard


def test_redrive_returns_dead_letters_to_their_source_with_reset_attempts(shard: Shard) -> None:
    shard.fail("q", "a", "b")
    shard.fail("r", "c")
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    reported = shard.task(task)
    assert (reported.state, reported.messages, reported.looked, reported.moved) == ("done", 3, 3, 3)
    assert shard.standing("dead") == []
    assert shard.standing("q") == ["ready", "ready"]
    (message,) = shard.listed("r")
    assert (message.attempts, message.about) == (0, None)
    history = shard.ask(GetHistory("r", message.message_id))
    assert isinstance(history, MessageHistory)
    assert [(event.what, event.who, event.why) for event in history.events] == [("redriven", "dead", "why")]


def test_redrive_does_not_move_a_message_that_fails_again_twice(shard: Shard) -> None:
    shard.fail("q", "a")
    with patch.object(redrive, "REDRIVE_LOOK_SEGMENTS_MAX", 1):
        shard.fail("r", "b")
        task = shard.start(StartRedrive("dead"))
        shard.step()
        shard.do(Nack("q", shard.receive("q"), 0, "again"))
        shard.lead()
    assert (shard.task(task).state, shard.task(task).moved) == ("done", 2)
    (message,) = shard.listed("dead")
    assert message.about is not None
    assert message.about.dead is not None
    assert (message.about.dead.reason, message.about.dead.attempts) == ("again", 1)


def test_redrive_revives_dead_messages_in_place_without_a_dead_letter_queue(shard: Shard) -> None:
    shard.do(PutQueue("alone", QueueSettings(attempts_max=1)))
    shard.fail("alone", "a", "b")
    assert shard.standing("alone") == ["dead", "dead"]
    task = shard.start(StartRedrive("alone"))
    shard.lead()
    assert [(each.message_id, each.state, each.attempts) for each in shard.listed("alone")] == [
        (1, "ready", 0),
        (2, "ready", 0),
    ]
    undo = shard.start(StartRedrive("alone", undo=task))
    shard.lead()
    assert shard.task(undo, "alone").moved == 2
    assert shard.standing("alone") == ["dead", "dead"]


def test_revived_message_that_fails_again_is_a_dead_letter_again(shard: Shard) -> None:
    shard.do(PutQueue("alone", QueueSettings(attempts_max=1)))
    shard.fail("alone", "a")
    for _ in range(2):
        shard.start(StartRedrive("alone"))
        shard.lead()
        assert shard.ask(GroupDeadLetters("alone")) == DeadLetterGroups([], 1, complete=True)
        shard.do(Nack("alone", shard.receive("alone"), 0, "again"))
        assert shard.ask(GroupDeadLetters("alone")) == DeadLetterGroups(
            [DeadLetterGroup("again", "alone", 1, 1, 1, shard.now_ms, shard.now_ms)], 1, complete=True
        )


@pytest.mark.parametrize(
    ("wanted", "bodies"),
    [
        (RedriveFilter(dead='{"reason": [{"prefix": "time"}]}'), ["b"]),
        (RedriveFilter(dead='{"queue": ["r"]}'), ['{"total": 7}']),
        (RedriveFilter(dead='{"given_up_ms": [{"numeric": [">", 1000000]}]}'), ['{"total": 7}']),
        (RedriveFilter(dead='{"attempts": [1], "consumer": ["worker"]}', attributes='{"kind": ["order"]}'), ["a"]),
        (RedriveFilter(body='{"total": [{"numeric": [">", 5]}]}'), ['{"total": 7}']),
        (RedriveFilter(body='{"total": [{"numeric": [">", 7]}]}'), []),
    ],
)
def test_redrive_filter_selects_by_reason_attributes_and_body(
    shard: Shard, wanted: RedriveFilter, bodies: list[str]
) -> None:
    shard.fail("q", "a", why="refused", attributes="order")
    shard.fail("q", "b", why="timeout")
    shard.now_ms += 1
    shard.fail("r", '{"total": 7}', why="refused")
    preview = shard.ask(PreviewRedrive("dead", "", wanted))
    assert isinstance(preview, RedrivePreview)
    assert sum(preview.destinations.values()) == len(bodies)
    task = shard.start(StartRedrive("dead", "q", wanted))
    shard.lead()
    page, block = answer(shard.store, Browse("q", 0, 10))
    assert isinstance(page, MessageList)
    assert shard.task(task).moved == len(page.messages) == len(bodies)
    assert all(body.encode() in bytes(block) for body in bodies)


def test_redrive_skips_and_counts_leased_messages(shard: Shard) -> None:
    shard.fail("q", "a", "b")
    (held,) = shard.receive("dead")
    assert held.count == 2
    shard.do(Ack("dead", [Claim(held.token, held.message_id, 1)]))
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    assert (shard.task(task).moved, shard.task(task).held, shard.standing("dead")) == (0, 1, ["leased"])


def test_redrive_step_skips_messages_leased_or_removed_since_the_scan(shard: Shard) -> None:
    shard.fail("q", "a", "b", "c")
    task = shard.start(StartRedrive("dead"))
    step = redrive.next_step(shard.store, shard.now_ms, Budget())
    assert step is not None
    received = shard.do(Receive("dead", 2, 0, token=9))
    assert isinstance(received, Received)
    shard.do(Ack("dead", [Claim(9, 1, 1)]))
    assert shard.do(step, session=0) == Done()
    assert (shard.task(task).moved, shard.standing("dead"), shard.standing("q")) == (1, ["leased"], ["ready"])


def test_redrive_rate_spreads_the_task_over_time(shard: Shard) -> None:
    for number in range(25):
        shard.fail("q", str(number))
    task = shard.start(StartRedrive("dead", rate=Rate(10, 1000, 5)))
    moved = []
    for _ in range(5):
        shard.lead()
        moved.append(shard.task(task).moved)
        shard.now_ms += 500
    assert moved == [5, 10, 15, 20, 25]
    shard.lead()
    assert shard.task(task).state == "done"


def test_redrive_stops_at_a_full_destination_without_losing_messages(shard: Shard) -> None:
    shard.fail("q", "a", "bb", "ccc")
    shard.do(PutQueue("q", QueueSettings(messages_max=2, overflow="drop_oldest")))
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    reported = shard.task(task)
    assert (reported.state, reported.cause, reported.detail, reported.moved) == (
        "stopped",
        refusals.REDRIVE_TO_FULL,
        "q",
        2,
    )
    assert [len(shard.listed(queue)) for queue in ("dead", "q")] == [1, 2]
    shard.do(PutQueue("q", QueueSettings(bytes_max=5)))
    shard.lead()
    assert len(shard.listed("dead")) == 1
    shard.do(Ack("q", shard.receive("q")))
    shard.start(StartRedrive("dead"))
    shard.lead()
    assert [len(shard.listed(queue)) for queue in ("dead", "q")] == [0, 1]


def test_redrive_stops_at_a_missing_or_incompatible_destination(shard: Shard) -> None:
    shard.fail("q", "a")
    shard.do(DeleteQueue("q"))
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    reported = shard.task(task)
    assert (reported.state, reported.cause, reported.detail, reported.moved) == (
        "stopped",
        refusals.REDRIVE_TO_NOT_FOUND,
        "q",
        0,
    )
    shard.do(PutQueue("q", QueueSettings(fifo=True)))
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    reported = shard.task(task)
    assert (reported.state, reported.cause, reported.detail, reported.moved) == (
        "stopped",
        refusals.REDRIVE_TO_KIND,
        "q",
        0,
    )
    assert shard.standing("dead") == ["ready"]
    assert shard.do(StartRedrive("dead", "q")) == Refused(refusals.REDRIVE_TO_KIND, detail="q")
    assert shard.do(StartRedrive("dead", "none")) == Refused(refusals.REDRIVE_TO_NOT_FOUND, detail="none")
    assert shard.do(StartRedrive("none")) == Refused(refusals.QUEUE_NOT_FOUND)


def test_undo_moves_back_only_untouched_messages(shard: Shard) -> None:
    shard.fail("q", "a", "b", "c")
    shard.fail("r", "d")
    before = [each.about for each in shard.listed("dead")]
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    shard.do(Send("q", 1), encode_block([(b"of others", b"")]))
    shard.do(PutQueue("q", QueueSettings(attempts_max=3, dead_letter_queue="dead")))
    nacked, leased = shard.do(Receive("q", 1, 0, token=98)), shard.do(Receive("q", 1, 0, token=99))
    assert isinstance(nacked, Received)
    assert isinstance(leased, Received)
    shard.do(Nack("q", [Claim(98, nacked.deliveries[0].message_id, 1)], 0))
    undo = shard.start(StartRedrive("dead", undo=task))
    assert shard.task(undo).messages == 4
    shard.lead()
    reported = shard.task(undo)
    assert (reported.state, reported.undoes, reported.moved) == ("done", task, 2)
    assert shard.standing("q") == ["ready", "leased", "ready"], "what was received since, and the other's, stay"
    assert shard.standing("r") == []
    assert [each.about for each in shard.listed("dead")] == before[2:]
    assert shard.do(StartRedrive("dead", undo=undo)) == Refused(refusals.REDRIVE_IS_UNDO)
    assert shard.do(StartRedrive("dead", undo=99)) == Refused(refusals.REDRIVE_NOT_FOUND)


def test_redrive_moves_only_to_queues_that_its_creator_may_send_to(shard: Shard) -> None:
    shard.fail("q", "a", "b")
    shard.fail("r", "c")
    preview = shard.ask(PreviewRedrive("dead", patterns=["s", "q*"]))
    assert isinstance(preview, RedrivePreview)
    assert preview.destinations == {"q": 2}
    task = shard.start(StartRedrive("dead", patterns=["s", "q*"]))
    shard.lead()
    assert (shard.task(task).moved, shard.standing("r"), len(shard.standing("dead"))) == (2, [], 1)
    forged = shard.start(StartRedrive("dead", patterns=["s"]))
    left, dead = shard.listed("dead")[0].message_id, find_queue(shard.store, "dead")
    assert dead is not None
    shard.do(StepRedrive(dead.number, forged, 0, [(left, 1)], left), session=0)
    assert shard.task(forged).moved == 0, "whatever a leader has found"


def test_undo_takes_only_from_queues_that_its_creator_may_send_to(shard: Shard) -> None:
    shard.fail("q", "a", "b")
    shard.fail("r", "c")
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    undo = shard.start(StartRedrive("dead", undo=task, patterns=["r"]))
    shard.lead()
    assert (shard.task(undo).state, shard.task(undo).moved) == ("done", 1)
    assert [len(shard.listed(queue)) for queue in ("dead", "q", "r")] == [1, 2, 0]


def test_undo_stops_when_the_dead_letter_queue_is_full(shard: Shard) -> None:
    shard.fail("q", "a", "b")
    task = shard.start(StartRedrive("dead"))
    shard.lead()
    shard.do(PutQueue("dead", QueueSettings(messages_max=1)))
    undo = shard.start(StartRedrive("dead", undo=task))
    shard.lead()
    reported = shard.task(undo)
    assert (reported.state, reported.cause, reported.detail, reported.moved) == (
        "stopped",
        refusals.REDRIVE_TO_FULL,
        "dead",
        1,
    )
    assert [len(shard.listed(queue)) for queue in ("dead", "q")] == [1, 1]


def test_redrive_runs_one_task_at_a_time_and_cancellation_is_final(shard: Shard) -> None:
    shard.fail("q", "a")
    task = shard.start(StartRedrive("dead", rate=Rate(1, 1000)))
    assert shard.do(StartRedrive("dead")) == Refused(refusals.REDRIVE_RUNNING, detail=str(task))
    step = redrive.next_step(shard.store, shard.now_ms, Budget())
    assert step is not None
    for _ in range(2):
        reported = shard.do(CancelRedrive("dead", task))
        assert isinstance(reported, RedriveTask)
        assert (reported.redrive.state, reported.redrive.ended_ms) == ("cancelled", shard.now_ms)
    assert shard.do(step, session=0) == Done()
    assert shard.standing("dead") == ["ready"], "a step of a cancelled task does nothing"
    assert shard.lead() == 0
    assert shard.do(CancelRedrive("dead", 99)) == Refused(refusals.REDRIVE_NOT_FOUND)


def test_redrive_step_is_applied_once_however_often_it_is_proposed(shard: Shard) -> None:
    shard.fail("q", "a")
    shard.fail("q", "b")
    with patch.object(redrive, "REDRIVE_LOOK_SEGMENTS_MAX", 1):
        task = shard.start(StartRedrive("dead"))
        step = shard.step()
    assert step is not None
    assert (step.runs, shard.task(task).looked) == ([(1, 1)], 1)
    shard.do(msgspec.structs.replace(step, runs=[(2, 1)], upto=2), session=0)
    assert (shard.task(task).moved, shard.task(task).looked, shard.task(task).state) == (1, 1, "running")


def test_redrive_tasks_follow_a_purge_or_deletion_of_their_queue(shard: Shard) -> None:
    shard.fail("q", "a")
    done = shard.start(StartRedrive("dead"))
    shard.lead()
    shard.fail("q", "b")
    task = shard.start(StartRedrive("dead"))
    shard.do(PurgeQueue("dead"))
    reported = shard.task(task)
    assert (reported.state, reported.cause, reported.moved) == ("stopped", refusals.REDRIVE_PURGED, 0)
    assert shard.task(done).state == "done"
    task = shard.start(StartRedrive("dead"))
    shard.do(DeleteQueue("dead"))
    assert shard.lead() == 0
    shard.do(PutQueue("dead", QueueSettings()))
    assert shard.ask(GetRedrive("dead", task)) == Refused(refusals.REDRIVE_NOT_FOUND)
    assert shard.ask(ListRedrives("dead")) == RedriveTasks([])


def test_oldest_redrive_tasks_are_deleted(shard: Shard) -> None:
    tasks = []
    for _ in range(25):
        tasks.append(shard.start(StartRedrive("dead")))
        shard.lead()
    reported = shard.ask(ListRedrives("dead"))
    assert isinstance(reported, RedriveTasks)
    assert [each.redrive.task for each in reported.tasks] == tasks[:4:-1]


def test_redrive_stops_on_a_filter_that_this_version_cannot_parse(shard: Shard) -> None:
    shard.fail("q", "a")
    task = shard.start(StartRedrive("dead", "", RedriveFilter(dead='{"reason": "no list"}')))
    shard.lead()
    assert (shard.task(task).state, shard.task(task).cause) == ("stopped", refusals.REDRIVE_FILTER)
    assert shard.ask(PreviewRedrive("dead", "", RedriveFilter(body="{}"))) == Refused(refusals.REDRIVE_FILTER)


@pytest.mark.parametrize(
    "operation",
    [
        StartRedrive("dead", "no name"),
        StartRedrive("dead", rate=Rate(0)),
        StartRedrive("dead", undo=-1),
        StartRedrive("dead", "", RedriveFilter(body="x" * 70_000)),
        CancelRedrive("dead", -1),
    ],
)
def test_malformed_redrive_is_refused(shard: Shard, operation: Operation) -> None:
    assert shard.do(operation) == Refused(refusals.MALFORMED)


def test_dead_letters_are_grouped_by_reason_and_origin(shard: Shard) -> None:
    shard.fail("q", "a", "b", why="timeout")
    shard.now_ms += 5
    shard.fail("r", "c", why="timeout")
    shard.fail("q", "d", why="refused")
    shard.now_ms += 5
    shard.fail("q", "e", why="timeout")
    shard.do(Send("dead", 1), encode_block([(b"sent here by hand", b"")]))
    reported = shard.ask(GroupDeadLetters("dead"))
    expected = [
        DeadLetterGroup("timeout", "q", 3, 1, 5, 1_000_000, 1_000_010),
        DeadLetterGroup("timeout", "r", 1, 3, 3, 1_000_005, 1_000_005),
        DeadLetterGroup("refused", "q", 1, 4, 4, 1_000_005, 1_000_005),
    ]
    assert reported == DeadLetterGroups(expected, 6, complete=True)
    groups: dict[tuple[str, str], DeadLetterGroup] = {}
    after, pages = 0, 0
    with patch.object(redrive, "REDRIVE_LOOK_SEGMENTS_MAX", 2):
        while True:
            page = shard.ask(GroupDeadLetters("dead", after))
            assert isinstance(page, DeadLetterGroups)
            for each in page.groups:
                known = groups.get((each.reason, each.queue))
                groups[each.reason, each.queue] = each if known is None else redrive.joined(known, each)
            after, pages = page.upto, pages + 1
            if page.complete:
                break
    assert (list(groups.values()), pages) == (expected, 3)


def test_dead_letters_that_were_scanned_before_are_cheap_and_never_outdated(shard: Shard) -> None:
    def pages(query: GroupByTask | GroupDeadLetters | PreviewRedrive) -> list[Any]:
        found: list[Any] = [shard.ask(query)]
        while not found[-1].complete:
            found.append(shard.ask(msgspec.structs.replace(query, after=found[-1].upto)))
        return found

    def counts(as_of_ms: int | None = None) -> list[int]:
        queries = GroupByTask("dead"), GroupDeadLetters("dead", by_type=True)
        grouped = [sum(group.count for page in pages(query) for group in page.groups) for query in queries]
        return [
            *grouped,
            sum(page.destinations.get("q", 0) for page in pages(PreviewRedrive("dead", as_of_ms=as_of_ms))),
        ]

    for number in range(31):
        shard.now_ms += 1
        shard.fail("q", "a", why=f"no row {number}")
    with patch.object(redrive, "REDRIVE_LOOK_SEGMENTS_MAX", 10):
        assert counts(1_000_015) == [31, 31, 15]
        assert counts() == [31, 31, 31]
        assert python_calls(counts).count("decode_chunk") < 31
        assert counts() == [31, 31, 31]
        assert counts(1_000_025) == [31, 31, 25]
        assert [group.reason for group in pages(GroupByTask("dead"))[0].groups] == [
            "no row 9",
            "no row 19",
            "no row 29",
        ]
        assert len(pages(GroupDeadLetters("dead"))[0].groups) == 10
        assert not pages(PreviewRedrive("dead", patterns=["other"]))[0].destinations
        shard.do(CancelMessage("dead", 20))
        assert counts() == [30, 30, 30]


def test_dead_letters_with_long_reasons_shorten_a_scan_by_type(shard: Shard) -> None:
    for number in range(8):
        shard.fail("q", "a", why=f"{number} " * 400)
    with patch.object(redrive, "REDRIVE_LOOK_SEGMENTS_MAX", 8):
        assert [shard.ask(GroupDeadLetters("dead", by_type=by_type)).upto for by_type in (False, True)] == [8, 2]


def test_redrive_scan_is_bounded_in_bytes_and_advances_past_a_large_message(shard: Shard) -> None:
    for body in ("x" * 600, "y" * 600, "z" * 5000):
        shard.fail("q", body)
    wanted = RedriveFilter(attributes='{"kind": [{"exists": false}]}')
    with patch.object(redrive, "REDRIVE_LOOK_BYTES_MAX", 1000):
        task = shard.start(StartRedrive("dead", "", wanted))
        steps = [step.runs for step in iter(shard.step, None)]
    assert steps == [[(1, 1)], [(2, 1)], [(3, 1)]]
    assert shard.task(task).state == "done"
