"""Fixtures for the backup tests."""

from contextlib import closing

import pytest

from tests.backup.harness import BackedUpCluster


@pytest.fixture(autouse=True)
def _keep_logging(monkeypatch):
    """`backup run` would bind this process's loggers to a captured stream, which pytest closes after the test."""
    monkeypatch.setattr("trimaran.cli.backup.run.configure_logging", lambda *_: None)


@pytest.fixture
def single(tmp_path):
    """A single node with the queue q."""
    with closing(BackedUpCluster(tmp_path, "a")) as cluster:
        yield cluster.serve("q")


@pytest.fixture
def three(tmp_path):
    """Three nodes with the queue q."""
    with closing(BackedUpCluster(tmp_path)) as cluster:
        yield cluster.serve("q")
