"""Everyday work: keys, quotas, monitoring, the runbooks' commands, and the settings for a load balancer."""

import tomllib

from tests.lifetime.manual import PAGES, commands, follows, substitute
from tests.lifetime.procedures.deploy import created_key
from tests.lifetime.procedures.life import Life, procedure
from tests.lifetime.procedures.members import restart_nodes
from tests.lifetime.site import Site
from tests.lifetime.violation import Violation
from tests.manual.pages import code_blocks

CREATE_APPLICATION = commands("deploy.md", "5. Connect an application", "keys create")
TRY_APPLICATION = commands("deploy.md", "5. Connect an application", "APP_ID")
MANAGE_KEYS = commands("access-keys.md", "Create, list and revoke keys")
ROTATE_KEY = commands("access-keys.md", "Rotate a key")
AUTHENTICATE = commands("access-keys.md", "Authenticate")
QUOTAS = commands("access-keys.md", "Set a quota")
FIND = "trimaran find order-7\ntrimaran find ada@example.org --queue urgent"
HEALTH = commands("monitoring.md", "Health checks")
DOCTOR = commands("monitoring.md", "Find problems with doctor")
MONITORING = [
    commands("monitoring.md", heading) for heading in ("Watch queues with top", "Prometheus", "Alerts", "Audit log")
]
ALLOW_AGE = commands("monitoring.md", "Stuck work")
FIRST_AID = commands("runbooks.md", "Runbooks")
ADD_DEAD_LETTER_QUEUE = commands("runbooks.md", "TrimaranMessageFailing", "queues set")
INSPECT_OLD_QUEUE = commands("runbooks.md", "TrimaranQueueOld")
INSPECT_MESSAGE = commands("runbooks.md", "TrimaranGroupBlocked")
INSPECT_DEAD_LETTERS = commands("runbooks.md", "TrimaranGivenUp", "reasons")
REDRIVE = commands("runbooks.md", "TrimaranGivenUp", "retry")
EXPORT = commands("definitions.md", "Configuration as code")
PRUNE = commands("definitions.md", "Delete resources")
(BILLING,) = (
    block.text for block in code_blocks(PAGES["definitions.md"].read_text()) if block.text.startswith("scope")
)
follows("tls.md", "Prepare the nodes", steps=2)


@procedure(weight=0.5)
async def manage_and_monitor(life: Life) -> None:
    site = life.site
    key = created_key(await site.run(CREATE_APPLICATION))
    if "first order" not in await site.run(TRY_APPLICATION, {"APP_ID:APP_SECRET": key}):
        raise Violation("the application's first message was not received")
    key_id = {"TRIABCDEFGHIJKLMNOPQ": key.partition(":")[0]}
    await site.run(QUOTAS, key_id)
    await site.run(MANAGE_KEYS, key_id)
    await site.run("rm -rf monitoring")
    for block in (AUTHENTICATE, HEALTH, *MONITORING):
        await site.run(block)
    await site.run(DOCTOR, codes=(0, 1))  # the applications have dead letters
    await site.run(FIND, codes=(0, 1))  # 1 if nothing matches
    await site.run("trimaran queues delete orders --yes")


@procedure(weight=0.5, applies=lambda life: life.site.is_upgraded)
async def replace_keys(life: Life) -> None:
    """A rotation and a deployment with a new key stop nothing. A revocation without either loses nothing."""
    site, name = life.site, f"rotated{life.rng.getrandbits(32)}"
    grants = f"--grant 'manager:{name}*'"
    file = (
        f"[queues.{name}]\n[topics.{name}]\n[topics.{name}.subscriptions.all]\nqueue = '{name}'\n"
        f"[schedules.{name}]\nqueue = '{name}'\ncron = '0 0 1 1 *'\nmessage = {{ body = 'new year' }}"
    )

    async def deploy() -> str:
        key = created_key(await site.run(f"trimaran keys create {grants}"))
        await site.run(f"TRIMARAN_KEY={key} trimaran apply - <<'END'\n{file}\nEND")
        return key.partition(":")[0]

    async def revoke(key_id: str, *, stops: bool) -> None:
        output = await site.run(f"trimaran keys revoke {key_id} 2>&1\ntrimaran topics publish {name} {key_id}")
        has_arrived = key_id in await site.run(f"trimaran message list {name} --json")
        if (output.count("is stopped"), has_arrived) != (2 if stops else 0, not stops):
            raise Violation(f"a revocation has stopped the wrong resources: {output}")

    first = await deploy()
    second = await deploy()
    await revoke(first, stops=False)
    replacements = {"TRIABCDEFGHIJKLMNOPQ": second, "--grant consumer:orders": grants}
    third = created_key(await site.run(ROTATE_KEY, replacements)).partition(":")[0]
    await revoke(second, stops=False)
    await revoke(third, stops=True)
    await site.run(f"trimaran keys adopt subscription:{name}:all\ntrimaran topics publish {name} adopted")
    listed = await site.run(f"trimaran message list {name} --json")
    if not 0 <= listed.find(third) < listed.find('"adopted"'):
        raise Violation(f"an adopted subscription has not delivered its held message first: {listed}")
    output = await site.run(f"trimaran queues delete {name} --yes 2>&1\ntrimaran topics publish {name} unrouted")
    if not all(each in output for each in ("deletes the subscription", "pauses the schedule", "went nowhere")):
        raise Violation(f"a queue's deletion has not taken its subscription and paused its schedule: {output}")
    await site.run(f"trimaran topics delete {name} --yes\ntrimaran schedules delete {name}")


