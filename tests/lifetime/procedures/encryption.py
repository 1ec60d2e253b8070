"""Adopting storage encryption, rotating its key, and starting without it."""

import tomllib

from tests.lifetime.checks import doctor_reports
from tests.lifetime.machine import CONFIG, DATA
from tests.lifetime.manual import PAGES, commands, follows
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import may_stop, restart_nodes
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation, until_none
from tests.manual.pages import code_blocks
from tests.releases.checkout import WORKING_TREE

PAGE, FILE = "encryption.md", "trimaran-certs/storage.key"
NEW_KEY = commands(PAGE, "Encrypt a running cluster", "new-key")
STATUS = commands(PAGE, "Encrypt a running cluster", "status")
REMOVE_OLD_KEYS = commands(PAGE, "Rotate the key")
follows(PAGE, "Encrypt a running cluster", steps=4)
follows(PAGE, "Rotate the key", steps=3)


async def _distribute(site: Site) -> None:
    for machine in site.members:
        await site.run(f"scp {FILE} root@{machine.address}:/etc/trimaran/")


async def _convert_nodes(life: Life) -> None:
    """Restart every node, and delete the damaged stores that `status` names."""
    site = life.site
    await restart_nodes(life)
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
    (setting,) = (block.text for block in code_blocks((PAGES / PAGE).read_text()) if block.language == "toml")
    await site.run(NEW_KEY)
    await _distribute(site)
    for machine in site.members:
        machine.configure(**tomllib.loads(setting))
    await _convert_nodes(life)
    site.is_encrypted = True


@procedure(weight=4, applies=lambda life: life.site.is_encrypted)
async def rotate_storage_key(life: Life) -> None:
    site = life.site
    await site.run(NEW_KEY)
    await _distribute(site)
    await doctor_reports(site, site.members[0], f"{site.members[-1].name} stores messages under the old key")
    await site.run(REMOVE_OLD_KEYS, codes=(1,))
    await _convert_nodes(life)
    await site.run(REMOVE_OLD_KEYS)
    await _distribute(site)


@procedure(applies=lambda life: life.site.is_encrypted)
async def start_with_wrong_storage_key(life: Life) -> None:
    site, machine = life.site, life.rng.choice(life.site.members)
    await may_stop(site, machine)
    await site.stop(machine)
    listing = f"find {DATA} -printf '%p %s %T@\\n' | sort"
    before = await site.run(listing, on=machine)
    await site.run("trimaran encryption new-key wrong.key", on=machine)
    output = await site.run(
        f"trimaran serve --config {CONFIG} --storage-key wrong.key",
        on=machine,
        codes=(2 if site.release is WORKING_TREE else 1,),
    )
    if "The data is intact" not in output or await site.run(listing, on=machine) != before:
        raise Violation(f"a wrong storage key changed files, or was not reported: {output}")
    await site.start(machine)
