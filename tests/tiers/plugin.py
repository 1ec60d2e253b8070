"""The pytest plugin that selects a tier, and records the tests' costs."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import programs
from tests.tiers import costs
from tests.tiers.cpu import CpuClock
from tests.tiers.selection import BUDGETS, PINNED, TIER, TIERS, assign, has_budget, markers_of

SELECTED = {"check": {"check"}, "test": {"check", "test"}, "extended": {"extended"}, None: set(TIERS)}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="the tests of `make check`, of `make test`, or all the others")
    parser.addoption("--record-costs", action="store_true", help=f"update {costs.RECORD.name} for the tests that pass")


def pytest_configure(config: pytest.Config) -> None:
    programs.allowed = "extended" in SELECTED[config.getoption("tier")]
    if config.getoption("record_costs"):
        try:
            config.pluginmanager.register(Recorder())
        except OSError as error:
            raise pytest.UsageError(str(error)) from error


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    tiers = SELECTED[config.getoption("tier")]
    if "extended" in tiers or not collection_path.is_relative_to(config.rootpath):
        return None
    name = str(collection_path.relative_to(config.rootpath)) + "/" * collection_path.is_dir()
    return None if any(has_budget(name, BUDGETS[tier]) for tier in tiers) else True


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Assign the tiers before -k and -m remove any case, so that every run agrees on them."""
    recorded, selected = costs.read(), SELECTED[config.getoption("tier")]
    tiers = assign(markers_of(items), recorded, pinned=set(PINNED.read_text().splitlines()))
    for item in items:
        item.stash[TIER] = tiers[item.nodeid]
    config.hook.pytest_deselected(items=[item for item in items if item.stash[TIER] not in selected])
    items[:] = [item for item in items if item.stash[TIER] in selected]
    yield
    if config.getoption("tier"):
        # The cheapest files run last, so that all workers finish together.
        totals = Counter[Path]()
        for item in items:
            totals[item.path] += recorded.get(costs.function_of(item.nodeid), 0)
        last = {path for path, _ in totals.most_common()[len(totals) // 2 :]}
        items.sort(key=lambda item: item.path in last)


class Recorder:
    """Measures each test where it runs. The reports carry the costs to the main process."""

    def __init__(self) -> None:
        self._clock = CpuClock()
        self._started = 0.0, 0.0
        self._measured: dict[str, float] = {}
        self._passed: set[str] = set()

    def pytest_runtest_logstart(self) -> None:
        self._started = self._clock.seconds(), time.monotonic()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Iterator[None]:
        report = yield
        report.cpu_s = self._clock.seconds() - self._started[0]
        report.elapsed_s = time.monotonic() - self._started[1]
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self._passed.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._passed:
            self._measured[report.nodeid] = costs.cost_s(report.cpu_s, report.elapsed_s)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._clock.close()
        if not hasattr(session.config, "workerinput"):
            costs.write(costs.updated(costs.read(), self._measured.items()))
