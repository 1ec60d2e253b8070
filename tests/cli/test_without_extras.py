"""The commands that an installation without extras can run."""

import re
import subprocess
import sys
from importlib.metadata import packages_distributions, requires

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.manual.pages import ROOT

pytestmark = pytest.mark.slow

LIST_UNAVAILABLE = """
import importlib, sys
sys.modules.update({name: None for name in sys.argv[1:] if name not in sys.modules})
from trimaran.cli.main import COMMANDS
for name, (target, _) in (command for group in COMMANDS.values() for command in group.items()):
    try:
        importlib.import_module("trimaran.cli." + target.partition(":")[0])
    except ModuleNotFoundError:
        print(name)
"""


def dependencies(distribution):
    """Return a distribution and everything that it needs without extras."""
    needed = [Requirement(text) for text in requires(distribution) or []]
    direct = [each.name for each in needed if each.marker is None or each.marker.evaluate({"extra": ""})]
    return {canonicalize_name(distribution)}.union(*map(dependencies, direct))


def test_command_needs_the_server_extra_only_if_the_manual_says_so():
    installed = dependencies("trimaran")
    owners = packages_distributions()
    absent = [module for module in owners if installed.isdisjoint(map(canonicalize_name, owners[module]))]
    done = subprocess.run([sys.executable, "-c", LIST_UNAVAILABLE, *absent], capture_output=True, text=True, check=True)
    (row,) = re.findall(r"^\| `server` \|(.*)", (ROOT / "docs/operate/deploy.md").read_text(), re.MULTILINE)
    assert "init" in done.stdout.split()
    assert set(done.stdout.split()) <= set(re.findall(r"`(?:trimaran )?(\w+)`", row))
