"""`make bench NAME=uses` compares each use with its plain case, and survives a case that fails."""

import re
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from benchmarks.uses import __main__ as uses
from benchmarks.uses.bench import Cost
from benchmarks.uses.cases import CASES, SECTIONS, Case, Load
from benchmarks.versus.report import END, around


async def costing(bench, size, cost_at):
    while True:
        yield Cost(gateways=cost_at(size), replicas=10, client=0, per_s=50, memory=0)


def case(name, cost_at):
    return Case(name, "HTTP", Load("one of {}", costing, 1000, cost_at), Load("plain", costing, 1, abs), grows=True)


@pytest.fixture
def fake_cases(monkeypatch):
    """Replaces the table with cases whose costs are known. The plain case costs the servers 11 µs."""

    @asynccontextmanager
    async def started(scale):
        yield Mock(scale=scale, scaled=int, measure_idle=AsyncMock())

    section = (
        case("broken", lambda size: 1 / 0),
        case("cheap", lambda size: 12),
        case("costly", lambda size: 34),
        case("quadratic", lambda size: size / 50),
    )
    monkeypatch.setattr(uses, "started", started)
    monkeypatch.setattr(uses, "SECTIONS", (section,))
    monkeypatch.setattr(uses, "CASES", {each.name: each for each in section})


@pytest.mark.parametrize(
    ("name", "code", "figures"),
    [
        ("cheap", 0, "| 2.00 | 3 | 1.00 |"),
        ("costly", 1, "| **4.00** | 3 | 1.00 |"),
        ("quadratic", 1, "| 2.73 | 3 | **2.50** |"),
    ],
)
def test_the_exit_code_is_1_if_the_ratio_or_the_growth_is_above_its_limit(fake_cases, capsys, name, code, figures):
    assert uses.main([name]) == code
    [row] = re.findall(r"^\| `.*", capsys.readouterr().out, re.MULTILINE)
    assert row.endswith(figures)


def test_the_other_cases_reach_the_page_if_one_fails(fake_cases, capsys, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"before\n{uses.BEGIN}old\n{END}after\n")
    assert uses.main(["broken", "cheap", "--page", str(page)]) == 1
    assert "Failed: broken" in capsys.readouterr().out
    assert around(page, uses.BEGIN) == ("before\n", "after\n")
    assert re.findall(r"^\| `(\w+)", page.read_text(), re.MULTILINE) == ["cheap"]


def test_an_unknown_case_is_refused(capsys):
    with pytest.raises(SystemExit):
        uses.main(["fanout"])
    assert "no case named 'fanout'" in capsys.readouterr().err


def test_each_case_has_its_own_name():
    assert len(CASES) == sum(map(len, SECTIONS))


def test_the_manual_has_a_place_for_the_table():
    assert all(around(Path(__file__).parents[1] / "docs/internals/performance.md", uses.BEGIN))


@pytest.mark.extended
@pytest.mark.processes
async def test_a_sample_of_the_cases_runs_on_real_nodes():
    names = ["list", "retry", "dead-letters", "console-form"]
    results = await uses.run(names, scale=0.002, rounds=1)
    assert [result.case.name for result in results if result.cost > 0] == names
