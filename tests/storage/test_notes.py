"""Scenarios for consumer notes and unique messages, compared with the naive model."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from tests.storage.model.comparison import HISTORY_MS, ModelComparison
from tests.storage.model.invariants import check_records
from tests.storage.test_machine import Shard, claim
from tests.storage.test_rules_model import AllRules, sending
from trimaran.storage import limits
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import HISTORY_BYTES
from trimaran.storage.lookup import find_queue
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.messages import (
    AwaitCompletion,
    CancelMessage,
    ChangeMessage,
    GetHistory,
    MessageStatus,
)
from trimaran.storage.operations.queues import PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack
from trimaran.storage.options import Options
from trimaran.storage.queries.answer import answer
from trimaran.storage.settings import QueueSettings
from trimaran.storage.work import history


@pytest.fixture
def life() -> Iterator[ModelComparison]:
    life = AllRules()
    life.prepare()
    life.add(1, PutQueue("a", QueueSettings()))
    yield life
    life.teardown()


def reported(life: ModelComparison, message_id: int = 0, key: str = "") -> tuple[str, str | None]:
    """Return the current or final state of a message, and its note."""
    found, _ = answer(life.stores[0], AwaitCompletion("a", message_id, key))
    assert isinstance(found, MessageStatus)
    return found.final_state.what if found.final_state else found.state, found.note


def send(life: ModelComparison, count: int = 1, **options: object) -> None:
    life.add(1, *sending("a", [(Options(**options), [(b"a", b"")] * count)]))  # type: ignore[arg-type]


def receive(life: ModelComparison, most: int = 9) -> int:
    life.tokens += 1
    life.add(1, Receive("a", most, 1000, life.tokens))
    return life.tokens


def test_note_is_kept_as_long_as_the_history(life: ModelComparison) -> None:
    send(life, 3)
    token = receive(life)
    life.add(1, Extend("a", [Claim(token, 1, 3)], 1000, notes={1: "1 %", 2: "2 %"}))
    assert [reported(life, number) for number in (1, 2, 3)] == [("leased", "1 %"), ("leased", "2 %"), ("leased", None)]
    life.add(1, Ack("a", [Claim(token, 2, 2)], notes={2: "done", 3: ""}))
    assert [reported(life, number) for number in (1, 2, 3)] == [("leased", "1 %"), ("acked", "done"), ("acked", "")]
    life.add(1, Nack("a", [Claim(token, 1, 1)], 0))
    assert reported(life, 1) == ("ready", "1 %")
    life.add(1, Ack("a", [Claim(receive(life), 1, 1)]))
    assert reported(life, 1) == ("acked", "1 %")
    life.run_all_timers(HISTORY_MS - 1, 2)
    assert reported(life, 2) == ("acked", "done")
    life.run_all_timers(1, 2)
    assert [reported(life, number) for number in (1, 2, 3)] == [("forgotten", None)] * 3


RESULT_BYTES = HISTORY_BYTES + 10
"""What a finished job with a one-letter result counts, at most."""


@pytest.fixture
def space_for_ten() -> Iterator[None]:
    with patch.multiple(history, NOTES_BYTES_MAX=10 * RESULT_BYTES + 99, HISTORIES_MAX=3, BARE_HISTORIES_KEPT=2):
        yield


def jobs(level: int = LEVEL_MAX, **settings: int) -> Shard:
    shard = Shard(level)
    shard.do(PutQueue("q", QueueSettings(**settings)))
    return shard


def finish(shard: Shard, count: int, note: str | None = "r") -> range:
    """Send messages one by one, and ack them in one entry. Without a note, cancel them instead."""
    first, *_ = [shard.send("x").message_id for _ in range(count)]
    ids = range(first, first + count)
    if note is None:
        shard.entry(*(encode_item(0, 0, CancelMessage("q", each)) for each in ids))
    else:
        shard.receive(count)
        shard.do(Ack("q", [claim(first, count)], notes=dict.fromkeys(ids, note)))
    check_records(shard.store)
    return ids


def remembered(shard: Shard, ids: range) -> list[int]:
    return [each for each in ids if not isinstance(answer(shard.store, GetHistory("q", each))[0], Refused)]


@pytest.mark.usefixtures("space_for_ten")
def test_results_are_limited_by_their_space_and_at_level_13_by_their_number() -> None:
    shard = jobs(13)
    assert remembered(shard, finish(shard, 5)) == [3, 4, 5]
    shard.do(RaiseLevel(LEVEL_MAX))
    finish(shard, 7)
    assert remembered(shard, range(1, 13)) == list(range(3, 13))
    finish(shard, 2)
    assert remembered(shard, range(1, 15)) == list(range(5, 15))
    finish(shard, 1, "r" * 3 * RESULT_BYTES)
    assert remembered(shard, range(1, 16)) == list(range(9, 16))


@pytest.mark.usefixtures("space_for_ten")
def test_results_outlast_a_flood_of_cancellations_and_leave_space_for_the_newest() -> None:
    shard = jobs()
    results = finish(shard, 4)
    cancelled = finish(shard, 30, None)
    assert (remembered(shard, results), remembered(shard, cancelled)) == (list(results), list(cancelled[-6:]))
    finish(shard, 4)
    assert remembered(shard, results) == list(results)
    finish(shard, 20)
    assert remembered(shard, cancelled) == list(cancelled[-2:])


def test_histories_with_and_without_notes_each_last_their_day() -> None:
    shard = jobs()
    for note in (None, "r", None):
        finish(shard, 1, note)
        shard.after(1000)
    shard.after(limits.HISTORY_MS - 3001)
    for expected in ([1, 2, 3], [2, 3], [3], []):
        assert remembered(shard, range(1, 4)) == expected
        shard.after(1000)
    assert not list(shard.store.scan(b"Y"))


@pytest.mark.usefixtures("space_for_ten")
def test_history_setting_keeps_every_history_and_its_removal_discards_no_new_result() -> None:
    shard = jobs(history_ms=60_000)
    assert len(remembered(shard, finish(shard, 30, None))) == 30
    shard.do(PutQueue("q", QueueSettings()))
    with patch("trimaran.storage.work.unit_of_work.NOTES_FORGET_MAX", 5):
        (last,) = finish(shard, 1)
    assert len(remembered(shard, range(1, 31))) == 24, "one entry deletes only so many"
    assert answer(shard.store, AwaitCompletion("q", last))[0].note == "r"


@pytest.mark.usefixtures("space_for_ten")
def test_histories_stay_within_their_space_if_one_entry_adds_more_than_it_may_delete() -> None:
    shard = jobs()
    with patch("trimaran.storage.work.unit_of_work.NOTES_FORGET_MAX", 1):
        assert len(remembered(shard, finish(shard, 40, None))) == 10


def test_note_with_a_stale_receipt_is_ignored(life: ModelComparison) -> None:
    send(life, 2)
    token = receive(life, 1)
    life.add(1, Ack("a", [Claim(token + 1, 1, 1)], notes={1: "stale"}))
    life.add(1, Ack("a", [Claim(token, 1, 1)], notes={1: "mine", 2: "not mine"}))
    assert [reported(life, number) for number in (1, 2)] == [("acked", "mine"), ("ready", None)]


def test_removed_message_with_a_note_is_found_by_its_key(life: ModelComparison) -> None:
    send(life, key="k")
    send(life, key="k")
    life.add(1, Ack("a", [Claim(receive(life), 2, 1)], notes={2: "done"}))
    assert reported(life, key="k") == ("acked", "done"), "the last one that was sent, not the last that is there"
    send(life, key="k")
    assert reported(life, key="k") == ("ready", None)
    life.add(1, CancelMessage("a", 3))
    assert reported(life, key="k") == ("cancelled", None)
    life.add(1, PurgeQueue("a"))
    assert reported(life, 2) == ("purged", None)
    life.run_all_timers(0, 2)


def test_notes_size_limit_evicts_only_the_oldest_notes_of_removed_messages(life: ModelComparison) -> None:
    with patch("trimaran.storage.work.history.NOTES_BYTES_MAX", 400):
        for _ in range(3):
            send(life)
        life.add(1, Ack("a", [Claim(receive(life, 1), 1, 1)], notes={1: "x" * 100}))
        assert reported(life, 1) == ("acked", "x" * 100)
        token = receive(life)
        life.add(1, Extend("a", [Claim(token, 2, 1)], 1000, notes={2: "y" * 400}))
        life.apply(life.now_ms, [encode_item(0, 0, Ack("a", [Claim(token, 3, 1)], notes={3: "z"}))])
        assert [reported(life, number)[1] for number in (1, 2, 3)] == [None, "y" * 400, None]


def test_note_eviction_is_bounded_per_entry() -> None:
    shard = jobs(13)
    for _ in range(30):
        shard.send("x")
        shard.do(CancelMessage("q", int(shard.browse()[-1][0])))
    shard.send(*"x" * 11)
    shard.receive(11)
    with (
        patch("trimaran.storage.work.history.NOTES_BYTES_MAX", 100),
        patch("trimaran.storage.work.unit_of_work.NOTES_FORGET_MAX", 5),
    ):
        shard.do(Extend("q", [claim(31)], 1000, notes={31: "x" * 100}))
        shard.do(Ack("q", [claim(32, 10)], notes=dict.fromkeys(range(32, 42), "y")))
    queue = find_queue(shard.store, "q")
    assert queue is not None
    assert queue.histories == 25, "none of them has a note, so there is no room"


def test_unique_message_conflicts_only_with_live_messages(life: ModelComparison) -> None:
    def ids() -> list[int]:
        return [message.message_id for message in life.model.queues["a"].messages]

    unique = {"key": "k", "unique": True}
    send(life, delay_ms=1000, **unique)
    send(life, **unique)
    assert ids() == [1], "it is delayed"
    life.run_all_timers(1000, 9)
    token = receive(life)
    send(life, 2, **unique)
    assert ids() == [1], "it is worked on"
    life.add(1, Nack("a", [Claim(token, 1, 1)], 0, give_up=True))
    send(life, 2, **unique)
    assert ids() == [1, 2], "it is dead; of two that are sent together there is one"
    send(life, key="other", unique=True)
    send(life, key="k")
    assert ids() == [1, 2, 3, 4], "who does not ask for it gets one more"
    life.add(1, Ack("a", [Claim(receive(life), 2, 3)]))
    life.add(1, ChangeMessage("a", 1, 0))
    send(life, **unique)
    assert ids() == [1], "it has another chance"


def test_unique_check_reads_only_the_newest_messages_with_the_key(life: ModelComparison) -> None:
    for _ in range(3):
        send(life, key="k")
    token = receive(life)
    life.add(1, Nack("a", [Claim(token, 2, 2)], 0, give_up=True))
    send(life, key="k", unique=True)
    assert len(life.model.queues["a"].messages) == 4


def test_unique_check_sees_earlier_sends_of_the_same_entry(life: ModelComparison) -> None:
    operation, bodies = sending("a", [(Options(key="k", unique=True), [(b"a", b"")])])
    life.add(1, operation, bodies, more=True)
    life.add(1, Send("a", 1), [(b"b", b"")], more=True)
    life.add(1, operation, bodies)
    assert len(life.model.queues["a"].messages) == 2
