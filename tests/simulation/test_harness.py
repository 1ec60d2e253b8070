"""The simulation's own checks and its campaign runner."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.simulation import __main__ as campaign
from tests.simulation.cluster_time import EPOCH_MS, SLACK_MS, ClusterTime
from tests.simulation.event_loop import Killed, Process, Scheduler
from tests.simulation.plan import make
from tests.simulation.run import Run, run_plan
from tests.simulation.safeguards import SEEDS_MIN, never_triggered
from trimaran.storage.operations.entry import encode_entry


@pytest.mark.parametrize(
    ("gain_ms", "is_excused", "expected"),
    [(-5000, False, []), (SLACK_MS, False, []), (SLACK_MS + 1, False, ["nothing ends early"]), (5000, True, [])],
)
def test_oracle_accepts_no_gain_of_cluster_time_without_an_excuse(gain_ms, is_excused, expected):
    violations = []
    oracle = ClusterTime(lambda check, _: violations.append(check))
    for index, stamp_ms in enumerate((EPOCH_MS, EPOCH_MS + gain_ms)):
        oracle.proposed(encode_entry(stamp_ms, []))
        oracle.committed(index, encode_entry(stamp_ms, []))
        if is_excused:
            oracle.excuse()
    assert violations == expected


@pytest.mark.parametrize(("missing", "status"), [(None, 0), ("calendar steps", 1)])
def test_campaign_fails_if_a_safeguard_was_never_triggered(monkeypatch, capsys, missing, status):
    totals = {name: int(name != missing) for name in never_triggered({})}
    results = [SimpleNamespace(seed=seed, simulated_s=1, totals=totals, check=None) for seed in range(SEEDS_MIN)]
    monkeypatch.setattr(campaign, "_run", lambda *_: results)
    monkeypatch.setattr("sys.argv", ["simulation", "--seeds", f"1..{SEEDS_MIN}"])
    assert campaign.main() == status
    assert ("safeguards: calendar steps" in capsys.readouterr().out) == bool(missing)


def test_campaign_replays_failed_seeds_after_all_have_run(monkeypatch):
    events = []

    def run(seeds, *_):
        for seed in seeds:
            events.append(f"run {seed}")
            yield SimpleNamespace(seed=seed, simulated_s=1, totals={}, check="lost" if seed == 0 else None)

    monkeypatch.setattr(campaign, "_run", run)
    monkeypatch.setattr(campaign, "_tell", lambda plan, *_: events.append(f"replay {plan.seed}"))
    monkeypatch.setattr("sys.argv", ["simulation", "--seeds", "0..1"])
    assert campaign.main() == 1
    assert events == ["run 0", "run 1", "replay 0"]


def test_killing_a_paused_process_runs_its_cleanup_code_on_its_own_loop():
    scheduler, loops = Scheduler(), []
    machine = SimpleNamespace(network=None, pace=1.0)
    victim, bystander = (Process(scheduler, name, machine, ended=None) for name in ("victim", "bystander"))

    async def wait():
        try:
            await victim.rest(1)
        finally:
            loops.append(asyncio.get_running_loop())

    async def spin():
        try:
            while True:
                victim.spend(0.1)
                await asyncio.sleep(0)  # only the event that resumes this task refers to it
        finally:
            loops.append(asyncio.get_running_loop())

    victim.spawn(wait())
    victim.spawn(spin())
    scheduler.later(0.5, victim.pause)
    scheduler.later(2, bystander.dispatch, lambda: None)
    scheduler.later(3, victim.kill)
    scheduler.run(4)
    assert loops == [victim.loop] * 2


def test_exit_of_a_process_that_escapes_the_simulation_fails_the_seed(monkeypatch):
    def execute(_run):
        raise Killed("escaped")

    monkeypatch.setattr(Run, "execute", execute)
    assert run_plan(make(0, ())).check == "no surprise (Killed)"
