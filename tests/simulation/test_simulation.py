"""Seeded histories of trouble, in short. More of them: `make simulate SEEDS=0..999`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import msgspec
import pytest

from tests.simulation.__main__ import digest
from tests.simulation.broken import BROKEN
from tests.simulation.minimise import Minimiser
from tests.simulation.plan import Clients, Episode, Event, Plan, make
from tests.simulation.run import Told, lived
from trimaran.storage.levels import LEVEL_MAX, LEVEL_MIN


def short(seed: int) -> Plan:
    """The first trouble of a seed, and the calm after it."""
    plan = make(seed)
    plan.episodes = plan.episodes[:1]
    return plan


def is_noticed(rule: str, faults: list[str], seeds: Iterable[int]) -> bool:
    """Whether one of the seeds catches a broken variant. They run at the oldest level, which is frozen, so that a
    change of the rules does not shift their timelines."""
    plans = (msgspec.structs.replace(make(seed, faults), level_max=LEVEL_MIN) for seed in seeds)
    caught = next((outcome for plan in plans if (outcome := lived(plan, BROKEN[rule])).check is not None), None)
    assert caught is None or not re.search("TypeError|AttributeError", told(caught)), (
        "the variant no longer fits the code"
    )
    return caught is not None


def told(told: Told) -> str:
    return "\n".join([*told.transcript[-40:], told.check or "", told.detail])


@pytest.mark.parametrize("seed", range(5))
def test_every_promise_is_kept_whatever_goes_wrong(seed: int) -> None:
    outcome = lived(short(seed))
    assert outcome.check is None, told(lived(short(seed), transcript=True))
    assert outcome.totals["operations"] > 10


@pytest.mark.parametrize(
    ("rule", "faults"),
    [
        ("never-syncs", ["power_cut"]),
        ("releases-early", ["corner"]),
        ("welcomes-at-once", ["forget"]),
        ("believes-stale-receipts", ["kill"]),
        ("trusts-old-answers", ["comeback"]),
        ("drops-the-suffix", ["surplus"]),
        ("spares-itself", ["needed"]),
        ("gives-no-patches", ["moths"]),
        ("gives-back-under-a-key", ["encore"]),
        ("begins-a-new-time", ["kill"]),
        ("believes-the-fastest-clock", ["kill"]),
        ("wakes-nobody", ["kill"]),
    ],
)
def test_a_broken_rule_is_noticed(rule: str, faults: list[str]) -> None:
    """A few that are noticed soon; docs/internals/testing.md has them all."""
    first = {"welcomes-at-once": 1, "drops-the-suffix": 2}.get(rule, 0)  # the first seed that catches it
    assert is_noticed(rule, faults, range(first, first + 20))


def test_an_entry_made_of_two_leaders_parts_is_noticed() -> None:
    """Some four seeds of ten have another large entry in the very place of the first."""
    assert is_noticed("mixes-parts", ["patchwork"], range(900000, 900012))


def test_a_verdict_on_a_message_that_was_edited_since_is_noticed() -> None:
    """Few seeds edit a message just while it is indexed."""
    assert is_noticed("believes-old-verdicts", ["slow_disk"], (900015, 900029))


def test_a_plan_repeats_exactly_in_every_process(tmp_path: Path) -> None:
    plan = short(7)
    here, again = lived(plan, transcript=True), lived(plan, transcript=True)
    assert here.transcript == again.transcript
    assert len(here.transcript) > 100
    (tmp_path / "plan.json").write_bytes(msgspec.json.encode(plan))
    command = [sys.executable, "-m", "tests.simulation", "--plan", str(tmp_path / "plan.json")]
    environment = {**os.environ, "PYTHONHASHSEED": "12345"}  # sets have another order
    there = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert digest(here) in there.stdout


def test_a_failing_plan_is_cut_down_to_what_it_takes() -> None:
    plan = make(3)
    wanted = plan.episodes[0].events[3]

    def fails(plan: Plan) -> str | None:
        has_event = any(wanted == event for episode in plan.episodes for event in episode.events)
        return "it breaks" if has_event and any(client.number == 2 for client in plan.clients) else None

    smaller = Minimiser(fails, lambda text: None).minimise(plan)
    assert [episode.events for episode in smaller.episodes] == [[wanted]]
    assert [client.number for client in smaller.clients] == [2]
    assert smaller.minutes < 1.5


def quiet(*events: Event, clients: int = 4, heartbeat_ms: int = 100) -> Plan:
    """Three machines of which nothing is wrong but these events."""
    plan = make(0)
    plan.level_max, plan.auto_finish = LEVEL_MAX, False
    plan.machines, plan.tuning, plan.delay_s, plan.commit_s = 3, "plain", (0.0002, 0.001), (0.0002, 0.002)
    plan.boots_s, plan.skews_s, plan.paces = [0.0] * 3, [0.1, 0.0, -0.1], [1.0001, 1.0, 0.9999]
    plan.copy_s, plan.scrub_ms, plan.ease, plan.grain_s, plan.beat_s = 0.0, 0, 1.0, 0.0, 0.0
    plan.heartbeat_ms, plan.election_min_ms, plan.election_max_ms = heartbeat_ms, 600, 1200
    kinds = ("keyed_producer", "consumer", "producer", "reader", "consumer")
    plan.clients = [Clients(kind, number, 0.3) for number, kind in enumerate(kinds[:clients])]
    plan.episodes = [Episode(10.0, list(events))]
    return plan


def first_failure_s(outcome: Told) -> float:
    """Return when the first request failed, counted from the moment at which a node is cut off at the end of a run."""
    cut_s, failed_s = (
        float(next(line for line in outcome.transcript if re.search(words, line)).split()[0])
        for words in ("is alone, and comes back", " is (not_done|unknown): ")
    )
    return failed_s - cut_s


def test_nothing_happens_when_nothing_is_wrong() -> None:
    outcome = lived(quiet(), transcript=True)
    assert outcome.check is None
    assert outcome.totals["elections"] == 1
    assert 0 < first_failure_s(outcome) < 1.0, "only the node without a majority fails requests, and says so soon"
    assert "BrokenError" not in outcome.totals


def test_machines_join_and_the_leader_leaves() -> None:
    outcome = lived(quiet(Event(2.0, "join", ["n1"]), Event(5.0, "leave", ["leader"]), Event(7.0, "join", ["n1"])))
    assert outcome.check is None, told(outcome)
    assert (outcome.totals["done add"], outcome.totals["done remove"]) == (2, 1)


def test_a_leader_whose_disk_is_full_hands_over_and_no_send_is_refused() -> None:
    outcome = lived(quiet(Event(2.0, "full_disk", ["leader"], 6.0)), transcript=True)
    assert outcome.check is None, told(outcome)
    assert outcome.totals["elections"] == 2
    assert outcome.totals["sends acknowledged"] > 20
    assert "refused store_full" not in outcome.totals
    (line,) = (line for line in outcome.transcript if "handing over" in line)
    assert "low on disk space" in line


def test_with_two_disks_full_what_adds_is_refused_and_nobody_hands_over() -> None:
    outcome = lived(quiet(Event(2.125, "full_disk", ["leader", "follower"], 6.0)))
    assert outcome.check is None, told(outcome)
    assert outcome.totals["elections"] == 1
    assert outcome.totals["refused store_full"] > 5


def test_a_large_request_on_narrow_links_silences_nobody() -> None:
    outcome = lived(quiet(Event(2.0, "bulk", ["leader", "follower"], value=6e6)), transcript=True)
    assert outcome.check is None, told(outcome)
    assert outcome.totals["elections"] == 1
    assert outcome.totals["bulk Sent"] == 1
    assert first_failure_s(outcome) > 0


@pytest.mark.parametrize(("story", "damaged"), [("moths", 3), ("muddle", 2)])
def test_replicas_that_are_damaged_at_once_all_come_back(story: str, damaged: int) -> None:
    outcome = lived(quiet(Event(2.0, story, ["leader", "follower"])), transcript=True)
    assert outcome.check is None, told(outcome)
    assert sum("the replica is repaired" in line for line in outcome.transcript) == damaged
    assert not any("moving the store aside" in line for line in outcome.transcript)


def test_planned_stops_are_no_failures() -> None:
    outcome = lived(quiet(*(Event(2.0 * n, "stop", [who]) for n, who in enumerate(("leader", "n1", "n2", "n3"), 1))))
    assert outcome.check is None, told(outcome)
    assert outcome.totals["fault stop"] == 4
