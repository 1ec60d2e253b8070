"""A short selection of seeded fault histories. Run more with `make simulate SEEDS=0..999`.

`make check` includes `many_faults`, a run of about 45 simulated seconds with each ordinary kind of fault once.
"""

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
from tests.simulation.plan import KINDS, Clients, Episode, Event, Plan, make
from tests.simulation.run import RunResult, run_plan
from trimaran.storage.levels import LEVEL_MAX, LEVEL_SERVED


def short(seed: int) -> Plan:
    """Return a seed's plan with only its first episode."""
    plan = make(seed)
    plan.episodes = plan.episodes[:1]
    return plan


def is_detected(rule: str, faults: list[str], seeds: Iterable[int]) -> bool:
    """Whether one of the seeds catches a broken variant. They run at the released level, which is frozen, so that a
    change of the rules does not shift their timelines."""
    plans = (msgspec.structs.replace(make(seed, faults), level_max=LEVEL_SERVED) for seed in seeds)
    caught = next((outcome for plan in plans if (outcome := run_plan(plan, BROKEN[rule])).check is not None), None)
    assert caught is None or not re.search("TypeError|AttributeError", describe(caught)), (
        "the variant no longer fits the code"
    )
    return caught is not None


def describe(result: RunResult) -> str:
    return "\n".join([*result.transcript[-40:], result.check or "", result.detail])


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(5))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    outcome = run_plan(short(seed))
    assert outcome.check is None, describe(run_plan(short(seed), transcript=True))
    assert outcome.totals["operations"] > 10


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rule", "faults"),
    [
        ("never-syncs", ["power_cut"]),
        ("acks-before-sync", ["crash_before_sync"]),
        ("admits-immediately", ["wipe_sole_follower"]),
        ("accepts-stale-receipts", ["kill"]),
        ("counts-stale-acks", ["reelected_leader"]),
        ("snapshot-drops-log-suffix", ["snapshot_behind_log"]),
        ("resets-without-approval", ["damaged_quorum_member"]),
        ("sends-no-patches", ["all_logs_damaged"]),
        ("releases-keyed-lease", ["keyed_receive_retry"]),
        ("no-receive-wakeup", ["kill"]),
    ],
)
def test_broken_variant_is_detected(rule: str, faults: list[str]) -> None:
    """Only the variants that are detected quickly are tested here."""
    first = {"admits-immediately": 5, "snapshot-drops-log-suffix": 17}.get(rule, 0)  # the first seed that catches it
    assert is_detected(rule, faults, range(first, first + 20))


@pytest.mark.extended
def test_entry_mixed_from_two_leaders_parts_is_detected() -> None:
    """About four seeds in ten put another large entry at exactly the index of the first."""
    assert is_detected("mixes-parts", ["interrupted_large_entry"], range(900000, 900012))


@pytest.mark.slow
def test_stale_filter_result_for_edited_message_is_detected() -> None:
    """Few seeds edit a message while it is being indexed."""
    assert is_detected("keeps-stale-filter-results", ["slow_disk"], (900015, 900029))


@pytest.mark.extended
def test_plan_is_deterministic_across_processes(tmp_path: Path) -> None:
    plan = short(7)
    here, again = run_plan(plan, transcript=True), run_plan(plan, transcript=True)
    assert here.transcript == again.transcript
    assert len(here.transcript) > 100
    (tmp_path / "plan.json").write_bytes(msgspec.json.encode(plan))
    command = [sys.executable, "-m", "tests.simulation", "--plan", str(tmp_path / "plan.json")]
    environment = {**os.environ, "PYTHONHASHSEED": "12345"}  # changes the iteration order of sets
    there = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert digest(here) in there.stdout


@pytest.mark.extended
def test_seed_is_deterministic_whatever_the_addresses_of_its_tasks_and_connections() -> None:
    results = [run_plan(make(250), transcript=True) for _ in range(4)]
    assert len({digest(result) for result in results}) == 1
    assert results[0].check is None


