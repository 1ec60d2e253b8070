"""The lifetime run fails if a node reports damage that no procedure has caused."""

import json
from types import SimpleNamespace

import pytest

from tests.lifetime.checks import DAMAGE_EVENT, LogWatcher
from tests.lifetime.violation import Violation

pytestmark = pytest.mark.slow


def test_lifetime_run_accepts_a_report_of_damage_only_from_a_node_that_it_has_damaged(tmp_path):
    machine = SimpleNamespace(name="n1", node=None, has_injected_damage=True)
    site = SimpleNamespace(machines=[machine], logs=tmp_path)
    (tmp_path / "n1.log").write_text(json.dumps({"event": DAMAGE_EVENT}) + "\n")
    LogWatcher(site).check()
    machine.has_injected_damage = False
    with pytest.raises(Violation, match="n1 reports damage"):
        LogWatcher(site).check()
