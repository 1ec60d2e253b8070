"""Concurrent sends and acks share requests, and each caller still gets its own result."""

import asyncio

import pytest

from tests.client.rules.cluster import FROZEN, LOST, NOT_DONE, OK, Cluster, Reply, problem, results
from tests.client.rules.consumers import hold
from trimaran import AsyncQueue
from trimaran.client.errors import AccessDenied, Full, LeaseLost, TooLarge, Unavailable, Unencodable


@pytest.fixture
def queue(cluster: Cluster) -> AsyncQueue:
    return cluster.client(retry_timeout=0).queue("q")


def batches(cluster: Cluster) -> list[str]:
    """Return, for each request, the first letters of its bodies."""
    return ["".join(each["body"][0] for each in messages) for messages in cluster.values("send", "messages")]


def test_batch_forms_while_two_requests_are_in_flight_and_skips_cancelled_sends(
    cluster: Cluster, queue: AsyncQueue
) -> None:
    cluster.always["send"] = Reply(after_s=1)
    sends = {}
    for body in "abcde":
        sends[body] = cluster.start(queue.send(body))
        cluster.advance(0.1)
    sends["d"].cancel()
    cluster.advance(1)
    sends["c"].cancel()
    cluster.run(queue.flush())
    assert (batches(cluster), cluster.route(), cluster.now_s) == (["a", "b", "ce"], "a@0 a@0.1 a@1", 2)
    assert [sends[body].result() for body in "abe"] == [1, 2, 4]


@pytest.mark.parametrize(
    ("number", "size", "lengths"),
    [(257, 1, [256, 1]), (3, 2**19 - 100, [2, 1]), (2, 2**19 - 99, [1, 1]), (1, 2**20, [1])],
)
def test_batch_is_limited_in_messages_and_bytes(
    cluster: Cluster, queue: AsyncQueue, number: int, size: int, lengths: list
) -> None:
    cluster.gather(*[queue.send("x" * size) for _ in range(number)])
    assert sorted(map(len, batches(cluster)), reverse=True) == lengths


@pytest.mark.parametrize(
    ("replies", "requests", "expected"),
    [
        ([problem(413, field="$.messages[1].body")], ["abc", "ac"], [1, TooLarge, 2]),
        ([problem(403)] * 2, ["abc", "a"], [AccessDenied] * 3),
        ([problem(507), OK, problem(507), OK, problem(507)], ["abc", "a", "bc", "b", "c"], [1, 2, Full]),
        ([NOT_DONE] * 3, ["abc"] * 3, [Unavailable] * 3),
    ],
    ids=["named", "all", "last", "outage"],
)
def test_batch_error_reaches_only_the_sends_that_it_concerns(
    cluster: Cluster, queue: AsyncQueue, replies: list, requests: list, expected: list
) -> None:
    cluster.script("send", *replies)
    found = cluster.gather(*map(queue.send, "abc"))
    assert [each if isinstance(each, int) else type(each) for each in found] == expected
    assert len(set(found)) == 3, "callers must not share an exception and its traceback"
    assert batches(cluster) == requests


def test_batch_is_halved_to_find_an_unencodable_message(cluster: Cluster, queue: AsyncQueue) -> None:
    found = cluster.gather(*map(queue.send, "abcd\ud800f"))
    assert isinstance(found.pop(4), Unencodable)
    assert (found, batches(cluster)) == ([1, 2, 3, 4, 5], ["abc", "d", "f"])


def test_batch_with_too_few_results_confirms_no_send(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.script("send", Reply(body={"messages": [{"message_id": 1}]}))
    assert [type(each) for each in cluster.gather(*map(queue.send, "ab"))] == [ValueError] * 2


def test_batch_error_is_reported_although_its_first_send_was_cancelled(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.always["send"] = problem(403, after_s=1)
    first, second = (cluster.start(queue.send(body)) for body in "ab")
    cluster.loop.call_later(0.5, first.cancel)
    with pytest.raises(AccessDenied):
        cluster.run(second)


def test_batch_of_acks_keeps_each_note_and_result(cluster: Cluster) -> None:
    first, second, third = hold(cluster, 3)
    cluster.script("ack", results("acked", "stale", "acked"))
    found = cluster.gather(first.ack(""), second.ack(), third.ack("done"))
    assert [each and type(each) for each in found] == [None, LeaseLost, None]
    assert cluster.bodies("ack") == [{"receipts": ["r1", "r2", "r3"], "notes": {"r1": "", "r3": "done"}}]


@pytest.mark.parametrize(("characters", "requests"), [(16_640, 1), (16_641, 2)])
def test_batch_of_acks_is_limited_by_its_notes(cluster: Cluster, characters: int, requests: int) -> None:
    cluster.gather(*[message.ack("€" * characters) for message in hold(cluster, 2)])
    assert len(cluster.calls("ack")) == requests


@pytest.mark.parametrize(("groups", "requests"), [("ggg", ["a", "a", "bc"]), ("ghg", ["a", "b", "a", "c"])])
def test_send_does_not_overtake_a_retry_in_its_group(
    cluster: Cluster, queue: AsyncQueue, groups: str, requests: list
) -> None:
    cluster.script("send", problem(503, outcome="not_done", after_s=1))
    for body, group in zip("abc", groups, strict=True):
        cluster.start(queue.send(body, group=group))
        cluster.advance(0.1)
    cluster.run(queue.flush())
    assert batches(cluster) == requests


def test_batches_of_one_group_are_sent_in_turn_even_after_a_failure(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.script("send", Reply(after_s=1), problem(507, after_s=1))
    found = cluster.gather(*[queue.send(letter * 2**19, group="g") for letter in "abc"])
    assert (batches(cluster), cluster.route()) == (["a", "b", "c"], "a@0 a@1 a@2")
    assert [type(each) for each in found] == [int, Full, int]


def test_batch_that_may_have_taken_effect_is_not_repeated_under_another_key(
    cluster: Cluster, queue: AsyncQueue
) -> None:
    cluster.script("send", LOST, problem(507))
    errors = cluster.gather(*map(queue.send, "ab"))
    assert batches(cluster) == ["ab", "ab"]
    assert [error.outcome for error in errors] == ["unknown"] * 2


def test_batch_failure_reaches_the_sends_behind_a_cancelled_one(cluster: Cluster, queue: AsyncQueue) -> None:
    cluster.fail_all(FROZEN)
    first, second = (cluster.start(queue.send(body)) for body in "ab")
    cluster.loop.call_later(1, first.cancel)
    with pytest.raises(Unavailable):
        cluster.run(second)


def test_batch_whose_task_is_cancelled_cancels_its_sends_and_starts_no_other(
    cluster: Cluster, queue: AsyncQueue
) -> None:
    cluster.fail_all(FROZEN)
    sends = []
    for body in "abc":
        sends.append(cluster.start(queue.send(body)))
        cluster.advance()
    for task in asyncio.all_tasks(cluster.loop).difference(sends):
        task.cancel()
    cluster.advance()
    assert (sends[0].cancelled(), batches(cluster)) == (True, ["a", "b"])
