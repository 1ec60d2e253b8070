"""The files of a stopped cluster that has the history. They are built once, and copied for each run.

`python -m tests.lifetime.production.state RELEASE SCALE FOLDER LOGS` builds them, in a sandbox.
"""

import asyncio
import os
import random
import shutil
import signal
import subprocess
import sys
import time
import zlib
from pathlib import Path

from tests.chaos.run import print_progress
from tests.chaos.tools import run
from tests.lifetime.checks import replicas_agree
from tests.lifetime.clocks import DAY_S
from tests.lifetime.machine import Size
from tests.lifetime.procedures.deploy import created_key, deploy
from tests.lifetime.production.history import WINDOW_DAYS
from tests.lifetime.site import Site
from tests.releases.checkout import REPOSITORY, Checkout, checkout

HERE = Path(__file__).parent
NODES = ("n1", "n2", "n3")
KEYS = "access-keys"
"""The file with the admin's key and the applications' key. It is written last."""
CERTIFICATES = "trimaran-certs"
CONFIRMING_UPTIME_S = 3600
"""After this uptime, the nodes trust their clocks, and count the time since the state was built."""


def folder_name(release: str, scale: float) -> str:
    """Return a name that changes with the code that decides the contents."""
    source = b"".join((HERE / name).read_bytes() for name in ("history.py", "planting.py"))
    return f"{release}-{scale:g}-{zlib.crc32(source):08x}"


def is_usable(folder: Path) -> bool:
    """Whether the state is complete, and so recent that nothing in it expires during a run."""
    return (folder / KEYS).exists() and time.time() < (folder / KEYS).stat().st_mtime + (WINDOW_DAYS - 1) * DAY_S


def _copy(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    run("cp", "--archive", "--sparse=always", f"{source}/.", str(target))


def _plant(release: Checkout, folder: Path, owner: str, scale: float) -> None:
    environment = os.environ | release.environment | {"PYTHONPATH": f"{release.tree}:{REPOSITORY}"}
    processes = []
    for node in NODES:
        arguments = (folder / node / "data", folder / node / "etc/storage.key", owner, str(scale))
        command = (sys.executable, "-m", "tests.lifetime.production.planting", *arguments)
        processes.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE))
    ends = {process.communicate()[0] for process in processes}
    assert not any(process.returncode for process in processes), "the history was not applied"
    assert len(ends) == 1, f"the nodes stopped with different logs, so build the state again: {ends}"


async def build(release: Checkout, scale: float, folder: Path, logs: Path) -> None:
    """Deploy a release as the manual says, stop it, and add the history to each store."""
    shutil.rmtree(folder, ignore_errors=True)
    site = Site(logs, random.Random(0), release, print_progress, https=True, ca=True, size=Size.PRODUCTION)
    site.is_encrypted = True
    await deploy(site, None)
    key = created_key(await site.run("trimaran keys create --role producer --role consumer --note applications"))
    await replicas_agree(site)
    await site.close()
    for machine in site.members:  # at once and without a handover, so that the logs stay equal
        machine.signal(signal.SIGSTOP)
    for machine in site.members:
        machine.kill()
        _copy(machine.etc, folder / machine.name / "etc")
        _copy(machine.disk.place, folder / machine.name / "data")
    _copy(site.workstation.home / CERTIFICATES, folder / CERTIFICATES)
    _plant(release, folder, key.partition(":")[0], scale)
    (folder / KEYS).write_text(f"{site.key} {key}")


def load(site: Site, release: Checkout, folder: Path) -> str:
    """Give the site its three machines, with `release` installed, and return the applications' key."""
    for node in NODES:
        machine = site.new_machine()
        machine.install(release, is_under_test=True)
        machine.boot(CONFIRMING_UPTIME_S)
        _copy(folder / node / "etc", machine.etc)
        _copy(folder / node / "data", machine.disk.place)
        site.members.append(machine)
    _copy(folder / CERTIFICATES, site.workstation.home / CERTIFICATES)
    site.key, key = (folder / KEYS).read_text().split()
    site.trust(folder / CERTIFICATES / "ca.crt")
    site.is_encrypted = True
    return key


if __name__ == "__main__":
    asyncio.run(build(checkout(sys.argv[1]), float(sys.argv[2]), Path(sys.argv[3]), Path(sys.argv[4])))
