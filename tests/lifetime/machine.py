"""A machine as the manual assumes it, with an address, a disk, `/etc/trimaran`, a shell and services.

Each program runs in the machine's network namespace, and in a mount namespace in which the manual's paths lead to this
machine's files. This must run in a sandbox (`tests.chaos.tools`).
"""

import asyncio
import json
import os
import shlex
import signal
import time
import tomllib
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path

from tests.chaos.disks import Disk
from tests.chaos.fleet import INSIDE as CHAOS_INSIDE
from tests.chaos.network import HTTP_PORT, RAFT_PORT
from tests.chaos.tools import run
from tests.lifetime.violation import TIMEOUT_S, Violation
from tests.processes.nodes import Node
from tests.releases.checkout import Checkout

MIB = 1024 * 1024
SITE, DISKS = Path("/run/site"), Path("/run/disks")
COUNTS, TOOLS, HOSTS = (SITE / name for name in ("counts", "bin", "hosts"))
SWEEP = SITE / "sweep"
"""While this file exists, a gateway that has found abandoned leases writes to it, and stalls."""
CONFIG, DATA = "/etc/trimaran/trimaran.toml", "/var/lib/trimaran"
LARGE_MEMORY_BYTES = 512 * MIB
PRODUCTION_SYNC_S = 0.002
JUST_BOOTED_S = -86_400.0
"""The uptime after a boot. It is negative, so that it stays short however slowly the nodes start."""
COMMAND_TIMEOUT_S = 3 * TIMEOUT_S
_TOOLS = {
    "sudo": 'shift 2; exec "$@"',
    "runuser": 'shift 3; exec "$@"',
    "scp": f'target=${{*: -1}}; target=${{target#root@}}; cp "${{@:1:$#-1}}" {HOSTS}/"${{target%%:*}}"/',
}
"""Stand-ins for `sudo -u trimaran`, `runuser -u trimaran --` and `scp FILE... root@ADDRESS:/etc/trimaran/`."""


class Size(StrEnum):
    """The kind of run. `tests.lifetime` describes them."""

    SMALL = "small"
    LARGE = "large"
    PRODUCTION = "production"


DISK_BYTES = {Size.SMALL: 1024 * MIB, Size.LARGE: 2048 * MIB, Size.PRODUCTION: 16_384 * MIB}


