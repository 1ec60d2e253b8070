"""The fixtures of `make test-containers`."""

import socket
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from tests import programs
from tests.containers.docker import Docker, running_engine, user_of
from tests.containers.engine import private_engine

PUBLISHED_PORTS = (7700, 7701, 7702)


@pytest.fixture(scope="session")
def docker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Docker]:
    """The contributor's engine if it answers, and otherwise a private one."""
    programs.need("curl")
    if running := running_engine():
        for port in PUBLISHED_PORTS:  # otherwise the tests could send requests to the contributor's own cluster
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError:
                    pytest.fail(f"the manual's commands publish port {port}: stop the program that uses it")
    with (
        nullcontext(running) if running else private_engine(tmp_path_factory.getbasetemp()) as engine,
        user_of(engine) as user,
    ):
        yield user
