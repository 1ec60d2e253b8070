"""Chooses the part that CI runs. CI also runs today's tests, so an old test adds little unless it has been edited."""

import ast
import re
from collections import Counter
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from tests.tiers.costs import function_of

BUDGET_S = 22
"""The recorded cost that each release may use."""
UNRECORDED_S, UNRECORDED_WITH_NODES_S = 0.03, 5
"""The assumed cost of a case that is not in costs.txt."""
SAMPLES = re.compile(r"""\.md["']|^tests/(examples|manual)/""")
"""Matches the source or the id of a test that runs samples, which can change without the test."""


def is_distinct(test: str, tree: Path, later_trees: list[Path]) -> bool:
    """Whether a test function runs the release's samples, or no later tree has it unchanged."""
    file, _, name = test.partition("::")
    source = _source(tree / file, name)
    return bool(SAMPLES.search(test + source)) or all(_source(each / file, name) != source for each in later_trees)


def affordable(cases: Mapping[str, bool], costs: Mapping[str, float]) -> set[str]:
    """Return the cheapest cases that fit into the budget. `cases` says whether each starts real nodes.

    The n-th case of a function ranks as if it cost n times as much, so that the budget reaches many functions.
    """
    counts, ranked = Counter[str](), []
    for case, starts_nodes in cases.items():
        function = function_of(case)
        cost_s = costs.get(function, UNRECORDED_WITH_NODES_S if starts_nodes else UNRECORDED_S)
        counts[function] += 1
        ranked.append((cost_s * counts[function], cost_s, case))
    spent_s = 0.0
    return {case for _, cost_s, case in sorted(ranked) if (spent_s := spent_s + cost_s) <= BUDGET_S}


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
    text = re.sub(r"^@pytest\.mark\.(extended|no_fork|needs\(.*\))\n", "", text, flags=re.MULTILINE)
    lines, found = text.split("\n"), {}
    for node in ast.parse(text).body:
        first = min(each.lineno for each in (node, *getattr(node, "decorator_list", ())))
        if isinstance(node, ast.Assign | ast.AnnAssign):
            names = re.findall(r"\w+", re.split("[:=]", lines[first - 1])[0])
        else:
            names = [node.name] if hasattr(node, "name") else []
        found |= dict.fromkeys(names, "\n".join(lines[first - 1 : node.end_lineno]))
    return found
