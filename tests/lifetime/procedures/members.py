"""Restarting, unplugging, adding, replacing and removing nodes, replacing disks, and changing addresses."""

from tests.lifetime.checks import doctor_reports
from tests.lifetime.machine import Machine
from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.deploy import EXAMPLE_NODES, copy_files, node_list, start_nodes
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.site import Site
from tests.lifetime.violation import until_none

PAGE = "membership.md"
DETAILS = "maintenance-details.md"
SHOW = commands(PAGE, "Change and grow a cluster")
MAY_STOP = commands(PAGE, "Restart a node")
CREATE_FILES = commands(PAGE, "Add a node", "init")
ADD = commands(PAGE, "Add a node", "cluster add")
REPLACE = commands(PAGE, "Replace a node")
REMOVE = commands(PAGE, "Remove a node", without="drain")
MOVE = commands(DETAILS, "Change a node's address")
DRAIN_AND_REMOVE = commands(PAGE, "Remove a node", "drain")
REBUILD = commands(DETAILS, "Rebuild a machine at the same address")
follows(PAGE, "Add a node", steps=4)
follows(PAGE, "Replace a disk", steps=3)

NODES_MAX = 5


async def may_stop(site: Site, machine: Machine) -> None:
    await site.run(MAY_STOP, {"n2": machine.name})


async def leaders(site: Site, among: list[Machine]) -> list[Machine]:
    """Wait until each shard's leader is one of these machines, and return the leaders in the order of the shards."""
    names: list[str | None] = []

    async def obstacle() -> object:
        status, cluster = await site.call(among[0], "GET", "/v1/cluster")
        if status != 200:
            return status, cluster
        names[:] = [shard.get("leader") for shard in cluster["shards"]]
        return set(names) - {machine.name for machine in among}

    await until_none(obstacle, "every shard has a reachable leader")
    return list(map(site.member, names))


@procedure()
async def restart_nodes(life: Life) -> None:
    site = life.site
    for machine in site.shuffled():
        await may_stop(site, machine)
        await site.stop(machine)
        await site.start(machine)


@procedure()
async def unplug_leader(life: Life) -> None:
    """The machine of a shard's leader loses its network, and returns once all shards have leaders on other nodes."""
    site = life.site
    machine = life.rng.choice(await leaders(site, site.members))
    others = [each for each in site.members if each is not machine]
    await may_stop(site, machine)
    with machine.unplugged():
        await leaders(site, others)
        await doctor_reports(site, others[0], f"{machine.name} is unreachable")
    await site.ready(machine)


async def _prepare_node(site: Site, address: str = "") -> Machine:
    machine = site.new_machine(address)
    listed = {f"{EXAMPLE_NODES} n4=10.0.0.4": node_list([*site.members, machine]), "--add n4": f"--add {machine.name}"}
    await site.run(CREATE_FILES, listed)
    await copy_files(site, machine)
    return machine


@procedure(applies=lambda life: len(life.site.members) < NODES_MAX)
async def add_node(life: Life) -> None:
    site = life.site
    machine = await _prepare_node(site)
    await start_nodes(site, machine)
    await site.run(ADD, {"n4": machine.name, "10.0.0.4:7800": machine.raft})
    site.members.append(machine)
    site.update_peers()


async def grow_to(life: Life, count: int) -> None:
    while len(life.site.members) < count:
        await add_node(life)


@procedure(weight=1.5)
async def replace_node(life: Life) -> None:
    site = life.site
    old, is_dead = life.rng.choice(site.members), life.rng.random() < 0.6
    if is_dead:
        old.kill()
        await doctor_reports(site, next(each for each in site.members if each is not old), f"{old.name} is unreachable")
    machine = await _prepare_node(site)
    await start_nodes(site, machine)
    site.members.remove(old)
    await site.run(REPLACE, {"n2": old.name, "n5": machine.name, "10.0.0.5:7800": machine.raft})
    site.destroy(old)
    site.release_addresses(old)
    site.members.append(machine)
    site.update_peers()


@procedure(applies=lambda life: life.has_shards and len(life.site.members) == 3)
async def rebuild_machine(life: Life) -> None:
    """A machine is lost, and rebuilt at its old address under a new name."""
    site, old = life.site, life.rng.choice(life.site.members)
    await may_stop(site, old)
    site.destroy(old)
    await doctor_reports(site, site.members[0], f"{old.name} is unreachable")
    machine = await _prepare_node(site, old.address)
    await start_nodes(site, machine)
    await site.run(REBUILD, {"n3": old.name, "n5": machine.name, "10.0.0.3:7800": machine.raft})
    site.members.append(machine)
    site.update_peers()


@procedure(weight=2, applies=lambda life: len(life.site.members) > 3)
async def remove_node(life: Life) -> None:
    site = life.site
    machine = life.rng.choice(site.members)
    site.members.remove(machine)
    if life.has_shards:
        await site.run(DRAIN_AND_REMOVE, {"n4": machine.name})
    else:
        await site.run(REMOVE, {"n3": machine.name})
    await site.stop(machine)
    site.destroy(machine)
    site.release_addresses(machine)
    site.update_peers()
    await site.run(SHOW, codes=(0, 1))  # 1 while a node is still catching up


@procedure(weight=3)
async def replace_disks(life: Life) -> None:
    """Replace one node's disk after another, each as soon as the previous node is ready."""
    site = life.site
    await may_stop(site, (machines := site.shuffled())[0])
    for machine in machines:
        if life.rng.random() < 0.3:  # otherwise the machine is switched off, which gives the others no time
            await site.stop(machine)
        machine.replace_disk()
        await site.start(machine)
        await site.ready(machine)


@procedure(weight=2)
async def change_addresses(life: Life) -> None:
    """Move one node, or the whole cluster at once."""
    site = life.site
    moved = site.shuffled()[: life.rng.choice((1, NODES_MAX, NODES_MAX))]
    if len(moved) == 1:
        await may_stop(site, moved[0])
    await site.stop(*moved)
    for machine in moved:
        await machine.stop_backup()
        machine.change_address(site.new_address())
        machine.configure(raft=machine.raft)
        files = " ".join(f"trimaran-certs/{machine.name}/node.{kind}" for kind in ("key", "crt"))
        await site.run(
            f"trimaran certs issue {machine.name} --replace --host {machine.address}\n"
            f"scp {files} root@{machine.address}:/etc/trimaran/"
        )
    site.update_peers()
    await site.start(*moved)
    await site.ready(*moved if len(moved) > 1 else ())
    for machine in moved:
        await site.run(MOVE, {"n2": machine.name, "10.0.1.2:7800": machine.raft})
