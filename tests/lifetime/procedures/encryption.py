"""Adopting storage encryption, rotating the storage key and the seal key, and starting without the right key."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.lifetime.checks import doctor_reports
from tests.lifetime.machine import CONFIG, DATA, Machine
from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.backups import take_backup
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import may_stop
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation, until_none

PAGE, ADOPT, ROTATE, SEAL = "encryption.md", "Encrypt a running cluster", "Rotate the key", "Rotate the seal key"
STATUS = commands(PAGE, "Check the keys")
NEW_KEY, COPY, RESTART = (
    {heading: commands(PAGE, heading, text) for heading in headings}
    for text, headings in (
        ("new-key", (ADOPT, ROTATE, SEAL)),
        ("scp", (ADOPT, ROTATE, SEAL)),
        ("systemctl", (ADOPT, ROTATE)),
    )
)
REQUIRE = commands(PAGE, ADOPT, "require")
REMOVE_OLD_KEYS = {heading: commands(PAGE, heading, "remove-old-keys") for heading in (ROTATE, SEAL)}
follows(PAGE, ADOPT, steps=3)
follows(PAGE, ROTATE, steps=3)
follows(PAGE, SEAL, steps=4)

NO_WAIT = {" --wait 1m": ""}
POLL_S = 0.1


async def _convert_nodes(site: Site, heading: str) -> None:
    """Give each node the file and restart it, and delete the damaged stores that `status` names."""
    for machine in site.shuffled():
        await site.run(COPY[heading], {"10.0.0.1": machine.address, "n1": machine.name})
        await site.run(RESTART[heading], on=machine)
    await site.ready(*site.members, query="?for=rollout")

    async def remaining_steps() -> str:
        output = await site.run(STATUS, codes=(0, 1))
        for machine in site.members:
            if f"{machine.name} keeps a damaged store" in output:
                await site.run(f"rm -r {DATA}/shard-*/damaged", on=machine, codes=(0, 1))
        return "" if f"{len(site.members)} of {len(site.members)} nodes" in output else output

    await until_none(remaining_steps, "all nodes use the current storage key")


async def adopt_encryption(life: Life) -> None:
    site = life.site
    await site.run(NEW_KEY[ADOPT])
    await _convert_nodes(site, ADOPT)
    await site.run(REQUIRE)
    site.is_encrypted = True


@procedure(weight=4, applies=lambda life: life.site.is_encrypted)
async def rotate_storage_key(life: Life) -> None:
    site, last = life.site, life.site.members[-1]
    await site.run(NEW_KEY[ROTATE])
    for machine in site.members:
        await site.run(f"scp trimaran-certs/storage.key root@{machine.address}:/etc/trimaran/")
    await doctor_reports(site, site.members[0], f"{last.name} stores messages under the old key")
    await site.run(REMOVE_OLD_KEYS[ROTATE], NO_WAIT, codes=(1,))
    await _convert_nodes(site, ROTATE)
    await site.run(REMOVE_OLD_KEYS[ROTATE])


@asynccontextmanager
async def _no_request_fails(site: Site) -> AsyncIterator[None]:
    """Keep sealing a new secret on one node, and opening the stored ones on all, without any retry."""

    async def call(machine: Machine, method: str, path: str, document: object = None) -> dict:
        status, response = await site.call(machine, method, path, document)
        if not 200 <= status < 300:
            raise Violation(f"{method} {path} failed on {machine.name} in a rotation of the seal key: {response}")
        return response

    async def probe() -> None:
        while not is_over.is_set():
            for machine in site.members:
                created = await call(machine, "POST", "/v1/keys", {"roles": ["viewer"]})
                await call(machine, "DELETE", f"/v1/keys/{created['id']}")
                await call(machine, "GET", "/readyz")
            await asyncio.sleep(POLL_S)

    is_over = asyncio.Event()
    probing = asyncio.create_task(probe())
    try:
        yield
    finally:
        is_over.set()
        await probing


@procedure(weight=2)
async def rotate_seal_key(life: Life) -> None:
    """The applications keep their keys and push secrets, and the old key stays in the nodes' files."""
    site = life.site
    await site.ready(*site.members, query="?for=rollout")
    async with _no_request_fails(site):
        (key_id,) = re.findall(r"key is (\w+)", await site.run(NEW_KEY[SEAL]))
        *first, last = site.shuffled()
        for machine in first:
            await site.run(COPY[SEAL], {"10.0.0.1": machine.address})
        await site.run(REMOVE_OLD_KEYS[SEAL], NO_WAIT, codes=(1,))
        if f"seal key {key_id} is current" in await site.run(STATUS):
            raise Violation(f"the new seal key is current, although {last.name} lacks it")
        await site.run(COPY[SEAL], {"10.0.0.1": last.address})
        await site.run(REMOVE_OLD_KEYS[SEAL])
        await life.traffic.progress()
    await take_backup(life)


@procedure(applies=lambda life: life.site.is_encrypted)
async def start_with_wrong_storage_key(life: Life) -> None:
    site, machine = life.site, life.rng.choice(life.site.members)
    await may_stop(site, machine)
    await site.stop(machine)
    listing = f"find {DATA} -printf '%p %s %T@\\n' | sort"
    before = await site.run(listing, on=machine)
    await site.run("trimaran encryption new-key wrong.key", on=machine)
    output = await site.run(f"trimaran serve --config {CONFIG} --storage-key wrong.key", on=machine, codes=(2,))
    if "The data is intact" not in output or await site.run(listing, on=machine) != before:
        raise Violation(f"a wrong storage key changed files, or was not reported: {output}")
    await site.start(machine)
