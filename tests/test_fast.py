"""The selection of tests for `make check`."""

import os
import subprocess
import sys

from tests import fast

SAMPLE = """
import pytest
from hypothesis import given, settings, stateful, strategies

@pytest.mark.parametrize("case", [1, 2])
@settings(max_examples=200)
@given(strategies.integers())
def test_property(case, number):
    assert settings().max_examples == 20

class Machine(stateful.RuleBasedStateMachine):
    @stateful.rule()
    def step(self):
        assert settings().max_examples == 3

TestMachine = Machine.TestCase
TestMachine.settings = settings(max_examples=30, stateful_step_count=2)

@pytest.mark.processes
def test_with_nodes():
    assert False
"""


def test_fast_run_leaves_out_marked_tests_and_generates_fewer_examples(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    environment = os.environ | {"PYTHONPATH": str(fast.ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.fast", "--fast"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "= 3 passed, 1 deselected" in done.stdout, done.stdout + done.stderr


def test_slow_list_names_only_existing_tests():
    def exists(entry):
        path, _, name = entry.partition("::")
        return (fast.ROOT / path).exists() and (not name or f"def {name}(" in (fast.ROOT / path).read_text())

    assert sorted(entry for entry in fast.SLOW if not exists(entry)) == [], "update tests/slow.txt"
