"""The modules of the client and of the task library have no import cycles, even among their type annotations."""

from graphlib import TopologicalSorter

import pytest

from tests.test_layout import ROOT, imports

pytestmark = pytest.mark.extended


def test_client_and_tasks_have_no_import_cycles():
    paths = [
        path for package in ("common", "client", "tasks") for path in (ROOT / "trimaran" / package).rglob("[!_]*.py")
    ]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in paths}
    graph = {name: imports(path) & modules.keys() for name, path in modules.items()}
    assert "trimaran.client.messages" in graph["trimaran.client.queues"]
    TopologicalSorter(graph).prepare()  # Raises `CycleError`, which lists the cycle.
