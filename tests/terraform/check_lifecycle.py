"""Real OpenTofu or Terraform against a real node. `make test-terraform` runs this file; `make test` does not."""

from __future__ import annotations

import json
from pathlib import Path

from tests.processes.nodes import LONG_TIMEOUTS, Cluster
from tests.terraform.tools import Terraform

HERE = Path(__file__).parent
SOURCES = (*(HERE.parent.parent / "examples" / "terraform").glob("*.tf"), HERE / "variants.tf")
APPLY = ("-auto-approve", "-parallelism=20")
CHANGES = ("-var=changed=true", "-var=max_receives=7", '-var=regions=["eu","us"]', '-var=tags={team="billing"}')


async def names(cluster: Cluster, kind: str) -> set[str]:
    return {each[kind] for each in (await cluster.ok("n1", "GET", f"/v1/{kind}s"))[f"{kind}s"]}


async def invoices(cluster: Cluster) -> tuple[int, dict[str, str], list[str]]:
    """Return the values that the example's variables control, as the native API reports them."""
    settings = (await cluster.ok("n1", "GET", "/v1/queues/invoices"))["settings"]
    subscriptions = (await cluster.ok("n1", "GET", "/v1/topics/orders/subscriptions"))["subscriptions"]
    (policy,) = [each["filter"] for each in subscriptions if each["queue"] == "invoices"]
    policy = json.loads(policy) if isinstance(policy, str) else policy
    return settings["attempts_max"], settings["tags"], policy["region"]


async def test_terraform_creates_changes_and_destroys_queues_and_topics(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, LONG_TIMEOUTS) as cluster:
        terraform = Terraform(tmp_path, cluster.nodes["n1"].url, *SOURCES)
        await terraform.run("init")

        await terraform.run("apply", *APPLY)
        assert await names(cluster, "queue") == {"invoices", "invoices-failed", "ledger.fifo", "tuned", "fast.fifo"}
        assert await names(cluster, "topic") == {"orders", "payments.fifo", "tuned", "fast.fifo"}
        assert await invoices(cluster) == (5, {"team": "shop", "stage": "trial"}, ["eu"])
        assert "No changes." in await terraform.run("plan")

        assert "0 added, 11 changed, 0 destroyed" in await terraform.run("apply", *APPLY, *CHANGES)
        assert await invoices(cluster) == (7, {"team": "billing"}, ["eu", "us"])
        assert "No changes." in await terraform.run("plan", *CHANGES)

        await terraform.run("destroy", *APPLY, *CHANGES)
        assert await names(cluster, "queue") == await names(cluster, "topic") == set()
