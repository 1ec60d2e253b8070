"""Runs PostgreSQL and PgBouncer on loopback. `make test-setup` unpacks them."""

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from uuid import uuid4

import psycopg
import pytest

from tests import programs
from tests.processes.nodes import free_ports
from tests.waiting import eventually_blocking

NOT_ROOT = ("unshare", "--user", "--map-user=65534", "--map-group=65534") if os.geteuid() == 0 else ()
"""Both programs refuse to run as root. In a user namespace they have another id, and can still use our directories."""


def need(program):
    """Return the path of a program, or end the calling test if it cannot run here."""
    path = programs.need(program)
    if subprocess.run([*NOT_ROOT, "true"], check=False).returncode:
        pytest.skip(f"{program} does not run as root, and user namespaces are not available")
    return path


class Server:
    def __init__(self, directory):
        self.directory, (self.port,) = directory, free_ports(1)
        self._log = directory / f"{type(self).__name__}.log"

    def url(self, database):
        return f"postgresql://shop@127.0.0.1:{self.port}/{database}"

    def _spawn(self, program, *arguments):
        with self._log.open("ab") as log:
            return subprocess.Popen([*NOT_ROOT, need(program), *arguments], stdout=log, stderr=log)

    def start(self):
        self._process = self._spawn(*self.command)

        def accepts():
            assert self._process.poll() is None, "PostgreSQL has exited"
            with suppress(psycopg.OperationalError), psycopg.connect(self.url("postgres")):
                return True
            return False

        try:
            eventually_blocking(accepts, "PostgreSQL accepts connections")
        except AssertionError as error:
            self.crash()
            raise RuntimeError(self._log.read_text()) from error

    def crash(self):
        """Stop at once, without a checkpoint."""
        self._process.send_signal(self.crash_signal)
        self._process.wait()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.crash()


class Postgres(Server):
    crash_signal = signal.SIGQUIT

    def __init__(self, directory):
        super().__init__(directory)
        self.data = directory / "postgres"
        self._create()
        self.command = ("postgres", "-D", self.data, "-h", "127.0.0.1", "-p", str(self.port), "-k", "")

    def _create(self):
        options = ("--no-sync", "--no-locale", "-E", "UTF8", "-A", "trust", "-U", "shop")
        assert self._spawn("initdb", *options, self.data).wait() == 0, self._log.read_text()

    def stop(self):
        """Stop after a checkpoint."""
        self._process.send_signal(signal.SIGINT)
        self._process.wait()

    def create_database(self):
        name = f"shop_{uuid4().hex}"
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return name


class Standby(Postgres):
    """A streaming replica. Creating it restarts the primary."""

    def __init__(self, directory, primary):
        self._primary = primary
        super().__init__(directory)

    def _create(self):
        self._primary.stop()
        shutil.copytree(self._primary.data, self.data)
        self._primary.start()
        (self.data / "standby.signal").touch()
        (self.data / "postgresql.auto.conf").write_text(f"primary_conninfo = '{self._primary.url('postgres')}'\n")

    def promote(self):
        with psycopg.connect(self.url("postgres"), autocommit=True) as connection:
            assert connection.execute("SELECT pg_promote()").fetchone() == (True,)


class PgBouncer(Server):
    """Pools by transaction, and hands each one to another connection."""

    crash_signal = signal.SIGKILL

    def __init__(self, postgres):
        super().__init__(postgres.directory)
        config = self.directory / "pgbouncer.ini"
        config.write_text(
            f"[databases]\n* = host=127.0.0.1 port={postgres.port} user=shop\n[pgbouncer]\nlisten_addr = 127.0.0.1\n"
            f"listen_port = {self.port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n"
            "server_round_robin = 1\nserver_login_retry = 1\n"
        )
        self.command = ("pgbouncer", config)
