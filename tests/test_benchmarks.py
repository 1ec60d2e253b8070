"""`make bench` runs any benchmark by its name."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.__main__ import BENCHMARKS, main

ROOT = Path(__file__).parents[1]
HELPERS = {"benchmarks", "benchmarks.slow_syncs"}
"""The programs in benchmarks/ that are not benchmarks themselves."""


def test_bench_has_a_name_for_every_benchmark():
    files = [*ROOT.glob("benchmarks/*.py"), *ROOT.glob("benchmarks/*/__main__.py")]
    programs = [path.relative_to(ROOT) for path in files if '__name__ == "__main__"' in path.read_text()]
    modules = {".".join(path.with_suffix("").parts).removesuffix(".__main__") for path in programs}
    named = {benchmark.command for benchmark in BENCHMARKS.values()}
    assert modules - named == HELPERS, "add the new benchmark to benchmarks/__main__.py"


def test_bench_lists_the_names_if_the_name_is_missing_or_wrong(capsys):
    main("")
    listing = capsys.readouterr().out
    assert re.findall(r"^  (\S+)", listing, re.MULTILINE) == list(BENCHMARKS)
    with pytest.raises(SystemExit) as raised:
        main("verses")
    assert raised.value.code == f"There is no benchmark named 'verses'.\n{listing.rstrip()}"


def test_bench_installs_the_programs_and_passes_the_options_on(monkeypatch):
    commands = []
    monkeypatch.setattr(subprocess, "run", lambda command, check: commands.append(command))
    monkeypatch.setattr(os, "execv", lambda program, command: commands.append(command))
    main("uses", "--page", "a b")
    assert commands == [
        [sys.executable, "-m", "tests.installer", "typescript"],
        [sys.executable, "-m", "benchmarks.uses", "--page", "a b"],
    ]


def test_make_bench_passes_the_name_and_the_options_on():
    argv = ["make", "--dry-run", "--no-print-directory", "bench", "NAME=versus", "ARGS=--sync-ms 2"]
    output = subprocess.check_output(argv, cwd=ROOT, text=True)
    assert output.strip().endswith('-m benchmarks "versus" --sync-ms 2')
