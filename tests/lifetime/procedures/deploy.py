"""Deploying a cluster, and preparing further machines."""

import asyncio
import re

from tests.chaos.network import HTTP_PORT, HUB
from tests.lifetime.machine import MIB, Machine, Size
from tests.lifetime.manual import commands
from tests.lifetime.site import Site, level_of
from tests.releases.checkout import Checkout
from trimaran.storage.levels import ENCRYPTION_LEVEL, GRANTS_LEVEL, PUSH_LEVEL

PAGE = "deploy.md"
CREATE_FILES = commands(PAGE, "2. Create and copy the nodes' files")
(INIT,) = (line for line in CREATE_FILES.splitlines() if line.startswith("trimaran init"))
START = commands(PAGE, "3. Start the nodes")
CREATE_KEY = commands(PAGE, "4. Create the admin key", "keys create")
SHOW_CLUSTER = commands(PAGE, "4. Create the admin key", "export")
CHOOSE_KEY = commands("access-keys.md", "Configure the first key")

SETTINGS = {
    "store_bytes_max": 128 * MIB,  # which makes log files of 1 MiB
    "room_reserve_bytes": 32 * MIB,  # every release knows this name
    "scrub_interval_ms": 10_000,
}
EARLIER_RESERVE_BYTES = 16 * MIB
"""The smallest allowed. With it, earlier releases seldom compact, so they leave that to the release under test."""
EXAMPLE_NODES = "n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3"


def created_key(output: str) -> str:
    return re.findall(r"TRIMARAN_KEY=(\S+)", output)[0]


def node_list(machines: list[Machine]) -> str:
    return " ".join(f"{machine.name}={machine.address}" for machine in machines)


def _settings(site: Site) -> dict[str, int | None]:
    return dict.fromkeys(SETTINGS) if site.is_large else SETTINGS


def _allow_calls(site: Site, machine: Machine) -> None:
    """Let the node call the workstation's push endpoints and issuer. Earlier releases reject the settings."""
    if site.size is Size.PRODUCTION:
        return
    level = level_of(machine.release)
    machine.configure(oidc=site.issuer.settings if level >= GRANTS_LEVEL else None)
    machine.configure(
        push_allow=f"{HUB}/32" if level >= PUSH_LEVEL else None, push_response_bytes=256 if level > PUSH_LEVEL else None
    )


def adapt_settings(site: Site, machine: Machine) -> None:
    """Add the run's settings to the file that `trimaran init` wrote."""
    machine.configure(**_settings(site))
    _allow_calls(site, machine)
    if not site.has_https:
        machine.configure(https=None, plain_http=True)
    if not site.has_ca:
        machine.configure(tls=None)


def install(site: Site, machine: Machine, earlier: Checkout | None = None) -> None:
    """Install the release under test, or an earlier one."""
    machine.install(earlier or site.release, is_under_test=earlier is None)
    machine.configure(**_settings(site) | ({"room_reserve_bytes": EARLIER_RESERVE_BYTES} if earlier else {}))
    _allow_calls(site, machine)


async def copy_files(site: Site, machine: Machine) -> None:
    await site.run(f"scp trimaran-certs/{machine.name}/* root@{machine.address}:/etc/trimaran/")
    adapt_settings(site, machine)


async def prepare_cluster(site: Site, init: str = INIT) -> None:
    """Give three new machines the files of a new cluster, and point the clients at them."""
    site.members[:] = machines = [site.new_machine() for _ in range(3)]
    flag = " --unencrypted" if level_of(site.release) >= ENCRYPTION_LEVEL and not site.is_encrypted else ""
    replacements = {INIT: init.strip().replace(EXAMPLE_NODES, node_list(machines) + flag)}
    for number, machine in enumerate(machines, 1):
        replacements |= {f"/n{number}/": f"/{machine.name}/", f"@10.0.0.{number}": f"@{machine.address}"}
    await site.run(CREATE_FILES, replacements)
    site.trust(site.workstation.home / "trimaran-certs/ca.crt")
    for machine in machines:
        adapt_settings(site, machine)


async def start_nodes(site: Site, *machines: Machine) -> None:
    await asyncio.gather(*(site.run(START, on=machine) for machine in machines))


async def _start_with_key_and_definitions(site: Site) -> None:
    """Let all nodes create the first key and a queue at once. They keep those settings until their next start."""
    await site.run(f"{CHOOSE_KEY}\necho '[queues.at-start]' > start.toml")
    site.use_key((site.workstation.home / "admin.key").read_text().strip())
    for machine in site.members:
        await site.run(f"scp admin.key start.toml root@{machine.address}:/etc/trimaran/")
        machine.configure(admin_key_file="/etc/trimaran/admin.key", apply="/etc/trimaran/start.toml")
    await start_nodes(site, *site.members)
    await site.run("trimaran ready --wait 60s\ntrimaran queues show at-start")
    await site.ready(*site.members)
    await site.run("trimaran queues delete at-start --yes")
    for machine in site.members:
        machine.configure(admin_key_file=None, apply=None)


async def deploy(
    site: Site, release: Checkout | None, *, knows_plain_http: bool = True, configures_key: bool = False
) -> None:
    """Deploy the release under test, or an earlier release that is to be upgraded."""
    await prepare_cluster(site)
    for machine in site.members if release else ():
        install(site, machine, release)
        machine.configure(raft=machine.raft, http=f"0.0.0.0:{HTTP_PORT}")  # older releases do not know `*`
        if not knows_plain_http:
            machine.configure(plain_http=None)
    if configures_key and not release and level_of(site.release) > PUSH_LEVEL:
        await _start_with_key_and_definitions(site)
    else:
        await start_nodes(site, *site.members)
        await site.ready(*site.members)
        first = site.members[0]
        first.install(site.release, is_under_test=True)  # the manual describes the commands of today
        site.use_key(created_key(await site.run(CREATE_KEY, on=first)))
        first.install(release or site.release, is_under_test=not release)
    await site.run(SHOW_CLUSTER, {"ID:SECRET": site.key}, codes=(0, 1) if release else (0,))
    site.is_upgraded, site.level = not release, level_of(release or site.release)
