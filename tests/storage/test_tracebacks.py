"""Scenarios for the tracebacks of failures, compared with the naive model."""

import pytest

from tests.storage import test_notes
from tests.storage.test_notes import receive, reported, send
from trimaran.storage.filters.budget import Budget
from trimaran.storage.operations.messages import CancelMessage, ChangeMessage, GetMessage
from trimaran.storage.operations.queues import PurgeQueue, PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.redrive import StartRedrive
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.redrive import next_step
from trimaran.storage.settings import QueueSettings

life = test_notes.life


def traceback(life, message_id=1, queue="a"):
    return getattr(answer(life.stores[0], GetMessage(queue, message_id))[0], "traceback", "")


def fail(life, first=1, count=1, **fields):
    life.add(1, Nack("a", [Claim(receive(life), first, count)], 0, **fields))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [({"traceback": "new"}, "new"), ({"reason": "other"}, ""), ({"give_up": True}, ""), ({"unseen": True}, "old")],
)
def test_each_failure_replaces_the_traceback(life, fields, expected):
    send(life)
    fail(life, traceback="old")
    fail(life, **fields)
    assert traceback(life) == expected


@pytest.mark.parametrize("is_leased", [True, False])
def test_expiry_of_a_lease_or_a_message_deletes_the_traceback(life, is_leased):
    life.add(1, PutQueue("dead", QueueSettings()))
    life.add(1, PutQueue("a", QueueSettings(on_expiry="dead_letter", dead_letter_queue="dead")))
    send(life, ttl_ms=0 if is_leased else 1000)
    fail(life, traceback="old")
    if is_leased:
        receive(life)
    assert traceback(life) == "old"
    life.run_all_timers(2000, 100)
    assert (traceback(life), traceback(life, 1, "dead")) == ("", "")


def test_dead_letters_keep_their_traceback_through_a_purge_of_the_source_and_an_inspection(life):
    life.add(1, PutQueue("dead", QueueSettings()))
    life.add(1, PutQueue("a", QueueSettings(dead_letter_queue="dead")))
    send(life, 4)
    fail(life, 2, 2, traceback="where", give_up=True)
    life.add(1, PurgeQueue("a"))
    life.add(1, Receive("dead", 2, 1000, 99))
    life.add(1, Nack("dead", [Claim(99, 1, 1)], 0))
    life.run_all_timers(2000, 100)
    assert [traceback(life, each, "dead") for each in (1, 2)] == ["where", "where"]


@pytest.mark.parametrize("removal", [[PurgeQueue("a")], [CancelMessage("a", each) for each in (1, 2, 3)]])
def test_tracebacks_outlast_a_split_of_their_chunk_but_not_their_messages(life, removal):
    send(life, 3)
    fail(life, 1, 3, traceback="where")
    life.add(1, ChangeMessage("a", 2, priority=1))
    assert [traceback(life, each) for each in (1, 2, 3)] == ["where"] * 3
    for operation in removal:
        life.add(1, operation)
    life.run_all_timers(1000, 100)
    assert b"where" not in dict(life.stores[0].scan(b"")).values()


def test_traceback_displaces_neither_progress_nor_result(life, monkeypatch):
    monkeypatch.setattr("trimaran.storage.work.history.NOTES_BYTES_MAX", 300)
    send(life)
    claims = [Claim(receive(life), 1, 1)]
    life.add(1, Extend("a", claims, 1000, notes={1: "half"}))
    life.add(1, Nack("a", claims, 0, traceback="x" * 400))
    assert reported(life, 1) == ("ready", "half")
    life.add(1, Ack("a", [Claim(receive(life), 1, 1)], notes={1: "all"}))
    assert reported(life, 1) == ("acked", "all")


@pytest.mark.parametrize(("text", "count"), [("", 5), ("line 1", 2)])
def test_redrive_step_moves_a_limited_size_of_tracebacks(life, monkeypatch, text, count):
    monkeypatch.setattr("trimaran.storage.work.tracebacks.TRACEBACK_BATCH_BYTES_MAX", 2 * 16 * 1024)
    send(life, 5)
    life.add(1, Receive("a", 100, 1000, 77))
    life.add(1, Nack("a", [Claim(77, 1, 5)], give_up=True, traceback=text))
    life.add(1, StartRedrive("a"))
    assert next_step(life.stores[0], 2**60, Budget()).looked == count
