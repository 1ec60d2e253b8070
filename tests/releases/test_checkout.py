"""A checkout runs the release's own code, and a missing history is explained."""

import os
import re
import subprocess
import sys

import pytest

from tests.processes.nodes import Cluster
from tests.releases.checkout import RELEASES, WORKING_TREE, checkout, missing_history, sample

pytestmark = pytest.mark.extended

PRODUCT_FILE = re.compile(r"# code object from '?(/[^\s'#]*/(?:api|cluster|storage)/[^\s'#]*)")
"""Python writes the line break separately, so the lines of a node's processes can run together."""
"""How Python reports, under PYTHONVERBOSE, that it has loaded a module of the server."""


@pytest.mark.processes
@pytest.mark.parametrize("name", sample([*RELEASES], 0, -1))
async def test_checkout_supplies_the_code_of_every_process_of_a_node(name, tmp_path):
    old = checkout(name)
    cluster = Cluster(tmp_path, count=1)
    node = cluster.nodes["n1"]
    old.install(node)
    node.environment["PYTHONVERBOSE"] = "1"
    async with cluster:
        children = len(node.children())
    log = node.log.read_text()
    assert children >= 2
    assert log.count("import 'sitecustomize'") >= 1 + children
    loaded = [path for path in PRODUCT_FILE.findall(log) if "site-packages" not in path]
    assert any(re.search(r"/machine\.", path) for path in loaded), "the queue rules are among the modules"
    assert [path for path in loaded if not path.startswith(str(old.tree))] == []


@pytest.mark.needs("git")
def test_checkout_does_not_borrow_a_missing_module_from_the_working_tree():
    def imports_the_client(source):
        command = [sys.executable, "-c", "import trimaran.client"]
        return subprocess.run(command, env=os.environ | source.environment, capture_output=True).returncode == 0

    assert imports_the_client(WORKING_TREE)
    assert not imports_the_client(checkout("4dba0a8", precompile=False))


@pytest.mark.needs("git")
def test_missing_history_is_explained_with_a_remedy(tmp_path):
    release = RELEASES["1ee666e"]
    assert "full `git clone`" in missing_history(release, tmp_path)

    def git(*arguments):
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
        subprocess.run(["git", "-C", tmp_path, *identity, *arguments], check=True, capture_output=True)

    git("init", "full")
    for subject in ("first", "second"):
        git("-C", "full", "commit", "--allow-empty", "-m", subject)
    git("clone", "--depth=1", (tmp_path / "full").as_uri(), "shallow")
    assert "git fetch --unshallow" in missing_history(release, tmp_path / "shallow")
    assert missing_history(release, tmp_path / "full") is None
