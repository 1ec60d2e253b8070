"""Keys that trust the OIDC issuer, an outage of that issuer, and a change of its signing key."""

import re

from tests.lifetime.checks import doctor_finds, doctor_is_silent
from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import may_stop
from tests.lifetime.violation import Violation, until_none
from tests.lifetime.workloads import Federated

PAGE = "access-keys.md"
TRUST = commands(PAGE, "Trust an issuer")
EXCHANGE = commands(PAGE, "Use a temporary key")
TRUST_UNKNOWN_ISSUER = commands(PAGE, "Trusts")
CREATE_SUBSCRIBER = commands(PAGE, "Subscribe to another team's topic")
EDIT = commands(PAGE, "Edit a key")
follows(PAGE, "Trust an issuer", steps=3)


def _key_id(output: str) -> str:
    return re.search(r"\bTRI[A-Z0-9]{17}\b", output)[0]


async def _exchanges(life: Life, goal: str, statuses: dict, token: str = "") -> None:
    """Wait until an exchange has the status that is given for each machine."""
    worker = life.traffic.application(Federated).worker

    async def unexpected() -> dict[str, int]:
        found = {machine: (await worker.exchange(machine, token))[0] for machine in statuses}
        # A node refuses a token with 429 instead of 401 if it has fetched the signing keys within ten seconds.
        wrong = [
            machine for machine, status in found.items() if (401 if status == 429 else status) != statuses[machine]
        ]
        return {machine.name: found[machine] for machine in wrong}

    await until_none(unexpected, goal)


async def _edit(life: Life, key_id: str, as_workload: str) -> None:
    """Narrow a trust and widen it again. Then edit the key of the running workload, which must not notice."""
    site, wide, narrow = life.site, "corp:sub=billing", "'corp[sub=billing][ref=main]'"
    await site.run(EDIT.replace(_key_id(EDIT), key_id))
    for old, new, codes in ((wide, narrow, range(1, 256)), (narrow, wide, range(1))):
        await site.run(f"trimaran keys set {key_id} --remove-trust {old} --add-trust {new}")
        await site.run(f"{as_workload}trimaran queues list", codes=codes)
    running = life.traffic.application(Federated).worker.key_id
    await site.run(f"trimaran keys set {running} --add-grant monitor:queues/refunds --add-trust corp:sub=refunds")
    await life.traffic.progress()


@procedure(weight=0.5)
async def trust_workload(life: Life) -> None:
    """Create the manual's keys, use a token with curl and the command, edit and revoke. The nodes have the issuer."""
    site, token_file = life.site, life.site.workstation.home / "token"
    await doctor_is_silent(site)
    key_id = _key_id(await site.run(TRUST))
    token_file.write_text(site.issuer.token("billing", site.clocks.wall_s()))
    as_workload = f"unset TRIMARAN_KEY; export TRIMARAN_KEY_ID={key_id} TRIMARAN_TOKEN_FILE={token_file}\n"
    if "corp:billing" not in (output := await site.run(as_workload + EXCHANGE)):
        raise Violation(f"the exchange does not name the holder: {output}")
    await site.run(f"{as_workload}trimaran queues list")
    await _edit(life, key_id, as_workload)
    await site.run(f"trimaran keys revoke {key_id}")
    for block in (TRUST_UNKNOWN_ISSUER, CREATE_SUBSCRIBER):
        await site.run(f"trimaran keys revoke {_key_id(await site.run(block))}")
    await site.run(f"{as_workload}trimaran queues list", codes=range(1, 256))


@procedure(weight=0.5)
async def lose_issuer(life: Life) -> None:
    """A node restarts during the outage. It accepts the temporary keys that the others continue to issue."""
    site, restarted = life.site, life.rng.choice(life.site.members)
    all_issue = dict.fromkeys(site.members, 201)
    await _exchanges(life, "all nodes have the signing keys", all_issue)
    site.issuer.server.is_down = True
    await may_stop(site, restarted)
    await site.stop(restarted)
    await site.start(restarted)
    await site.ready(restarted)
    await doctor_finds(site, restarted, "issuer-unreachable", about=restarted)
    await _exchanges(life, "only the restarted node lacks the signing keys", all_issue | {restarted: 503})
    await life.traffic.progress()
    site.issuer.server.is_down = False
    await _exchanges(life, "all nodes issue temporary keys again", all_issue)


@procedure(weight=0.5)
async def rotate_issuer_key(life: Life) -> None:
    """The issuer keeps publishing its old key, or withdraws it at once as it would after a leak."""
    site, keeps_old_keys = life.site, life.rng.random() < 0.5
    old_token = life.traffic.application(Federated).worker.token()
    site.issuer.rotate(keeps_old_keys=keeps_old_keys)
    await _exchanges(life, "all nodes have the new signing key", dict.fromkeys(site.members, 201))
    statuses = dict.fromkeys(site.members, 201 if keeps_old_keys else 401)
    await _exchanges(life, "an old token is valid as long as its key is published", statuses, old_token)
