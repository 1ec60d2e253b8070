"""Runs the kombu transport's main tests and the migration from Redis with the oldest supported Celery and kombu."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import programs
from tests.client import oldest_celery as oldest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
TESTS = (
    "tests/client/test_kombu.py",
    "tests/client/test_kombu_celery.py",
    "tests/client/test_kombu_worker.py",
    "tests/manual/guides/test_celery_migration.py::test_backlog_moves_with_its_ids_etas_and_priorities",
)
LEFT_OUT = ("50000", "amqp_url", "gevent", "dead_worker", "key_cannot_cancel", "rpc_caller")
"""Slow cases that depend little on the version."""


@pytest.mark.processes
@pytest.mark.needs("redis-server")
def test_kombu_transport_works_with_the_oldest_celery():
    assert f'kombu = ["kombu>={oldest.KOMBU_VERSION}"]' in (ROOT / "pyproject.toml").read_text()
    programs.need("redis-server")
    if not oldest.PLACE.exists():
        programs.report_missing(f"Celery {oldest.VERSION}")
    check = f"assert (celery.__version__, kombu.__version__) == {oldest.VERSION, oldest.KOMBU_VERSION}"
    program = f"import celery, kombu, pytest; {check}; exit(pytest.main())"
    selection = f"not ({' or '.join(LEFT_OUT)})"
    command = [sys.executable, "-c", program, "-k", selection, "-p", "no:cacheprovider", *TESTS]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": str(oldest.PLACE)}, check=True)
