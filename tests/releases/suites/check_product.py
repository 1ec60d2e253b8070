"""Runs with each release's tests, and proves that they import and start the working tree."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import trimaran
from tests.releases.checkout import REPOSITORY

PACKAGE = REPOSITORY / "trimaran"


def test_imported_product_is_the_working_tree(pytestconfig):
    assert not pytestconfig.rootpath.samefile(REPOSITORY)
    assert Path(trimaran.__file__).parent.samefile(PACKAGE)


def test_forked_product_is_the_working_tree():
    # This beginning has the program forked. It does not import the product, which the fork server has preloaded.
    program = "from multiprocessing.spawn import sys; print(*sys.modules['trimaran'].__path__, end='')"
    assert PACKAGE.samefile(subprocess.check_output([sys.executable, "-c", program], text=True))


@pytest.mark.no_fork
@pytest.mark.parametrize("command", [["trimaran"], [sys.executable, "-m", "trimaran.cli.main"]])
def test_started_product_is_the_working_tree(command):
    environment = os.environ | {"PYTHONVERBOSE": "1"}
    done = subprocess.run([*command, "--help"], env=environment, capture_output=True, text=True, check=True)
    assert str(PACKAGE / "cli/main.py") in done.stderr
