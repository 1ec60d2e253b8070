"""Strangers' filters in the leader's loop: whoever asks for much waits for himself, and everybody gets on."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from tests.cluster.memory_cluster import STEP_S, MemoryCluster
from trimaran.cluster.leader import matching
from trimaran.cluster.leader.matching import Matching
from trimaran.storage import limits
from trimaran.storage.block import encode_block
from trimaran.storage.filters.budget import Budget, Resumable
from trimaran.storage.operations import refusals
from trimaran.storage.operations.publish import Publish, Published
from trimaran.storage.operations.queues import GetQueue, PutQueue, QueueInfo
from trimaran.storage.operations.redrive import PreviewRedrive, RedrivePreview
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.schedules import PutSchedule
from trimaran.storage.operations.send import Send, Sent
from trimaran.storage.operations.topics import PreviewPublish, PutSubscription, PutTopic, Sample, Verdicts
from trimaran.storage.options import Plan
from trimaran.storage.records import RedriveFilter
from trimaran.storage.settings import QueueSettings

PIECE = 1000
HEAVY = json.dumps({"a": [{"anything-but": {"wildcard": [f"*{n}x*" for n in range(16)]}}, {"numeric": ["<", 0]}]})
"""With texts that have all of it, each message takes as long as a filter may."""
COSTLY = json.dumps({"a": ["".join(f"{n}x" for n in range(16))] * 400}).encode()


def work(done: list[str], name: str, pieces: int, budget: Budget) -> Resumable[None]:
    for _ in range(pieces):
        budget.spend(PIECE)
        done.append(name)
        if budget.is_spent:
            yield


def test_a_tick_has_one_budget_and_newcomers_with_little_to_ask_go_first() -> None:
    done: list[str] = []
    asked = Matching(lambda: 0.0)
    for number in range(50):
        asked.add(f"heavy {number}", work(done, "heavy", 10_000, asked.budget))
    for _ in range(20):
        asked.run()
    for tick in range(20):
        done.clear()
        asked.add("light", work(done, f"light {tick}", 1, asked.budget))
        asked.run()
        assert f"light {tick}" in done
        assert len(done) <= limits.MATCHING_STEPS_MAX // PIECE + 1


def test_everybody_gets_on_however_many_newcomers_there_are() -> None:
    done: list[str] = []
    asked = Matching(lambda: 0.0)
    asked.add("old", work(done, "old", 1000, asked.budget))
    asked.run()
    done.clear()
    for tick in range(10):
        for number in range(100):
            asked.add(f"new {tick} {number}", work(done, "new", 1000, asked.budget))
        asked.run()
    assert done.count("old") > 20


def test_what_waits_in_one_line_is_done_in_order_and_what_nobody_waits_for_is_not() -> None:
    done: list[str] = []
    asked = Matching(lambda: 0.0)
    for seq in range(3):
        asked.add("line", work(done, str(seq), 100, asked.budget), (7, seq))
    asked.run()
    asked.cancel((7, 1))
    while asked.is_due:
        asked.run()
    assert done == ["0"] * 100 + ["2"] * 100


def test_a_tick_ends_when_its_time_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s, done = 0.0, list[str]()

    def slow(budget: Budget) -> Resumable[None]:
        nonlocal now_s
        while True:
            now_s += matching.MATCHING_MS_MAX / 4000
            done.append("")
            if budget.is_spent:
                yield

    asked = Matching(lambda: now_s)
    asked.add("slow", slow(asked.budget))
    asked.run()
    assert len(done) <= 5


# --- whole replicas ---------------------------------------------------------------------------------------------------


def started(subscriptions: int = 0, wanted: str = "") -> MemoryCluster:
    trio = MemoryCluster()
    trio.start()
    trio.run(1.0)
    trio.do(PutQueue("q", QueueSettings()))
    trio.do(PutTopic("t"))
    for number in range(subscriptions):
        trio.do(PutSubscription("t", f"s{number}", "q", "#", wanted, "body"))
    return trio


def ready(trio: MemoryCluster) -> int:
    info = trio.do(GetQueue("q"))
    assert isinstance(info, QueueInfo)
    return info.ready


def test_a_publish_reaches_a_subscription_that_is_changed_meanwhile() -> None:
    trio = started()
    trio.do(PutSubscription("t", "s", "q", "#"))
    asked, block = list[int](), encode_block([(b"x", b"")])
    for change in range(20):
        for number in range(10):
            if number == 5:
                trio.ask(PutSubscription("t", "s", "q", "#", enveloped=change % 2 == 0))
            asked.append(trio.ask(Publish("t", 1), block))
            if number % 3 == 0:
                trio.run(STEP_S)
    trio.run(1.0)
    assert all(isinstance(trio.answer(seq), Published) for seq in asked)
    assert ready(trio) == len(asked)


def test_a_schedule_reaches_a_subscription_that_is_changed_meanwhile() -> None:
    trio = started()
    trio.do(PutSubscription("t", "s", "q", "#"))
    trio.do(PutSchedule("s", Plan("", b"x", topic="t", every_ms=1000)))
    for change in range(400):
        trio.ask(PutSubscription("t", "s", "q", "#", enveloped=change % 2 == 0))
        trio.run(STEP_S)
    trio.run(1.0)
    assert ready(trio) in (8, 9)


def heavy_publish(trio: MemoryCluster) -> int:
    return trio.ask(Publish("t", 10), encode_block([(COSTLY, b"")] * 10))


def heavy_dry_run(trio: MemoryCluster) -> int:
    return trio.ask(PreviewPublish("t", [Sample("", COSTLY, b"")] * 10))


def heavy_preview(trio: MemoryCluster) -> int:
    return trio.ask(PreviewRedrive("q", "q", RedriveFilter(body=HEAVY)))


@pytest.mark.parametrize(
    ("ask", "told"), [(heavy_publish, Published), (heavy_dry_run, Verdicts)], ids=["publish", "dry run"]
)
def test_who_asks_for_much_matching_waits_and_others_do_not(ask: Callable[[MemoryCluster], int], told: type) -> None:
    trio = started(20, HEAVY)
    heavy = ask(trio)
    for _ in range(5):
        light = trio.ask(Send("q", 1), encode_block([(b"x", b"")]))
        trio.run(STEP_S)
        assert isinstance(trio.answer(light), Sent)
        assert trio.answer(heavy) is None
    trio.run(10.0)
    assert isinstance(trio.answer(heavy), told)


def test_a_publish_that_would_take_all_too_long_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.storage.filters.subscriptions.PUBLISH_STEPS_MAX", 100_000)
    trio = started(20, HEAVY)
    seq = heavy_publish(trio)
    trio.run(1.0)
    outcome = trio.answer(seq)
    assert isinstance(outcome, Refused)
    assert outcome.code == refusals.MATCHING_TOO_LONG


def test_who_would_wait_for_too_long_is_told_why(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matching, "TIMEOUT_S", 0.1)
    trio = started(20, HEAVY)
    asked = [heavy_publish(trio), heavy_dry_run(trio)]
    trio.run(1.0)
    assert {getattr(trio.answer(seq), "code", None) for seq in asked} == {refusals.MATCHING_TOO_LONG}


def test_a_look_at_dead_letters_goes_as_far_as_its_turn() -> None:
    trio = started()
    trio.do(PutQueue("other", QueueSettings()))
    trio.do(Send("q", 100), encode_block([(COSTLY, b"")] * 100))
    after, looks = 0, 0
    while True:
        found = trio.do(PreviewRedrive("q", "other", RedriveFilter(body=HEAVY), after))
        assert isinstance(found, RedrivePreview)
        after, looks = found.upto, looks + 1
        if found.complete:
            break
    assert looks > 5
    assert ready(trio) == 100
