"""Certificates, access keys, the seal key and the SNS signing key."""

import asyncio
import re
import ssl

from tests.lifetime.machine import Machine
from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.backups import stop_backups
from tests.lifetime.procedures.deploy import created_key
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import restart_nodes
from tests.lifetime.site import Site
from tests.lifetime.violation import until_none

RENEW = commands("tls.md", "Renew a certificate")
CREATE_CA = commands("tls.md", "Rotate the CA", "certs init")
ISSUE = commands("tls.md", "Rotate the CA", "certs issue")
RETIRE_CA = commands("tls.md", "Rotate the CA", "mv ")
RESET_ADMIN_KEY = commands("recovery.md", "Lost admin key")
CREATE_SEAL_KEY = commands("recovery.md", "Lost seal key", "keys seal-key")
RESET_SEAL_KEY = commands("recovery.md", "Lost seal key", "--seal-key-lost")
ROTATE_SIGNING_KEY = commands("administration-details.md", "Rotate the SNS signing key")
follows("tls.md", "Rotate the CA", steps=5)
follows("recovery.md", "Lost seal key", steps=5)


def _reloads(machine: Machine) -> int:
    return machine.node.log.read_text(errors="replace").count("certificates reloaded")


async def _install(site: Site, files: dict[Machine, str]) -> None:
    """Copy files to the nodes, and wait for the log line that the manual names."""
    before = {machine: _reloads(machine) for machine in files}
    for machine, paths in files.items():
        await site.run(f"scp {paths} root@{machine.address}:/etc/trimaran/")

    async def waiting() -> list[str]:
        return [machine.name for machine in files if _reloads(machine) == before[machine]]

    await until_none(waiting, "the nodes reload their certificates")


async def _serves(site: Site, folder: str) -> None:
    """Wait until each node presents the certificate in the workstation's folder to clients."""

    async def outdated() -> list[str]:
        found = []
        for machine in site.members if site.has_https else ():
            served = await asyncio.to_thread(ssl.get_server_certificate, (machine.address, 7700))
            if served != (site.workstation.home / folder / machine.name / "node.crt").read_text():
                found.append(machine.name)
        return found

    await until_none(outdated, "the nodes serve their new certificates")


@procedure(applies=lambda life: life.site.has_ca)
async def renew_certificates(life: Life) -> None:
    for machine in life.site.shuffled():
        await life.site.run(RENEW, {"n1": machine.name, "10.0.0.1": machine.address})
    await _serves(life.site, "trimaran-certs")


@procedure(applies=lambda life: life.site.has_ca)
async def rotate_ca(life: Life) -> None:
    site, new = life.site, life.site.workstation.home / "new"
    await site.run(CREATE_CA)
    await site.run("mkdir -p both; cp new/both.crt both/ca.crt")
    site.trust(new / "both.crt")
    await _install(site, dict.fromkeys(site.members, "both/ca.crt"))
    await site.run(ISSUE, {"n1 n2 n3": " ".join(machine.name for machine in site.members)})
    await _install(site, {each: f"new/{each.name}/node.key new/{each.name}/node.crt" for each in site.members})
    await _serves(site, "new")
    site.trust(new / "ca.crt")
    await _install(site, dict.fromkeys(site.members, "new/ca.crt"))
    await restart_nodes(life)
    await site.run(f"rm -rf old-certs\n{RETIRE_CA}")


@procedure(applies=lambda life: not life.site.has_ca)
async def switch_to_ca(life: Life) -> None:
    """Restart the nodes one at a time with certificates from a CA, in place of those derived from the seal key."""
    site = life.site
    await stop_backups(site)
    for machine in site.shuffled():
        await site.stop(machine)
        files = {"ca": "ca.crt", "cert": "node.crt", "key": "node.key"}
        machine.configure(tls={setting: f"/etc/trimaran/{name}" for setting, name in files.items()})
        await site.start(machine)
    site.has_ca = True


@procedure(weight=0.5)
async def reset_admin_key(life: Life) -> None:
    site, lost = life.site, life.site.key
    async with life.traffic.paused():  # idempotency keys are scoped to the access key
        site.use_key(created_key(await site.run(RESET_ADMIN_KEY, on=life.rng.choice(site.members))))
        lost_id, new_id = (key.partition(":")[0] for key in (lost, site.key))
        successor = f" --successor {new_id}" if site.is_upgraded else ""
        await site.run(f"trimaran keys list\ntrimaran keys revoke {lost_id}{successor}")


@procedure(weight=0.5)
async def replace_seal_key(life: Life) -> None:
    site, machine = life.site, life.rng.choice(life.site.members)
    async with life.traffic.paused():
        await stop_backups(site)
        await site.stop(*site.members)
        await site.run(
            f"rm -f seal.key\n{CREATE_SEAL_KEY}\nfind trimaran-certs -name seal.key -exec cp seal.key {{}} \\;"
        )
        for each in site.members:
            await site.run(f"scp seal.key root@{each.address}:/etc/trimaran/")
        site.use_key(created_key(await site.run(RESET_SEAL_KEY, on=machine)))
        await site.start(*site.members)
        replaced = machine.disk.place / "replaced-keys.json"

        async def is_missing() -> bool:
            return not replaced.exists()

        await until_none(is_missing, f"{machine.name} writes the new secrets")
        replaced.unlink()
        await site.ready(*site.members)
        life.backups.clear()
        site.seal_key_number += 1


@procedure(weight=0.5)
async def rotate_signing_key(life: Life) -> None:
    site = life.site

    async def rotate(flags: str = "") -> str:
        return re.findall(r"/\S+\.pem", await site.run(f"{ROTATE_SIGNING_KEY.strip()} {flags}"))[0]

    dropped, replaced, current = await rotate(), await rotate("--drop-old"), await rotate()

    async def wrong() -> list[tuple[str, str]]:
        return [
            (machine.name, path)
            for machine in site.members
            for path, status in ((dropped, 404), (replaced, 200), (current, 200))
            if (await site.call(machine, "HEAD", path))[0] != status
        ]

    await until_none(wrong, "the nodes serve the current and the replaced certificate, but not the dropped one")
