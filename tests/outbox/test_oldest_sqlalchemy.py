"""Runs the tests of the application's side and of the relay's connection with the oldest supported SQLAlchemy."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import programs
from tests.outbox import oldest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]


def test_outbox_works_with_the_oldest_sqlalchemy():
    assert f'"sqlalchemy[asyncio]>={oldest.VERSION}"' in (ROOT / "pyproject.toml").read_text()
    if not oldest.PLACE.exists():
        programs.report_missing(f"SQLAlchemy {oldest.VERSION}")
    program = f"import pytest, sqlalchemy; assert sqlalchemy.__version__ == {oldest.VERSION!r}; exit(pytest.main())"
    files = ("tests/outbox/test_writing.py", "tests/outbox/test_connection.py")
    command = [sys.executable, "-c", program, "-m", "not extended", "-p", "no:cacheprovider", *files]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": str(oldest.PLACE)}, check=True)