@procedure()
async def apply_definitions(life: Life) -> None:
    """Apply an export of the cluster, and then add and prune a queue in a scope of its own."""
    site, name = life.site, f"defined{life.rng.getrandbits(32)}"
    async with life.traffic.paused():  # the webhook application changes its queue's settings
        output = await site.run(EXPORT)
    if output.count("No changes.") != 2:
        raise Violation(f"the cluster differs from its own export: {output}")
    await site.run(f"echo '[queues.{name}]' | trimaran apply -\ntrimaran send {name} ''")
    await site.run(f"echo 'scope = \"{name}\"' > queues.toml")
    if "deletes 1 message" not in (output := await site.run(PRUNE)):
        raise Violation(f"the plan does not count the message: {output}")
    await site.run(f"trimaran queues show {name}", codes=(1,))
    await share_a_topic(site, name)


async def _prune(site: Site, text: str, expected: str) -> None:
    await site.run(f"cat > queues.toml <<'END'\n{text}\nEND")
    if expected not in (output := await site.run(PRUNE)):
        raise Violation(f"a file has not pruned exactly its own resources: {output}")


async def share_a_topic(site: Site, name: str) -> None:
    """Two teams and a program share a cluster, and neither team's file prunes the resources of the others."""
    topic = f"{name}-shop-events"
    shop = f'scope = ["{name}-shop-*"]\n[topics.{topic}]'
    billing = substitute(BILLING, {"billing-": f"{name}-billing-", "shop-events": topic})
    tasks, headers = f"/v1/queues/{name}-shop-tasks", {"Trimaran-Owner": "program"}
    async with site.http.put(site.url(site.members[0]) + tasks, json={}, headers=headers) as response:
        if not response.ok:
            raise Violation(f"a program cannot create its queue: {await response.text()}")
    for text, expected in ((shop, "0 to delete"), (billing, "0 to delete"), (shop, "No changes.")):
        await _prune(site, text, expected)
    platform = f'scope = ["{name}-platform-*", "{name}-shop-*"]'
    quota = f'{platform}\n[quotas."{name}-shop-*"]\nqueues = 9'
    for text, expected in ((quota, "0 to delete"), (shop, "No changes."), (platform, "1 to delete")):
        await _prune(site, text, expected)
    await site.run(f"trimaran topics delete {topic} --yes")
    for queue in ("shop-tasks", "billing-orders"):
        await site.run(f"trimaran queues delete {name}-{queue} --yes")


@procedure(weight=0.5)
async def follow_runbooks(life: Life) -> None:
    """Inspect a queue whose seventh message fails, and redrive its dead letters."""
    site, client = life.site, life.traffic.client
    name = f"orders{life.rng.getrandbits(32)}"
    queue = {"orders": name}
    await site.run(FIRST_AID, {FIRST_AID.splitlines()[0]: ""}, codes=(0, 1))
    await client.request("PUT", f"/v1/queues/{name}", {})
    sent = await client.request("POST", f"/v1/queues/{name}/messages", {"messages": [{"body": ""}] * 8})
    seventh = sent["messages"][6]["message_id"]  # ids do not start at 1 in a restored cluster
    for block in (INSPECT_OLD_QUEUE, INSPECT_MESSAGE):
        await site.run(block, queue | {" 7": f" {seventh}"})
    await site.run(ADD_DEAD_LETTER_QUEUE, queue)
    for _ in range(10):
        received = await client.request("POST", f"/v1/queues/{name}/receive", {"max": 8})
        receipts = [each["receipt"] for each in received["messages"]]
        nack = {"receipts": receipts, "reason": "GatewayTimeout", "delay_ms": 0}
        await client.request("POST", f"/v1/queues/{name}/nack", nack)
    await site.run(INSPECT_DEAD_LETTERS, queue)
    await site.run(REDRIVE, queue | {" 7": f" {(await client.listing(f'{name}-dead'))[6].id}"})
    if len(returned := await client.listing(name)) != 8:
        raise Violation(f"{len(returned)} of 8 dead letters returned to their queue")
    for each in (name, f"{name}-dead"):
        await client.request("DELETE", f"/v1/queues/{each}")
    await _retry_and_delete_by_task(life, f"{name}-nightly")


async def _retry_and_delete_by_task(life: Life, name: str) -> None:
    """In a queue with a long age, retry the failed jobs of one task, and delete those of another."""
    site, client = life.site, life.traffic.client
    await site.run(ALLOW_AGE, {"ledger": name})
    calls = [{"body_json": {"task": task, "arguments": {}}} for task in ("book", "remind") * 3]
    await client.request("POST", f"/v1/queues/{name}/messages", {"messages": calls})
    received = await client.request("POST", f"/v1/queues/{name}/receive", {"max": len(calls), "lease_ms": 3_600_000})
    nack = {"receipts": [each["receipt"] for each in received["messages"]], "delay_ms": 86_400_000}
    await client.request("POST", f"/v1/queues/{name}/nack", nack)
    await site.run(f"trimaran message retry {name} --task book --yes")
    await site.run(f"trimaran message delete {name} --task remind --state retrying --yes")
    received = await client.request("POST", f"/v1/queues/{name}/receive", {"max": 1, "wait_ms": 20_000})
    if not received["messages"] or len(await client.listing(name)) != 3:
        raise Violation("the jobs of one task were not retried, or those of the other were not deleted")
    await client.request("DELETE", f"/v1/queues/{name}")


@procedure(weight=0.5)
async def prepare_for_load_balancer(life: Life) -> None:
    blocks = code_blocks(PAGES["tls.md"].read_text())
    (settings,) = (tomllib.loads(block.text) for block in blocks if block.language == "toml")
    for machine in life.site.members:
        machine.configure(**settings)
    await restart_nodes(life)
