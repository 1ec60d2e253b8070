"""The samples of the tasks page run: the task definitions as one module, then the code that uses them."""

from __future__ import annotations

import re
import sys
from types import ModuleType
from typing import Any

import pytest

from tests.client.pages import read_page
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_tasks_docs_samples_run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    programs = re.findall(r"```python\n(.*?)```", read_page("tasks.md"), re.DOTALL)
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
    output = capsys.readouterr().out.splitlines()
    assert output[:2] == ["Ahoy, Ann!", "Ahoy, Bob!"]
    assert "'code': 'delayed'" in output[2]
    exec(tests, vars(shop))


def test_workflows_docs_samples_print_what_their_comments_say(capsys: pytest.CaptureFixture[str]) -> None:
    module, *others = re.findall(r"```python\n(.*?)```", read_page("workflows.md"), re.DOTALL)
    names: dict[str, Any] = {}
    exec(module, names)
    with InMemoryCluster(names["app"]):
        exec("\n".join(others), names)
    assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*  # (.*)", "\n".join(others))
