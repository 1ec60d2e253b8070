"""One RabbitMQ node and its epmd, which listen only on loopback."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests import programs
from tests.processes.nodes import free_ports
from tests.waiting import eventually_blocking

ERLANG_FLAGS = "-kernel inet_dist_use_interface {127,0,0,1} +S 1 +sbwt none +sbwtdcpu none +sbwtdio none"
"""The last four keep idle schedulers from spinning."""


@contextmanager
def running_rabbitmq(folder: Path) -> Iterator[str]:
    """Yield the node's address. It has the default user, "guest"."""
    server = Path(programs.need("rabbitmq-server"))
    port, port_for_nodes, epmd_port = free_ports(3)
    (folder / "rabbitmq.conf").write_text(f"listeners.tcp.default = 127.0.0.1:{port}\n")
    (folder / "plugins").write_text("[].\n")
    environment = {
        "PATH": f"{server.parent}:{os.environ['PATH']}",
        "HOME": str(folder),
        "LC_ALL": "C.UTF-8",
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(epmd_port),
        "RABBITMQ_CONF_ENV_FILE": os.devnull,
        "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
        "RABBITMQ_DIST_PORT": str(port_for_nodes),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
        "RABBITMQ_LOG_BASE": str(folder),
        "RABBITMQ_MNESIA_BASE": str(folder),
        "RABBITMQ_NODENAME": "rabbit@localhost",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG_FLAGS,
        "RUNNING_UNDER_SYSTEMD": "1",  # makes the script exec the node
    }
    with ExitStack() as stack:
        # Without a running epmd, the node would start one as a daemon, which would outlive the test.
        stack.enter_context(_listening(server.with_name("epmd"), epmd_port, environment, folder))
        stack.enter_context(_listening(server, port, environment, folder))
        yield f"127.0.0.1:{port}"


@contextmanager
def _listening(program: Path, port: int, environment: dict[str, str], folder: Path) -> Iterator[None]:
    log = folder / f"{program.name}.out"
    with log.open("w") as output:
        process = subprocess.Popen([program], env=environment, stdout=output, stderr=output, start_new_session=True)
    try:
        eventually_blocking(lambda: _accepts(port) or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
