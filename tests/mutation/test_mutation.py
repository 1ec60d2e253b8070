"""The planted bugs are valid, and a campaign distinguishes a caught bug from a survivor."""

import os
import re
import subprocess
import sys

import pytest

from tests.mutation.bugs import CATALOGUES, bugs_in, read_catalogue, sample
from tests.mutation.reach import block_at
from tests.mutation.source import ROOT, text_of

FILE = "storage/work/rates.py"


@pytest.mark.extended
@pytest.mark.parametrize("catalogue", CATALOGUES, ids=lambda path: path.stem)
def test_directed_bugs_still_match_the_source(catalogue):
    for bug in read_catalogue(catalogue):
        assert bug.source() != text_of(bug.file), bug
        assert bug.can_be_planted(), bug
        assert block_at(bug.file, bug.line)


def test_directed_bugs_cover_every_rule_for_clients():
    rules = re.findall(r"^(\d+)\. \*\*", text_of("docs/reference/writing-a-client.md"), re.MULTILINE)
    bugs = read_catalogue(ROOT / "tests/mutation/client_rules.toml")
    assert {bug.label.partition(":")[0] for bug in bugs} == {f"Rule {number}" for number in rules}


def test_random_bugs_change_one_line_and_follow_their_seed():
    for bug in bugs_in(FILE, ""):
        pairs = zip(bug.source().splitlines(), text_of(FILE).splitlines(), strict=True)
        assert [number for number, (new, old) in enumerate(pairs, 1) if new != old] == [bug.line]
    areas = {"rates": (FILE,)}
    assert sample(areas, 5, seed=1) == sample(areas, 5, seed=1) != sample(areas, 5, seed=2)


@pytest.mark.extended
def test_campaign_catches_a_bug_but_not_a_harmless_change(tmp_path):
    old = "return 0 if found is None else keys.read_u64("
    entry = f'[[bug]]\nbreaks = "order"\nfile = "storage/work/groups.py"\nold = "{old}"\nnew = "{{}}"\n'
    (tmp_path / "bugs").write_text("".join(entry.format(old.replace("None", f"None or {each}")) for each in (1, 0)))
    options = ["--jobs=1", f"--catalogue={tmp_path}/bugs", f"--cache={tmp_path}/reach", "tests/storage/test_fifo.py"]
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "tests.mutation", *options]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert re.findall(r"^    (\w+): ", done.stdout, re.MULTILINE) == ["check", "SURVIVED"], done.stdout + done.stderr
    assert done.returncode == 1
