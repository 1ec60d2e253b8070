"""A machine as the manual assumes it, with an address, a disk, `/etc/trimaran`, a shell and services.

Each program runs in the machine's network namespace, and in a mount namespace in which the manual's paths lead to this
machine's files. This must run in a sandbox (`tests.chaos.tools`).
"""

import asyncio
import json
import os
import shlex
import signal
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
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
CLOCK, BOOT, COUNTS, TOOLS, HOSTS = (SITE / name for name in ("clock", "boot", "counts", "bin", "hosts"))
CONFIG, DATA = "/etc/trimaran/trimaran.toml", "/var/lib/trimaran"
DISK_BYTES = 1024 * MIB
COMMAND_TIMEOUT_S = 3 * TIMEOUT_S
_TOOLS = {
    "sudo": 'shift 2; exec "$@"',
    "scp": f'target=${{*: -1}}; target=${{target#root@}}; cp "${{@:1:$#-1}}" {HOSTS}/"${{target%%:*}}"/',
}
"""Stand-ins for `sudo -u trimaran` and for `scp FILE... root@ADDRESS:/etc/trimaran/`."""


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
    CLOCK.write_text("0")
    BOOT.write_text("0")


def _write_script(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/bash\n{script}\n")
    path.chmod(0o755)


class Computer:
    """A home directory and an installed release. The operator's workstation needs no more."""

    def __init__(self, name: str, logs: Path) -> None:
        self.name, self.logs, self.home = name, logs, SITE / name
        self.prefix: tuple[str, ...] = ()
        (self.home / "bin").mkdir(parents=True)

    def install(self, release: Checkout, *, is_under_test: bool) -> None:
        """Make `trimaran` this release. Only the release under test has shortened intervals."""
        self.release, self.is_under_test = release, is_under_test
        inside = str(Path(__file__).parent / "inside") if is_under_test else ""
        variables = {
            # The first folder's module runs those of the others, in order. The last one's finder has precedence.
            "PYTHONPATH": ":".join(filter(None, (str(CHAOS_INSIDE), release.environment["PYTHONPATH"], inside))),
            "PYTHONSAFEPATH": "1",
            "TRIMARAN_CHAOS_CLOCK": str(CLOCK),
            "TRIMARAN_LIFETIME_BOOT": str(BOOT),
            "TRIMARAN_LIFETIME_COUNTS": str(COUNTS),
        }
        assignments = [f"{name}={value}" for name, value in variables.items()]
        _write_script(self.home / "bin/trimaran", f'exec env {shlex.join([*assignments, *release.command])} "$@"')

    @property
    def environment(self) -> dict[str, str]:
        path = f"{self.home / 'bin'}:{TOOLS}:{os.environ['PATH']}"
        return {"HOME": str(self.home), "PATH": path, "COLUMNS": "200", "SSL_CERT_FILE": os.devnull}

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

    def __init__(self, name: str, address: str, logs: Path) -> None:
        super().__init__(name, logs)
        self.etc = self.home / "etc"
        self.etc.mkdir()
        self.disk = Disk(DISKS / name, DISK_BYTES)
        self.node: Node | None = None
        """The node's service while it is meant to run."""
        self.backup: Node | None = None
        self.has_injected_damage = False
        # Detaching all disks afterwards lets the harness unmount another machine's while this program runs.
        mounts = f"mount --bind {self.etc} /etc/trimaran; mount --bind {self.disk.place} {DATA}; umount -l {DISKS}"
        self.prefix = ("nsenter", f"--net=/run/netns/{name}", "unshare", "--mount")
        self.prefix += ("sh", "-ec", f'{mounts}; exec "$@"', "sh")
        run("ip", "netns", "add", name)
        run("ip", "link", "add", f"to-{name}", "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", f"to-{name}", "master", "bridge0", "up")
        run("ip", "-n", name, "link", "set", "lo", "up")
        self._connect(address)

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
        document = tomllib.loads(path.read_text()) | settings
        sections = {name: value for name, value in document.items() if isinstance(value, dict)}

        def lines(table: dict) -> list[str]:
            scalars = {name: value for name, value in table.items() if isinstance(value, str | int)}
            return [f"{name} = {json.dumps(value)}\n" for name, value in scalars.items()]

        text = lines(document) + [line for name in sections for line in (f"[{name}]\n", *lines(sections[name]))]
        path.write_text("".join(text))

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

    def cut_power(self) -> None:
        """Kill everything and discard unsynced writes."""
        for service in filter(None, (self.node, self.backup)):
            service.signal(signal.SIGSTOP)
        self.disk.cut_power()
        self.kill()
        self.disk.power_on()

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
        self.disk, self.has_injected_damage = Disk(self.disk.place, DISK_BYTES), False

    def destroy(self) -> None:
        """Make the machine vanish without closing its connections."""
        run("ip", "link", "delete", f"to-{self.name}")
        self.kill()
        self.disk.destroy()
        (HOSTS / self.address).unlink()
