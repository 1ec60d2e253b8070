"""An entry too large for one message: sent in parts, each of which is a heartbeat too, and gathered by the follower."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from tests.cluster.raft.harness import Bench, payload
from trimaran.cluster.raft.messages import Append, Appended, Part
from trimaran.cluster.raft.tuning import Tuning

TUNING = Tuning(batch_bytes=10)
LARGE = "larger than any message"


def parts_of(text: str, term: int = 1, size: int = 10) -> list[Part]:
    data = payload(text)
    return [Part(term, len(data), offset, data[offset : offset + size]) for offset in range(0, len(data), size)]


def append(prev: tuple[int, int], part: Part, *, term: int = 1, echo: float = 0.0) -> Append:
    return Append(term, *prev, [], 1, 0, echo, part)


def follower() -> Bench:
    """It follows b in term 1, whose first entry is durable."""
    bench = Bench()
    bench.connect("b", "c", born=True)
    bench.tick(("b", bench.append((1, 0), (1, ""), term=1)))
    return bench


def taken(bench: Bench, *messages: Append, leader: str = "b") -> list[tuple[bool, int, int]]:
    """What the follower answers in one tick."""
    bench.tick(*((leader, message) for message in messages))
    return [(answer.ok, answer.match_index, answer.part_end) for answer in bench.got(Appended, leader)]


def test_a_leader_sends_as_much_as_the_window_takes_and_goes_on_where_it_was() -> None:
    bench = Bench(tuning=replace(TUNING, window_bytes=20))
    bench.lead()
    bench.tick(propose=(LARGE, "small"))
    first, second, last = parts_of(LARGE)
    assert [(message.prev_index, message.part) for message in bench.got(Append, "b")] == [(2, first), (2, second)]
    bench.tick(("b", msgspec.structs.replace(bench.ack(2), part_end=10)))
    rest, small = bench.got(Append, "b")
    assert (rest.part, small.part) == (last, None)
    assert (small.prev_index, small.entries) == (3, [(1, payload("small"))])


def test_a_follower_says_how_much_it_has_and_logs_the_entry_when_it_is_whole() -> None:
    bench = follower()
    first, second, last = (append((2, 1), part) for part in parts_of(LARGE))
    assert taken(bench, first, second) == [(True, 2, 10), (True, 2, 20)]
    assert bench.log() == [(1, "")]
    assert taken(bench, last) == [(True, 3, 0)]
    assert bench.log() == [(1, ""), (1, LARGE)]


def test_a_part_needs_no_tick_but_the_last() -> None:
    bench = follower()
    *firsts, last = (append((2, 1), part) for part in parts_of(LARGE))
    assert [bench.engine.receive_now("b", message) for message in firsts] == [True, True]
    assert not bench.engine.receive_now("b", last)
    assert taken(bench, last) == [(True, 3, 0)]


def test_an_entry_that_is_there_already_is_not_gathered_again() -> None:
    bench = follower()
    first, *_ = (append((1, 0), part) for part in parts_of(""))
    assert taken(bench, first) == [(True, 2, 0)]


@pytest.mark.parametrize(
    ("then", "expected"),
    [
        ([1], [(True, 2, 10), (True, 2, 20)]),
        ([2], [(True, 2, 10), (True, 2, 10)]),  # one is missing
        ([0, 1, 2], [(True, 2, 10), (True, 2, 10), (True, 2, 20), (True, 3, 0)]),  # sent again
        ([1, 1, 2], [(True, 2, 10), (True, 2, 20), (True, 2, 20), (True, 3, 0)]),
    ],
)
def test_parts_are_put_together_in_order(then: list[int], expected: list[tuple[bool, int, int]]) -> None:
    bench = follower()
    messages = [append((2, 1), part) for part in parts_of(LARGE)]
    assert taken(bench, messages[0], *(messages[position] for position in then)) == expected
    assert bench.log() == [(1, ""), (1, LARGE)][: 1 + (expected[-1][1] == 3)]


def test_parts_of_different_terms_are_never_put_together() -> None:
    bench = follower()
    old, new = parts_of(LARGE), parts_of(LARGE.upper(), term=2)
    taken(bench, append((2, 1), old[0]), append((2, 1), old[1]))
    assert taken(bench, append((2, 1), new[2], term=2), leader="c") == [(True, 2, 0)]
    answers = taken(bench, *(append((2, 1), part, term=2) for part in new), leader="c")
    assert answers == [(True, 2, 10), (True, 2, 20), (True, 3, 0)]
    assert bench.log() == [(1, ""), (2, LARGE.upper())]


def test_what_was_gathered_is_forgotten_with_the_connection() -> None:
    bench = follower()
    messages = [append((2, 1), part) for part in parts_of(LARGE)]
    taken(bench, messages[0])
    bench.disconnect("b")
    bench.connect("b", born=True)
    assert taken(bench, *messages[1:]) == [(True, 2, 0)] * 2
    assert taken(bench, *messages)[-1] == (True, 3, 0)


def test_parts_that_were_forgotten_are_sent_again() -> None:
    bench = Bench(tuning=TUNING)
    bench.lead()
    bench.tick(propose=(LARGE,))
    for _ in range(7):
        bench.wait(0.5)
        bench.tick(("b", bench.ack(2)), ("c", bench.ack(3)))
    assert [message.part for message in bench.got(Append, "b")] == parts_of(LARGE)[:1]


def test_a_large_entry_in_another_ones_place_replaces_it_when_it_is_whole() -> None:
    bench = follower()
    bench.tick(("b", bench.append((2, 1), (1, "never committed"), term=1)))
    messages = [append((2, 1), part, term=2) for part in parts_of(LARGE, term=2)]
    taken(bench, *messages[:2], leader="c")
    assert bench.log() == [(1, ""), (1, "never committed")]
    assert taken(bench, messages[2], leader="c") == [(True, 3, 0)]
    assert bench.log() == [(1, ""), (2, LARGE)]
