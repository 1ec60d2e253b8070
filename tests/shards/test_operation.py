"""Metrics, readiness, problems, digests, scrubs and resyncs cover every shard. No processes are started."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from tests.api.fake_client import FakeClient, Gateway, gateway
from tests.api.validated_requests import ask
from tests.shards.offline import MAP, REPLICAS, STEPS, OfflineRouter, sharded_gateway
from trimaran.api.monitoring.metrics import routes
from trimaran.api.native.overview.flow_history import ALL_QUEUES, STEP_S, FlowHistory
from trimaran.api.native.overview.flow_recorder import FlowRecorder
from trimaran.api.native.problems.stuck import StuckWork
from trimaran.cli.top.readings import Readings
from trimaran.cli.top.screen import View, draw
from trimaran.cluster.diagnosis.rollout import LEADERLESS_TIMEOUT_S, StartupGate, UnreadyReplica
from trimaran.cluster.network.wire import ResyncRequest, ScrubReport, ScrubRequest
from trimaran.node.service_state import ServiceState
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.shards.operations import BeginSplit, EndSplit, Fence
from trimaran.storage.operations.stuck import FailingSchedule
from trimaran.storage.records.shards import Change, Step, Task
from trimaran.storage.settings import QueueSettings

Sharded = tuple[Gateway, OfflineRouter]
SPLIT = Change(4, Task("split", 1, 4, ("bill*",), ("n1",)), {"n1.4.4": 14})


@pytest.fixture
async def sharded(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Sharded]:
    monkeypatch.setattr(routes, "FRESH_S", 0.0)
    async with sharded_gateway() as both:
        yield both


class Samples(list):
    def by(self, name: str, *labels: str) -> dict[str, float]:
        """Return the values of one metric by some labels, which must tell its samples apart."""
        found = [(" ".join(map(each.labels.get, labels)), each.value) for each in self if each.name == name]
        assert len(dict(found)) == len(found)
        return dict(found)


async def scrape(node: Gateway) -> Samples:
    async with node.http.get("/metrics") as response:
        assert response.status == 200
        families = list(text_string_to_metric_families(await response.text()))
    samples = Samples(sample for family in families for sample in family.samples)
    assert len({family.name for family in families}) == len(families)
    assert len({(each.name, *sorted(each.labels.items())) for each in samples}) == len(samples)
    return samples


async def readiness(node: Gateway, purpose: str) -> list[str]:
    found = await ask(node, "GET", f"/readyz?verbose=1&for={purpose}")
    assert found.status == (503 if found["troubles"] else 200)
    return found["troubles"]


async def problems(node: Gateway) -> dict[str, dict[str, Any]]:
    return {each["code"]: each for each in (await ask(node, "GET", "/v1/problems"))["problems"]}


@pytest.mark.slow
async def test_cluster_without_shards_has_no_new_series_or_fields() -> None:
    async with gateway() as node:
        samples = await scrape(node)
        assert not [each for each in samples if "shard" in each.labels or "shard" in each.name]
        causes = samples.by("trimaran_handovers_total", "cause").keys()
        assert causes == {"stop", "removal", "damage", "no_room", "slow_disk"}
        cluster = (await ask(node, "GET", "/v1/cluster")).document
        assert "shards_changing" not in cluster
        assert "replicas" not in cluster["shards"][0]
        assert (await ask(node, "GET", "/v1/cluster/digest")).document.keys() == {"node", "shards"}
        assert (await ask(node, "POST", "/v1/cluster/scrub")).document.keys() == {"asked_ms"}


async def test_metrics_cover_own_replicas_all_leaders_and_the_queues_of_led_shards(sharded: Sharded) -> None:
    samples = await scrape(sharded[0])
    for name in ("replica_up", "term", "room_bytes", "scrub_passes_total", "commit_seconds_count", "queues"):
        assert samples.by(f"trimaran_{name}", "shard").keys() == {"0", "1", "2"}
    assert samples.by("trimaran_has_leader", "shard") == dict.fromkeys("0123", 1)
    assert samples.by("trimaran_leader", "shard") == {"0": 1, "1": 1, "2": 0, "3": 0}
    assert samples.by("trimaran_peer_behind_entries", "shard", "peer").keys() >= {"0 n4", "1 n2", "1 n3"}
    assert samples.by("trimaran_process_resident_bytes", "process").keys() >= {"shard-0", "shard-1", "shard-2"}
    assert [each.labels for each in samples if each.name == "trimaran_queue_bytes"] == [{"queue": "billing"}]
    assert samples.by("trimaran_queues_told", "shard") == {"0": 0, "1": 1, "2": 0}


async def test_stuck_work_is_exported_only_by_the_leader_of_its_shard(
    sharded: Sharded, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def found(request: object, now_ms: int) -> StuckWork:
        return StuckWork(schedules=[FailingSchedule(name, "q", "", "x", 0, False) for name in ("bill", "mail")])

    monkeypatch.setattr("trimaran.api.native.problems.report.visible_stuck_work", found)
    assert (await scrape(sharded[0])).by("trimaran_schedule_failing", "schedule") == {"bill": 1}


async def test_outage_of_a_shard_is_named_and_leaves_the_node_ready(sharded: Sharded) -> None:
    node, router = sharded
    router.stop(*REPLICAS[2], "n2.3.3")
    samples = await scrape(node)
    assert samples.by("trimaran_has_leader", "shard") == {"0": 1, "1": 1, "2": 0, "3": 1}
    assert samples.by("trimaran_replica_up", "shard") == {"0": 1, "1": 1, "2": 0}
    assert samples.by("trimaran_shard_voters", "shard") == dict.fromkeys("123", 3)
    assert samples.by("trimaran_shard_ready_voters", "shard") == {"1": 3, "2": 0, "3": 2}
    assert samples.by("trimaran_queue_bytes", "queue").keys() == {"billing"}
    assert (await problems(node)).keys() == {"shard-2-unavailable", "shard-3-replica"}
    assert await readiness(node, "all") == await readiness(node, "send") == []
    assert (await ask(node, "GET", "/v1/queues/mail?consistency=local")).status == 503, "it must not look deleted"
    listed = await ask(node, "GET", "/v1/queues?consistency=local")
    assert [each["queue"] for each in listed["queues"]] == ["billing", "shop"]
    assert listed.headers["Trimaran-Staleness-Ms"] == "unknown"
    status_line = "ready: leader; leads data shards: 1; shard 2: this node's replica does not respond"
    assert ServiceState(router).read() == (True, status_line)
    readings = Readings(lambda path: None)
    readings.cluster = (await ask(node, "GET", "/v1/cluster")).document
    readings.problems = {"problems": [], "more": {}}
    assert "may be missing below: 2   shard 1: n1 leads" in draw(readings, View(), 80, None)[1].plain


async def test_queue_is_exported_once_in_every_phase_of_a_split(sharded: Sharded) -> None:
    node, router = sharded
    parent, steps = router.states[1], (*STEPS, Step(1, ("bill*",), 4))
    parent._apply(PutQueue("audit", QueueSettings()))
    parent._apply(BeginSplit(4, STEPS, ("bill*",)))
    router.adopt(replace(MAP, version=10, changes=4, change=SPLIT, planned=(SPLIT.task,)))
    router.report("n1.4.4", following=1)
    samples = await scrape(node)
    assert samples.by("trimaran_queue_bytes", "queue").keys() == {"audit", "billing"}
    assert samples.by("trimaran_replica_up", "shard")["4"] == 1
    assert "4" not in samples.by("trimaran_queues", "shard"), "a copy has its parent's queues"
    assert samples.by("trimaran_shard_task_ratio", "kind", "shard").keys() == {"split 1"}
    assert samples.by("trimaran_shard_tasks") == {"": 2}
    assert (await ask(node, "GET", "/v1/cluster"))["shards_changing"] is True
    assert (await problems(node)).keys() == {"shards-changing"}

    async def decide(version: int, timeout_s: float) -> None:
        router.adopt(replace(MAP, version=11, changes=4, steps=steps))

    parent._apply(Fence(4))
    parent._apply(EndSplit(4, 1, steps))
    router.wait_for_map = decide  # the gateway learns of the split only during the scrape
    assert (await scrape(node)).by("trimaran_queue_bytes", "queue").keys() == {"audit"}


async def test_scrape_waits_for_the_first_leader_of_a_new_shard(sharded: Sharded) -> None:
    node, router = sharded
    router.adopt(replace(MAP, version=10, change=Change(1, Task("split", 0, 1), MAP.shards[1].replicas, "decided")))
    router.report_all(1, leader=None, serving=False)

    async def elect(version: int, timeout_s: float) -> None:
        router.report_all(1)

    router.wait_for_map = elect
    assert (await scrape(node)).by("trimaran_queue_bytes", "queue").keys() == {"billing"}


async def test_list_waits_until_a_new_shard_has_taken_on_its_names(sharded: Sharded) -> None:
    node, router = sharded
    child = router.states[3] = FakeClient()
    for operation in (EndSplit(1, 1, STEPS[:2]), PutQueue("shop", QueueSettings())):
        child._apply(operation)
    for operation in (BeginSplit(3, STEPS[:2], ("shop*",)), Fence(3)):
        child._apply(operation)

    async def end_split(version: int, timeout_s: float) -> None:
        child._apply(EndSplit(3, 3, STEPS))

    router.wait_for_map = end_split
    assert [each["queue"] for each in (await ask(node, "GET", "/v1/queues"))["queues"]] == ["billing", "mail", "shop"]


@pytest.mark.slow
async def test_failed_plan_is_a_metric_and_a_note_but_no_warning(sharded: Sharded) -> None:
    node, router = sharded
    assert (await scrape(node)).by("trimaran_shard_plan_failed") == {"": 0}
    router.adopt(replace(MAP, version=10, failure="n4 lacks space."))
    assert (await scrape(node)).by("trimaran_shard_plan_failed") == {"": 1}
    assert (await problems(node))["shard-plan-failed"]["what"].endswith("n4 lacks space")
    assert (await ask(node, "GET", "/v1/cluster"))["warnings"] == []


async def test_stopped_node_is_reported_with_the_shards_that_have_no_spare(sharded: Sharded) -> None:
    node, router = sharded
    router.stop("n4", "n4.3.3")
    router.report("n2.3.3", leader="n2.3.3", serving=True, term=3)
    assert (await problems(node))["shard-bare-majority"]["what"].endswith("unavailable: 3")


async def test_rollout_waits_for_own_replicas_but_not_for_other_shards_or_disk_space(sharded: Sharded) -> None:
    node, router = sharded
    router.stop(*REPLICAS[3])
    router.report("n1.1.1", full_reason="the disk is full")
    assert await readiness(node, "rollout") == await readiness(node, "send") == []
    router.report("n1.2.2", not_ready_reason="this replica is catching up")
    assert await readiness(node, "rollout") == ["shard 2: this replica is catching up"]
    router.report("n1.2.2", has_quorum=False)
    assert await readiness(node, "rollout") == ["shard 2: its replica cannot reach a majority"]
    router.report("n1.2.2")
    router.report("n2", map_version=MAP.version + 1)
    assert await readiness(node, "rollout") == ["this node is reading the shard map"]
    assert (await ask(node, "GET", "/v1/cluster"))["shards_changing"] is True


async def test_startup_check_waits_once_and_then_ignores_an_outage(sharded: Sharded) -> None:
    node, router = sharded
    router.report("n1", not_ready_reason="this replica is catching up")
    assert await readiness(node, "startup") == ["shard 0: this replica is catching up"]
    router.report("n1")
    router.stop("n1.2.2")
    assert await readiness(node, "startup") == ["shard 2: this node's replica does not respond"]
    router.report("n1.2.2")
    assert await readiness(node, "startup") == []
    router.stop(*REPLICAS[2])
    assert await readiness(node, "startup") == []


def test_startup_check_gives_up_only_on_a_shard_without_a_leader() -> None:
    times_s = [0.0]
    gate, lost, slow = StartupGate(lambda: times_s[-1]), UnreadyReplica("lost", False), UnreadyReplica("slow", True)
    assert gate.not_ready_reasons([lost, slow]) == ["lost", "slow"]
    times_s.append(LEADERLESS_TIMEOUT_S)
    assert gate.not_ready_reasons([lost, slow]) == ["slow"]
    assert gate.not_ready_reasons([lost]) == []


async def test_digests_cover_the_nodes_own_replicas(sharded: Sharded) -> None:
    node, router = sharded
    found = await ask(node, "GET", "/v1/cluster/digest")
    assert [bytes.fromhex(each["digest"]) for each in found["shards"]] == [b"n1", b"n1.1.1", b"n1.2.2"]
    router.stop("n1.2.2")
    found = await ask(node, "GET", "/v1/cluster/digest")
    assert [[each["shard"] for each in found[field]] for field in ("shards", "failures")] == [[0, 1], [2]]


async def test_scrub_waits_for_an_election(sharded: Sharded) -> None:
    _, router = sharded
    router.lose_majority(2, "n1.2.2")
    asyncio.get_running_loop().call_soon(router.report_all, 2)
    assert await router.client_of(2).scrub(timeout_ms=60_000) == 1002


@pytest.mark.slow
async def test_scrub_starts_in_every_shard_that_has_a_leader(sharded: Sharded) -> None:
    node, router = sharded
    router.lose_majority(2, "n1.2.2")
    found = await ask(node, "POST", "/v1/cluster/scrub")
    assert found["shards"] == [{"shard": 1, "asked_ms": 1001}, {"shard": 3, "asked_ms": 1003}]
    assert found["failures"] == [{"shard": 2, "cause": "no leader is known"}]
    assert [name for name, each in router.requests if isinstance(each, ScrubRequest)] == ["n1", "n1.1.1", "n4.3.3"]


async def test_resync_addresses_the_replicas_of_one_shard_by_their_nodes(sharded: Sharded) -> None:
    node, router = sharded

    async def resync(source: str, shard: int) -> Any:
        return await ask(node, "POST", "/v1/cluster/resync", {"source": source, "shard": shard})

    router.report_all(3, scrub=ScrubReport(disagreement="all differ", ailing={"n3.3.3": "a bad page"}))
    assert (await problems(node))["states-differ"]["command"] == "trimaran cluster resync --shard 3"
    for source, shard, detail in (
        ("n2", 7, "no such shard"),
        ("n1", 3, "no replica of shard 3"),
        ("n2", 0, "No node reports"),
        ("n3", 3, "n3 is damaged"),
    ):
        assert detail in (await resync(source, shard))["detail"]
    assert (await resync("n2", 3))["nodes"] == ["n3", "n4"]
    sent = {name: each.source for name, each in router.requests if isinstance(each, ResyncRequest)}
    assert sent == {"n3.3.3": "n2.3.3", "n4.3.3": "n2.3.3"}


async def test_flow_shows_no_burst_when_a_shard_returns(sharded: Sharded, tmp_path: Path) -> None:
    node, router = sharded
    history, now_s = FlowHistory(tmp_path / "flow.db"), int(time.time()) // STEP_S * STEP_S
    recorder = FlowRecorder(router, history, node.tables)

    async def send(count: int) -> None:
        await ask(node, "POST", "/v1/queues/shop/messages", {"messages": [{"body": "x"}] * count})

    router.data_shards[3].submit = router.states[3].submit
    router.data_shards[3].begin = router.states[3].begin
    await send(100)
    router.stop(*REPLICAS[3])
    await recorder.sample(now_s, 0)
    router.report_all(3)
    await recorder.sample(now_s + STEP_S, STEP_S)
    await send(10)
    await recorder.sample(now_s + 2 * STEP_S, 2 * STEP_S)
    assert [sample.came for sample in await history.read([ALL_QUEUES], STEP_S, 0)] == [0, 10]
    await history.close()