def test_failing_plan_is_minimised() -> None:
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
    """Return a plan for three machines with no faults other than `events`."""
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


def many_faults() -> Plan:
    """Return a plan with each ordinary kind of fault once, aimed at the leader and at a follower in turn."""
    values = {"kill_at_step": 3, "storage_error": 3, "slow_disk": 20, "slow_link": 0.3, "clock_jump": 60}
    roles = (["leader", "follower", "other"], ["follower", "leader", "other"])
    events = [
        Event(2.0 + 1.2 * number, kind, roles[number % 2], 0.7, values.get(kind, 1.0))
        for number, kind in enumerate(KINDS)
    ]
    plan = quiet(*events)
    plan.tuning, plan.scrub_ms = "tight", 5000
    plan.episodes[0].faults_s = events[-1].at_s + 3.0
    return plan


def test_invariants_hold_in_one_short_run_with_many_kinds_of_fault() -> None:
    outcome = run_plan(many_faults())
    assert outcome.check is None, describe(run_plan(many_faults(), transcript=True))
    assert [kind for kind in KINDS if f"fault {kind}" not in outcome.totals] == []
    assert outcome.totals["elections"] > 3
    assert outcome.totals["sends acknowledged"] > 20


def first_failure_s(outcome: RunResult) -> float:
    """Return when the first request failed, counted from the moment at which a node is cut off at the end of a run."""
    cut_s, failed_s = (
        float(next(line for line in outcome.transcript if re.search(words, line)).split()[0])
        for words in ("is alone, and comes back", " is (not_done|unknown): ")
    )
    return failed_s - cut_s


@pytest.mark.slow
def test_healthy_cluster_has_one_election() -> None:
    outcome = run_plan(quiet(), transcript=True)
    assert outcome.check is None
    assert outcome.totals["elections"] == 1
    assert 0 < first_failure_s(outcome) < 1.0, "only the node without a majority fails requests, and says so soon"
    assert "BrokenError" not in outcome.totals
    assert outcome.totals["ms that cluster time lost max"] < 50


CLOCK_HISTORIES = {
    "takes-steps-for-downtime": [Event(3.0, "clock_step", ["n1"], 0.0, 3000.0), Event(6.001, "restart_all", ["n1"])],
    "uses-fastest-clock": [Event(3.0, "wrong_clock_at_start", ["n1", "n3"], 0.0, 3000.0)],
    "keeps-own-time": [
        Event(3.001, "vm_pause", ["follower"], 0.0, 3000.0),
        *(Event(5.0, "transfer", ["follower"]), Event(7.0, "transfer", ["n1"]), Event(9.0, "transfer", ["n2"])),
    ],
    "never-steps-calendar": [Event(3.0, "clock_step", ["n1"], 0.0, -730 * 86_400.0)],
}


@pytest.mark.extended
@pytest.mark.parametrize("variant", CLOCK_HISTORIES)
def test_clock_faults_end_nothing_early_and_dates_follow(variant: str) -> None:
    plan = quiet(*CLOCK_HISTORIES[variant])
    plan.clients.append(Clients("dated_producer", len(plan.clients), 1.0))
    outcome = run_plan(plan)
    assert outcome.check is None, describe(outcome)
    assert outcome.totals.get("gains of time excused", 0) == 1, "only the founding"
    expected = "dates follow the wall clocks" if variant == "never-steps-calendar" else "nothing ends early"
    assert run_plan(plan, BROKEN[variant]).check == expected


@pytest.mark.parametrize(("down", "excuses"), [(["n1"], 0), (["n1", "n2"], 1)])
def test_missed_pause_excuses_a_gain_of_time_only_on_a_majority(down: list[str], excuses: int) -> None:
    """This is a limit in `docs/internals/time.md`. The leader's entries from after the pause commit after a restart."""
    pause = Event(4.0015, "vm_pause", ["n1"], 0.0, 3000.0)
    outcome = run_plan(quiet(Event(4.0, "power_cut", down, 1.0), pause, Event(4.5, "restart_all", ["n1"])))
    assert outcome.check is None, describe(outcome)
    assert outcome.totals["gains of time excused"] == 1 + excuses, "the founding is one"


