"""The tests of a release that are left out (`left_out.toml`), or that must fail (`intended.toml`)."""

import re
import tomllib
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from tests.releases.checkout import RELEASES
from tests.releases.intended import TESTS, entries, intended
from tests.releases.suites.tree import ADAPTED

TESTED = list(RELEASES)[-2:]
"""The releases whose tests are run."""
LEFT_OUT = tomllib.loads(Path(__file__).with_name("left_out.toml").read_text())
EVERY_RELEASE = "all"
KINDS = ("heavy", "private", "wording", "addition")


@cache
def names_of(test: str) -> set[str]:
    """Return the names below tests/ that contain a pytest id: its folders, its file, its function and itself."""
    name = test.removeprefix("tests/")
    return {name, *(name[: end.start()] for end in re.finditer(r"/|::|\[", name))}


def covers(names: Iterable[str], test: str) -> bool:
    return not names_of(test).isdisjoint(names)


class Exceptions:
    def __init__(self, release: str) -> None:
        self._left_out = LEFT_OUT.get(EVERY_RELEASE, []) + LEFT_OUT.get(release, [])
        self._intended = entries(release, TESTS)

    def left_out_as(self, test: str) -> str | None:
        """Return the kind of entry that leaves out a test."""
        for entry in self._left_out:
            if covers(entry["tests"], test) and not covers(entry.get("except", ()), test):
                return entry["kind"]
        return None

    def correction(self, test: str) -> str | None:
        """Return the reason why a test must fail."""
        return next((entry["reason"] for entry in self._intended if covers(entry["differences"], test)), None)


def functions_in(tree: Path) -> list[str]:
    """Return the pytest ids of the test functions, without importing them."""
    return [
        f"{path.relative_to(tree)}::{name}"
        for path in sorted(tree.glob("tests/**/test_*.py"))
        for name in re.findall(r"^(?:async )?def (test_\w+)", path.read_text(), re.MULTILINE) or [""]
    ]


def mistakes(functions: dict[str, list[str]]) -> list[str]:
    """Describe the incomplete and the stale entries, given the test functions of each tested release."""

    def stale(file: str, table: str, names: list[str], tests: list[str]) -> list[str]:
        known = set().union(*map(names_of, tests))
        unused = [name for name in names if name.partition("[")[0] not in known]
        return [f"{file}: [[{table}]] lists {name}, which matches no test: remove it" for name in unused]

    found = [f"fixtures.toml: {table} is no longer tested: remove it" for table in ADAPTED if table not in TESTED]
    for table, listed in LEFT_OUT.items():
        tests = [test for release in functions if table in (release, EVERY_RELEASE) for test in functions[release]]
        for entry in listed:
            if entry.get("kind") not in KINDS or not entry.get("reason"):
                found.append(f"left_out.toml: the entry with {entry['tests'][0]} needs a reason, and a kind of {KINDS}")
            found += stale("left_out.toml", table, entry["tests"] + entry.get("except", []), tests)
    for release in RELEASES:
        exceptions = Exceptions(release)
        tests = [test for test in functions.get(release, ()) if not exceptions.left_out_as(test)]
        found += stale("intended.toml", release, intended(release, TESTS), tests)
    return found