def prepare_sandbox() -> None:
    """Create the manual's mount points and its user `trimaran`, which is root here, without changing the host."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    for folder in (COUNTS, TOOLS, HOSTS, DISKS):
        folder.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "tmpfs", str(DISKS))
    for target in ("/etc", "/var"):
        upper, work = (SITE / "overlays" / target[1:] / name for name in ("upper", "work"))
        upper.mkdir(parents=True)
        work.mkdir()
        run("mount", "-t", "overlay", "overlay", "-o", f"lowerdir={target},upperdir={upper},workdir={work}", target)
    for path in ("/etc/trimaran", DATA, "/var/backups"):
        Path(path).mkdir(exist_ok=True)
    with open("/etc/passwd", "a") as users:
        users.write("trimaran:x:0:0::/var/lib/trimaran:/usr/sbin/nologin\n")
    for name, script in _TOOLS.items():
        _write_script(TOOLS / name, script)


def _write_script(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/bash\n{script}\n")
    path.chmod(0o755)


def _toml_lines(table: dict, prefix: str = "") -> Iterator[str]:
    yield from (f"{name} = {json.dumps(value)}\n" for name, value in table.items() if isinstance(value, str | int))
    for name, section in table.items():
        if isinstance(section, dict):
            yield f"[{prefix}{name}]\n"
            yield from _toml_lines(section, f"{prefix}{name}.")


class Computer:
    """A home directory and an installed release. The operator's workstation needs no more."""

    def __init__(self, name: str, logs: Path, size: Size) -> None:
        self.name, self.logs, self.home, self.size = name, logs, SITE / name, size
        self.prefix: tuple[str, ...] = ()
        (self.home / "bin").mkdir(parents=True)
        self.has_time_service = False
        self.boot()
        self.delay_syncs(PRODUCTION_SYNC_S if size is Size.PRODUCTION else 0)

    def _set(self, name: str, value: object) -> None:
        """Replace a file that the running processes read (`inside/sitecustomize.py`)."""
        (self.home / "new").write_text(str(value))
        (self.home / "new").replace(self.home / f".{name}")

    def boot(self, uptime_s: float = JUST_BOOTED_S) -> None:
        """Begin a new boot, with a clock that is not synchronized. No process may run."""
        self._set("boot-id", uuid.uuid4())
        self._set("booted", time.clock_gettime(time.CLOCK_BOOTTIME) - uptime_s)
        self.set_synchronized(False)

    def set_wall_clock(self, offset_s: int) -> None:
        self._set("clock", offset_s)

    def set_synchronized(self, is_synchronized: bool) -> None:
        self.has_time_service |= is_synchronized
        self._set("synchronized", is_synchronized)

    def delay_syncs(self, delay_s: float) -> None:
        self._set("sync-delay", delay_s)

    def install(self, release: Checkout, *, is_under_test: bool) -> None:
        """Make `trimaran` this release. Only the release under test has shortened intervals."""
        self.release, self.is_under_test = release, is_under_test
        inside = str(Path(__file__).parent / "inside") if is_under_test else ""
        variables = {
            # The first folder's module runs those of the others, in order. The last one's finder has precedence.
            "PYTHONPATH": ":".join(filter(None, (str(CHAOS_INSIDE), release.environment.get("PYTHONPATH"), inside))),
            "PYTHONSAFEPATH": "1",
            "CHAOS_CLOCK": str(self.home / ".clock"),
            "LIFETIME_MACHINE": str(self.home),
            "LIFETIME_SIZE": self.size,
            "LIFETIME_SWEEP": str(SWEEP),
            "LIFETIME_COUNTS": str(COUNTS),
        }
        assignments = [f"{name}={value}" for name, value in variables.items()]
        _write_script(self.home / "bin/trimaran", f'exec env {shlex.join([*assignments, *release.command])} "$@"')

    @property
    def environment(self) -> dict[str, str]:
        path = f"{self.home / 'bin'}:{TOOLS}:{os.environ['PATH']}"
        return {"HOME": str(self.home), "PATH": path, "COLUMNS": "200", "SSL_CERT_FILE": os.devnull, "no_proxy": "*"}

    async def shell(self, script: str, variables: dict[str, str], typed: str) -> tuple[int, str]:
        """Run a script with a terminal as its input, on which the operator answers every question with `typed`."""
        keyboard, terminal = os.openpty()
        try:
            os.write(keyboard, f"{typed}\n".encode() * 4)
            process = await asyncio.create_subprocess_exec(
                *(*self.prefix, "bash", "-euo", "pipefail", "-c", f"cd; {script}"),
                env=self.environment | variables,
                stdin=terminal,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
            try:
                output, _ = await asyncio.wait_for(process.communicate(), COMMAND_TIMEOUT_S)
            except TimeoutError:
                raise Violation(f"on {self.name}, this did not end within {COMMAND_TIMEOUT_S} s: {script}") from None
        finally:
            os.close(keyboard)
            os.close(terminal)
        return process.returncode, output.decode(errors="replace")

    def start_service(self, name: str, command: str) -> Node:
        """Start a command in the background. Its output is appended to a log of that name."""
        service = Node(name, self.home, self.logs / f"{name}.log", http="", raft="")
        service.argv, service.prefix = ["bash", "-c", f"cd; exec {command}"], self.prefix
        service.environment = self.environment
        service.start()
        return service


async def stop_service(service: Node) -> None:
    """Stop a service as systemd would."""
    if service.process.poll() is None:
        service.process.send_signal(signal.SIGTERM)
    await asyncio.to_thread(service.process.wait, TIMEOUT_S)
    service.kill()


class Machine(Computer):
    """The machine of the node with the same name."""

    def __init__(self, name: str, address: str, logs: Path, size: Size) -> None:
        super().__init__(name, logs, size)
        self.etc = self.home / "etc"
        self.etc.mkdir()
        self.disk = self._new_disk()
        self.node: Node | None = None
        """The node's service while it is meant to run."""
        self.backup: Node | None = None
        self.has_injected_damage = False
        # Detaching all disks afterwards lets the harness unmount another machine's while this program runs.
        mounts = f"mount --bind {self.etc} /etc/trimaran; mount --bind {self.disk.place} {DATA}; umount -l {DISKS}"
        self.prefix = ("nsenter", f"--net=/run/netns/{name}", "unshare", "--mount")
        self.prefix += ("sh", "-ec", f'{mounts}; exec "$@"', "sh")
        if size is Size.LARGE:  # a control group would outlast the sandbox, so these limits are those of processes
            cores = sorted(os.sched_getaffinity(0))
            core = cores[int(name[1:]) % len(cores)]
            self.prefix += ("taskset", "--cpu-list", str(core), "prlimit", f"--data={LARGE_MEMORY_BYTES}")
        run("ip", "netns", "add", name)
        run("ip", "link", "add", f"to-{name}", "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", f"to-{name}", "master", "bridge0", "up")
        run("ip", "-n", name, "link", "set", "lo", "up")
        self._connect(address)

    def _new_disk(self) -> Disk:
        disk = Disk(DISKS / self.name, DISK_BYTES[self.size])
        if self.size is Size.PRODUCTION:  # the image is in memory, which deleted files must release
            run("mount", "-o", "remount,discard", str(disk.place))
        return disk

    def _connect(self, address: str) -> None:
        self.address = address
        # An address always has the same MAC address, so that no neighbour's ARP cache is outdated when it is reused.
        mac = f"02:00:00:00:00:{int(address.rpartition('.')[2]):02x}"
        run("ip", "-n", self.name, "link", "set", "eth0", "address", mac, "up")
        run("ip", "-n", self.name, "address", "add", f"{address}/24", "dev", "eth0")
        (HOSTS / address).symlink_to(self.etc)

    def change_address(self, address: str) -> None:
        (HOSTS / self.address).unlink()
        run("ip", "-n", self.name, "address", "flush", "dev", "eth0")
        self._connect(address)

    @property
    def http(self) -> str:
        return f"{self.address}:{HTTP_PORT}"

    @property
    def raft(self) -> str:
        return f"{self.address}:{RAFT_PORT}"

    def configure(self, **settings: object) -> None:
        """Edit the node's settings file. None removes a setting or a section."""
        path = self.etc / "trimaran.toml"
        path.write_text("".join(_toml_lines(tomllib.loads(path.read_text()) | settings)))

    def start(self) -> None:
        assert self.node is None, f"{self.name} is running"
        log = self.name if self.is_under_test else f"old-{self.name}"
        self.node = self.start_service(log, f"trimaran serve --config {CONFIG}")

    async def stop(self) -> None:
        node, self.node = self.node, None
        if node is not None:
            await stop_service(node)

    async def stop_backup(self) -> None:
        backup, self.backup = self.backup, None
        if backup is not None:
            await stop_service(backup)

    def kill(self) -> None:
        """Kill the node and the backup process."""
        services, self.node, self.backup = (self.node, self.backup), None, None
        for service in filter(None, services):
            service.kill()

    def signal(self, number: int) -> None:
        for service in filter(None, (self.node, self.backup)):
            service.signal(number)

    def cut_power(self) -> None:
        """Kill everything, discard unsynced writes, and boot."""
        self.signal(signal.SIGSTOP)
        self.disk.cut_power()
        self.kill()
        self.disk.power_on()
        self.boot()

    @contextmanager
    def unplugged(self) -> Iterator[None]:
        """Drop all packets of the machine at the switch. Its processes keep running, and no connection is closed."""
        run("ip", "link", "set", f"to-{self.name}", "nomaster")
        try:
            yield
        finally:
            run("ip", "link", "set", f"to-{self.name}", "master", "bridge0")

    def replace_disk(self) -> None:
        self.kill()
        self.disk.destroy()
        self.disk.place.rmdir()
        self.disk, self.has_injected_damage = self._new_disk(), False

    def destroy(self) -> None:
        """Make the machine vanish without closing its connections."""
        run("ip", "link", "delete", f"to-{self.name}")
        self.kill()
        self.disk.destroy()
        (HOSTS / self.address).unlink()
