"""Chooses the part that CI runs. CI also runs today's tests, so an old test adds little unless it has been edited."""

import ast
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from tests.tiers.markers import tier_of, tier_of_module

CASES_MAX = 3
"""CI runs only the first cases of a parametrized function."""
SAMPLES = re.compile(r"""\.md["']|^tests/(examples|manual)/""")
"""Matches the source or the id of a test that runs samples, which can change without the test."""


def is_distinct(test: str, tree: Path, later_trees: list[Path]) -> bool:
    """Whether a test function runs the release's samples, or no later tree has it unchanged."""
    file, _, name = test.partition("::")
    source = _source(tree / file, name)
    return bool(SAMPLES.search(test + source)) or all(_source(each / file, name) != source for each in later_trees)


def affordable(items: list[pytest.Item], today: Path) -> list[pytest.Item]:
    """Return the first cases of each function that is below the extended tier, in its release and in `today`.

    Today's markers count too, because releases up to 0.5.0 left most of their costly tests unmarked.
    """
    chosen = []
    case_counts = Counter[str]()
    for item in items:
        function = item.nodeid.partition("[")[0]
        if tier_of(item) == "extended" or _is_marked_extended(function, today):
            continue
        case_counts[function] += 1
        if case_counts[function] <= CASES_MAX:
            chosen.append(item)
    return chosen


def _is_marked_extended(function: str, tree: Path) -> bool:
    file, _, name = function.partition("::")
    if not (tree / file).exists():
        return False
    source = (tree / file).read_text()
    # Further decorators may stand between the marker and the function, but no empty line.
    marked = re.findall(r"^@pytest\.mark\.extended\n(?:.+\n)*?(?:async )?def (\w+)", source, re.MULTILINE)
    return name in marked or tier_of_module(source) == "extended"


def _source(path: Path, name: str) -> str:
    """Return a function's source with that of the constants, helpers and fixtures that it uses from its file."""
    definitions, used = _definitions(path), [name]
    for each in used:
        used += sorted(definitions.keys() & set(re.findall(r"\w+", definitions.get(each, ""))) - set(used))
    return "\n".join(definitions.get(each, "") for each in used)


@cache
def _definitions(path: Path) -> dict[str, str]:
    return _parse(path.read_text()) if path.exists() else {}


@cache
def _parse(text: str) -> dict[str, str]:
    text = re.sub(r"^@pytest\.mark\.(slow|extended|no_fork|needs\(.*\))\n", "", text, flags=re.MULTILINE)
    lines, found = text.split("\n"), {}
    for node in ast.parse(text).body:
        first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
        if isinstance(node, ast.Assign | ast.AnnAssign):
            names = re.findall(r"\w+", re.split("[:=]", lines[first - 1])[0])
        else:
            names = [node.name] if hasattr(node, "name") else []
        found |= dict.fromkeys(names, "\n".join(lines[first - 1 : node.end_lineno]))
    return found
