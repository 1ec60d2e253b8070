"""Growing into shards, and placing them by hand."""

from tests.lifetime.manual import commands, follows
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import add_node, grow_to
from trimaran.storage.subscription_queues import is_subscription_queue

PAGE = "membership.md"
DETAILS = "maintenance-details.md"
BALANCE = commands(PAGE, "Grow a cluster")
SHOW = commands(PAGE, "See the shards")
ASSIGN = commands(PAGE, "Families")
ENABLE, SPLIT, MOVE = commands(DETAILS, "Place shards by hand").splitlines()
follows(PAGE, "Grow a cluster", steps=2)

SHARDS_MAX = 4
"""The number of data shards from which a run makes no further split by hand. Each costs three processes."""


@procedure(weight=0, applies=lambda life: not life.has_shards)  # a run with shards begins with it
async def enable_shards(life: Life) -> None:
    nodes = [machine.name for machine in life.site.shuffled()[:3]]
    await life.site.run(ENABLE, {"n1,n2,n3": ",".join(nodes)})
    life.has_shards = True


@procedure(applies=lambda life: life.has_shards and len(life.site.members) == 3)
async def grow_and_balance(life: Life) -> None:
    await add_node(life)
    await life.site.run(BALANCE)
    await life.site.run(SHOW)


@procedure(weight=2, applies=lambda life: life.has_shards)
async def place_shards(life: Life) -> None:
    """Split off some families, assign unused names, and move a replica."""
    site, rng = life.site, life.rng
    families = (await site.get("/v1/shards/families"))["families"]
    parent = rng.choice(families)["shard"]
    siblings = sorted(each["names"] for each in families if each["shard"] == parent)
    if len(siblings) > 1 and len(await site.placement()) < SHARDS_MAX:
        names = [name for family in rng.sample(siblings, len(siblings) // 2) for name in family]
        names = [name for name in names if not is_subscription_queue(name)]  # those follow their topics
        nodes = ",".join(machine.name for machine in site.shuffled()[:3])
        split = {"'shop-*' 'billing*'": " ".join(names), "n4,n5,n6": nodes}
        await site.run(SPLIT, split)
        await site.run(SPLIT, split | {" --dry-run": ""})
        newest = max(await site.placement())
        await site.run(ASSIGN, {"audit*": f"audit{rng.getrandbits(32)}*", "--to 2": f"--to {newest}"})
    if rng.random() < 0.5:
        await grow_to(life, 4)
        shard, nodes = rng.choice(sorted((await site.placement()).items()))
        if free := [machine.name for machine in site.members if machine.name not in nodes]:
            await site.run(MOVE, {"move 2": f"move {shard}", "n4": rng.choice(nodes), "n7": rng.choice(free)})
