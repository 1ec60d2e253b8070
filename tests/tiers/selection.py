"""Assigns each test to the lowest tier that runs it, by its markers and the three data files in this folder."""

from __future__ import annotations

import tomllib
import zlib
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

from tests.tiers.costs import function_of

TIERS = ("check", "test", "extended")
TIER = pytest.StashKey[str]()
EXCLUDING_MARKERS = {"check": {"alone", "extended", "needs", "processes"}, "test": {"alone", "extended", "needs"}}
BUDGETS = tomllib.loads(Path(__file__).with_name("budgets.toml").read_text())
PINNED = Path(__file__).with_name("pinned.txt")
PROGRAM_FIXTURES = {"chromium", "postgres"}
"""These fixtures imply the marker `needs`."""


def markers_of(items: list[pytest.Item]) -> dict[str, set[str]]:
    return {
        item.nodeid: {each.name for each in item.iter_markers()}
        | {"needs" for name in item.fixturenames if name in PROGRAM_FIXTURES}
        for item in items
    }


def budget_of(test: str, budgets: Mapping[str, float]) -> float:
    """Return the budget with the longest key that the test's id starts with."""
    return budgets.get(max(filter(test.startswith, budgets), key=len, default=""), 0)


def has_budget(file: str, budgets: Mapping[str, float]) -> bool:
    """Whether any test of a file can be in the tier. Other files need not be imported."""
    return bool(budget_of(file, budgets) or any(seconds for key, seconds in budgets.items() if key.startswith(file)))


def assign(
    markers: Mapping[str, Collection[str]],
    costs: Mapping[str, float],
    budgets: Mapping[str, Mapping[str, float]] = BUDGETS,
    pinned: Collection[str] = (),
) -> dict[str, str]:
    """Return the tier of each test in `markers`. A tier runs as many cases of a function as its budget pays for.

    The cases are taken in the order of their checksums, which spreads them over the parameters.
    """
    tiers, spent = {}, Counter[str]()
    for test in sorted(markers, key=lambda test: (zlib.crc32(test.encode()), test)):
        function = function_of(test)
        total_s = spent[function] + costs.get(function, 0)
        tiers[test] = TIERS[-1]
        for tier, excluding in EXCLUDING_MARKERS.items():
            if excluding.isdisjoint(markers[test]) and total_s < budget_of(test, budgets[tier]):
                tiers[test], spent[function] = tier, total_s
                break
        if test in pinned and EXCLUDING_MARKERS["check"].isdisjoint(markers[test]):
            tiers[test] = "check"
    return tiers
