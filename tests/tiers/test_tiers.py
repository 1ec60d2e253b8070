"""The markers choose each test's tier, and the plugins' options take effect."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def run_pytest(folder, *options):
    """Run pytest with only the plugins that `options` name, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment.pop("PYTEST_ADDOPTS", None)
    command = [sys.executable, "-m", "pytest", *options]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    return done.stdout + done.stderr


MARKED_CASES = """
import pytest

pytestmark = pytest.mark.parametrize("case", ["plain", pytest.param("marked", marks=pytest.mark.extended)])

def test_unmarked(case): ...

@pytest.mark.processes
def test_nodes(case): ...
"""
SLOW_MODULE = """
import pytest

open("imported", "w").close()
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error")]

def test_slow(): ...

@pytest.mark.needs("nginx")
def test_program(): ...

def test_browser(chromium): ...

@pytest.mark.alone
def test_chaos(): ...
"""


@pytest.mark.parametrize(
    ("tier", "expected"),
    [
        ("check", ["unmarked[plain]"]),
        ("test", ["unmarked[plain]", "nodes[plain]", "slow"]),
        ("extended", ["unmarked[marked]", "nodes[marked]", "program", "browser", "chaos"]),
    ],
)
def test_tier_follows_the_highest_marker_and_imports_no_module_above_it(tmp_path, tier, expected):
    (tmp_path / "test_cases.py").write_text(MARKED_CASES)
    (tmp_path / "test_module.py").write_text(SLOW_MODULE)
    output = run_pytest(tmp_path, "-ptests.tiers.plugin", f"--tier={tier}", "--collect-only", "--quiet")
    assert re.findall(r"::test_(\S+)", output) == expected, output
    assert (tmp_path / "imported").exists() == (tier != "check")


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


@pytest.mark.extended
def test_plugins_generate_fewer_fixed_examples_and_show_where_a_test_hangs(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    output = run_pytest(tmp_path, "--examples=0.1", "-ptests.tiers.examples", "-ptests.timeouts", "-ppytest_timeout")
    assert "= 1 failed, 3 passed" in output, output
    assert "in wait_for_nothing" in output.partition("Stacks of asyncio's tasks")[2]
