"""The pytest option `--fast`, which selects the tests of `make check`.

A test is fast unless it has one of `SLOW_MARKERS` or is listed in `slow.txt`. Listed files are not even imported.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import settings

ROOT = Path(__file__).parents[1]
SLOW_MARKERS = {"alone", "extended", "needs", "processes"}
SLOW = {line for line in (ROOT / "tests/slow.txt").read_text().splitlines() if line and not line.startswith("#")}
SLOW_PATHS = {ROOT / entry for entry in SLOW}
EXAMPLES_DIVISOR = 10
"""With `--fast`, Hypothesis generates this many times fewer examples."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fast", action="store_true", help="run only the tests of `make check`")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if config.getoption("fast", False) and collection_path in SLOW_PATHS else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    if not config.getoption("fast", False):
        return
    config.hook.pytest_deselected(items=[item for item in items if is_slow(item)])
    items[:] = [item for item in items if not is_slow(item)]
    # The cases of a parametrized test share one function, whose examples must be reduced only once.
    for machine in {item.cls for item in items if isinstance(getattr(item.cls, "settings", None), settings)}:
        machine.settings = with_fewer_examples(machine.settings)
    for test in {item.function for item in items if hasattr(item.function, "_hypothesis_internal_use_settings")}:
        test._hypothesis_internal_use_settings = with_fewer_examples(test._hypothesis_internal_use_settings)


def is_slow(item: pytest.Item) -> bool:
    return item.nodeid.partition("[")[0] in SLOW or any(marker.name in SLOW_MARKERS for marker in item.iter_markers())


def with_fewer_examples(usual: settings) -> settings:
    return settings(usual, max_examples=max(1, usual.max_examples // EXAMPLES_DIVISOR))
