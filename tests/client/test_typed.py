"""The client's type annotations accept the right calls in typed.py, and refuse the wrong ones."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended


def test_typed_api_is_checked_by_mypy():
    argv = [sys.executable, "-m", "mypy", "--strict", "--module", "tests.client.typed"]
    done = subprocess.run(argv, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
