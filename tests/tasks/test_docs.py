"""The programs of docs/tasks.md work as they stand: its tasks in one module, and what uses them."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import ModuleType

import pytest

from trimaran.testing import InMemoryCluster

PAGE = Path(__file__).parents[2] / "docs/tasks.md"


def test_the_tutorial_can_be_typed_from_top_to_bottom(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    module = [program for program in programs if "@app.task" in program or "app.middleware" in program]
    *others, tests = [program for program in programs if program not in module]
    shop = ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    exec("\n".join(module), vars(shop))
    with InMemoryCluster(shop.app) as client:
        exec("\n".join(others), vars(shop))
        with pytest.raises(shop.TaskFailed, match="no such customer"):
            shop.charge.enqueue(0).result(timeout=10)
        assert client.queue("videos").info()["delayed"] == 1, "the other was cancelled"
    said = capsys.readouterr().out.splitlines()
    assert said[:2] == ["Ahoy, Ann!", "Ahoy, Bob!"]
    assert "'code': 'delayed'" in said[2]
    exec(tests, vars(shop))
