"""One PostgreSQL server from conda-forge. It has the default settings, so it syncs every commit."""

import asyncio
import os
import signal

from benchmarks.local import free_ports
from benchmarks.versus import packages
from benchmarks.versus.servers import POLL_S, READY_S, Servers, output
from benchmarks.versus.system import LOOPBACK

VERSION = "=18.6"
NOT_ROOT = ("unshare", "--user", "--map-user=65534", "--map-group=65534") if os.geteuid() == 0 else ()
"""PostgreSQL refuses to run as root. In a user namespace it has another id."""


class Postgres(Servers):
    """The server, with an empty database."""

    async def start(self) -> str:
        """Start the server, and return the URL of its database."""
        programs = packages.conda("postgresql", VERSION) / "bin"
        data = self.folder / "postgres"
        (port,) = free_ports(1)
        await output(*NOT_ROOT, programs / "initdb", "--no-locale", "-E", "UTF8", "-A", "trust", "-U", "bench", data)
        self.launch("postgres", *NOT_ROOT, programs / "postgres", "-D", data, "-h", LOOPBACK, "-p", str(port), "-k", "")
        await self.wait_for_port(port)
        async with asyncio.timeout(READY_S):
            while "ready to accept connections" not in self.log_tail():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
        return f"postgresql://bench@{LOOPBACK}:{port}/postgres"

    async def stop(self) -> None:
        """Shut down at once. SIGKILL would leave the server's shared memory behind."""
        for process in self._started:
            process.send_signal(signal.SIGQUIT)
            process.wait()
        await super().stop()
