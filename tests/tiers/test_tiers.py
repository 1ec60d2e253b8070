"""The choice of tiers, the record of costs, and the plugins' options."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.tiers import costs
from tests.tiers.cpu import CpuClock
from tests.tiers.selection import BUDGETS, assign, has_budget

SMALL_BUDGETS = {"check": {"a/": 1, "a/slow/": 0, "a/slow/x.py::best": 100}, "test": {"a/": 3}}


def test_tiers_run_as_many_cases_as_their_budgets_pay_for_in_any_order():
    tests = [f"a/x.py::table[{number}]" for number in range(20)]
    tiers = assign(dict.fromkeys(tests, ()), {"a/x.py::table": 0.4}, SMALL_BUDGETS)
    assert Counter(tiers.values()) == {"check": 2, "test": 5, "extended": 13}
    assert assign(dict.fromkeys(reversed(tests), ()), {"a/x.py::table": 0.4}, SMALL_BUDGETS) == tiers


@pytest.mark.parametrize(
    ("test", "markers", "tier"),
    [
        ("a/x.py::new", [], "check"),
        ("a/x.py::new", ["processes"], "test"),
        ("a/x.py::new", ["needs"], "extended"),
        ("a/x.py::new", ["alone"], "extended"),
        ("a/x.py::new", ["extended"], "extended"),
        ("a/slow/x.py::new", [], "test"),
        ("a/slow/x.py::best", [], "check"),
        ("a/x.py::costly[other]", [], "extended"),
        ("a/x.py::costly[pinned]", [], "check"),
        ("a/x.py::costly[pinned]", ["needs"], "extended"),
    ],
)
def test_tier_follows_the_markers_and_the_most_specific_budget(test, markers, tier):
    recorded = {"a/slow/x.py::best": 50, "a/x.py::costly": 50}
    assert assign({test: markers}, recorded, SMALL_BUDGETS, {"a/x.py::costly[pinned]"}) == {test: tier}


def test_tier_imports_only_files_with_a_budget():
    places = ["a/x.py", "a/slow/", "a/slow/x.py", "a/slow/y.py"]
    assert [has_budget(place, SMALL_BUDGETS["check"]) for place in places] == [True, True, True, False]


def test_budgets_name_only_existing_tests():
    def exists(key):
        path, _, name = costs.function_of(key).partition("::")
        return (costs.ROOT / path).exists() and (not name or name in (costs.ROOT / path).read_text())

    assert [key for budgets in BUDGETS.values() for key in budgets if not exists(key)] == [], "update budgets.toml"


def test_costs_from_a_slower_machine_change_only_the_tests_that_changed():
    recorded = {f"f::t{number}": 1.0 for number in range(30)}
    measured = dict.fromkeys(recorded, 2.0) | {
        "f::t0": 2.5,
        "f::t1": 8,
        "f::new[a]": 1,
        "f::new[b]": 3,
        "f::tiny": 0.01,
    }
    assert costs.updated(recorded, measured.items()) == recorded | {"f::t1": 4, "f::new": 1}


def test_costs_are_written_without_deleted_tests(request, tmp_path):
    costs.write({request.node.nodeid: 0.25, f"{request.node.nodeid}_gone": 1, "gone.py::test": 1}, tmp_path / "costs")
    assert costs.read(tmp_path / "costs") == {request.node.nodeid: 0.25}


def test_cpu_clock_counts_an_orphaned_process():
    try:
        clock = CpuClock()
    except OSError as error:
        pytest.skip(str(error))
    program = "import os, time\nif not os.fork():\n    while time.process_time() < 0.3: pass"
    subprocess.run([sys.executable, "-Sc", program], capture_output=True, check=True)
    assert clock.seconds() > 0.2
    clock.close()


SAMPLE = """
import asyncio
import pytest
from hypothesis import given, settings, stateful, strategies

@pytest.mark.parametrize("case", [1, 2])
@settings(max_examples=200)
@given(strategies.integers())
def test_property(case, number):
    assert (settings().max_examples, settings().derandomize) == (20, True)

class Machine(stateful.RuleBasedStateMachine):
    @stateful.rule()
    def step(self):
        assert settings().max_examples == 4

TestMachine = Machine.TestCase
TestMachine.settings = settings(max_examples=40, stateful_step_count=2)

async def wait_for_nothing():
    await asyncio.Event().wait()

@pytest.fixture
def loop():
    loop = asyncio.new_event_loop()
    task = loop.create_task(wait_for_nothing())
    loop.run_until_complete(asyncio.sleep(0))
    yield loop

@pytest.mark.timeout(0.2, func_only=True)
def test_hangs(loop):
    loop.run_forever()
"""


def test_plugins_generate_fewer_fixed_examples_and_show_where_a_test_hangs(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    environment = os.environ | {"PYTHONPATH": str(costs.ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    plugins = ["-ptests.tiers.examples", "-ptests.timeouts", "-ppytest_timeout"]
    command = [sys.executable, "-m", "pytest", "--examples=0.1", *plugins]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "= 1 failed, 3 passed" in done.stdout, done.stdout + done.stderr
    assert "in wait_for_nothing" in done.stdout.partition("Stacks of asyncio's tasks")[2]