CHECKED_BY_S = {"slow_syncs": 34.0, "slow_leader": 24.0, "truncated_log": 17.0, "returning_consumer": 8.0}
"""When each scenario's own checks have ended in an otherwise healthy cluster."""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scenario", "value", "safeguard", "variant", "check"),
    [
        ("slow_syncs", 0.5, "elections with slow syncs", "repeats-no-vote", "slow disks elect a leader"),
        ("slow_leader", 0.15, "handovers for a slow disk", "leads-with-slow-disk", "a slow leader hands over"),
        ("truncated_log", 0, "lost log ends found", "trusts-truncated-log", "leaders hold all committed entries"),
        ("returning_consumer", 0, "extended leases kept", "ends-changed-leases", "a lease is exclusive"),
    ],
)
def test_scenario_triggers_its_safeguard_and_fails_without_it(scenario, value, safeguard, variant, check) -> None:
    plan = quiet(Event(2.0, scenario, ["leader", "follower"], 2.0, value))
    plan.episodes[0].faults_s = CHECKED_BY_S[scenario]
    outcome = run_plan(plan)
    assert outcome.check is None, describe(outcome)
    assert outcome.totals[safeguard] > 0
    assert run_plan(plan, BROKEN[variant]).check == check


@pytest.mark.slow
def test_membership_changes_include_removal_of_leader() -> None:
    outcome = run_plan(quiet(Event(2.0, "join", ["n1"]), Event(5.0, "leave", ["leader"]), Event(7.0, "join", ["n1"])))
    assert outcome.check is None, describe(outcome)
    assert (outcome.totals["done add"], outcome.totals["done remove"]) == (2, 1)


@pytest.mark.slow
def test_leader_with_full_disk_hands_over_and_refuses_no_send() -> None:
    outcome = run_plan(quiet(Event(2.0, "full_disk", ["leader"], 6.0)), transcript=True)
    assert outcome.check is None, describe(outcome)
    assert outcome.totals["elections"] == 2
    assert outcome.totals["sends acknowledged"] > 20
    assert "refused store_full" not in outcome.totals
    (line,) = (line for line in outcome.transcript if "handing over" in line)
    assert "low on disk space" in line


@pytest.mark.slow
def test_two_full_disks_refuse_sends_without_handover() -> None:
    outcome = run_plan(quiet(Event(2.125, "full_disk", ["leader", "follower"], 6.0)))
    assert outcome.check is None, describe(outcome)
    assert outcome.totals["elections"] == 1
    assert outcome.totals["refused store_full"] > 5


@pytest.mark.slow
def test_large_request_on_slow_links_causes_no_election() -> None:
    outcome = run_plan(quiet(Event(2.0, "large_send", ["leader", "follower"], value=6e6)), transcript=True)
    assert outcome.check is None, describe(outcome)
    assert outcome.totals["elections"] == 1
    assert outcome.totals["bulk Sent"] == 1
    assert first_failure_s(outcome) > 0


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "damaged"), [("all_logs_damaged", 3), ("two_states_damaged", 2)])
def test_simultaneously_damaged_replicas_all_recover(scenario: str, damaged: int) -> None:
    outcome = run_plan(quiet(Event(2.0, scenario, ["leader", "follower"])), transcript=True)
    assert outcome.check is None, describe(outcome)
    assert sum("the replica is repaired" in line for line in outcome.transcript) == damaged
    assert not any("moving the store aside" in line for line in outcome.transcript)


@pytest.mark.slow
def test_planned_stops_break_no_invariant() -> None:
    outcome = run_plan(quiet(*(Event(2.0 * n, "stop", [who]) for n, who in enumerate(("leader", "n1", "n2", "n3"), 1))))
    assert outcome.check is None, describe(outcome)
    assert outcome.totals["fault stop"] == 4
