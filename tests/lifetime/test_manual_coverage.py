"""Every procedure in `docs/operate/` is part of the lifetime run, or has a reason why it cannot be."""

import ast
from pathlib import Path

import pytest

from tests.lifetime import manual, procedures

pytestmark = pytest.mark.slow

NOT_PERFORMED = {
    ("containers.md", None): "needs a container engine; `make test-containers` runs it",
    ("kubernetes.md", None): "needs Kubernetes; tests/deploy/kubernetes/test_manual.py runs it",
    ("deploy.md", "1. Install"): "changes no cluster; tests/containers/check_systemd.py runs it",
    ("deploy.md", "Backups"): "needs systemd; tests/containers/check_systemd.py runs it",
    ("deploy.md", "Keep the storage key in a credential"): "needs systemd; tests/containers/check_systemd.py runs it",
    ("backup.md", "Restore with a systemd credential"): "needs systemd; tests/containers/check_systemd.py runs it",
    ("monitoring.md", "Set up single sign-on"): "needs a browser; tests/console/test_single_sign_on_browser.py has one",
    ("maintenance-details.md", "A log that has lost entries"): "needs a single node; see test_lost_log_end.py",
}
"""The reason for each page, or heading of a page, whose instructions the run leaves out."""

INSTRUCTIONS = [each for page in sorted(manual.PAGES) for each in manual.instructions(page)]


def is_excused(instruction):
    return bool({(instruction.page, None), (instruction.page, instruction.heading)} & NOT_PERFORMED.keys())


def test_lifetime_run_performs_every_command_block_and_numbered_list_of_the_manual():
    missing = [each for each in INSTRUCTIONS if each not in manual.PERFORMED and not is_excused(each)]
    assert not missing, "add these to a procedure in tests/lifetime/procedures/"


def test_lifetime_run_has_no_outdated_excuse():
    left_out = [each for each in INSTRUCTIONS if each not in manual.PERFORMED]
    assert NOT_PERFORMED.keys() <= {(each.page, heading) for each in left_out for heading in (each.heading, None)}


@pytest.mark.parametrize("path", sorted(Path(procedures.__file__).parent.glob("*.py")), ids=lambda path: path.name)
def test_lifetime_procedures_use_every_command_block_that_they_claim(path):
    tree = ast.parse(path.read_text())
    claims = [node for node in tree.body if isinstance(node, ast.Assign) and "commands(" in ast.unparse(node.value)]
    claimed = {name.id for node in claims for name in ast.walk(node.targets[0]) if isinstance(name, ast.Name)}
    used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
    assert not claimed - used


def test_lifetime_run_notices_a_changed_procedure():
    with pytest.raises(AssertionError, match="no longer has 9 steps"):
        manual.follows("membership.md", "Replace a disk", steps=9)
    with pytest.raises(AssertionError, match="0 blocks"):
        manual.commands("membership.md", "Replace a node", "trimaran cluster swap")
