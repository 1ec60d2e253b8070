"""Workflows in a simulated cluster whose leaders crash, and catch up by snapshot."""

from collections import Counter
from contextlib import suppress
from hashlib import sha256
from random import Random

import pytest

from tests.simulation.machines import TUNINGS, BrokenError
from tests.simulation.manual_cluster import ManualCluster
from tests.storage.model.workflows import chain, group, step, wait
from tests.storage.workflows.shard import block_of, continuation_of, upload_of
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.block import messages_in
from trimaran.storage.operations.entry import Keyed
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.queues import GetQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Claim
from trimaran.storage.operations.workflows.commands import (
    CompleteStep,
    MessageContinued,
    SendSignal,
    SignalSent,
    WorkflowUploaded,
)
from trimaran.storage.operations.workflows.queries import GetWorkflow, ListSteps, ReadWorkflowResult

pytestmark = pytest.mark.slow

WIDTH, PAGES, WAIT_MS = 8, 3, 20_000


class Clients:
    """Producers of workflows, and workers whose result is the body of their step."""

    def __init__(self, cluster, seed):
        self.cluster, self.random = cluster, Random(seed)
        self.ids, self.waits_s, self.runs, self.late_signals = {}, [], Counter(), 0

    async def ask(self, operation, block=b""):
        while True:
            with suppress(ClusterError, BrokenError):
                return await self.cluster.world.ask(self.random.choice(("n1", "n2", "n3")), operation, block)
            await self.cluster.world.outside.rest(0.05)

    async def run_workflow(self, name):
        first, *others = (f"{name} {number}".encode() for number in range(1 + WIDTH))
        root = chain(step(body=first), group(*(step(body=body) for body in others)))
        for start in (0, 6):
            uploaded = await self.ask(*upload_of(root, name, first=start, count=6))
            assert isinstance(uploaded.outcome, WorkflowUploaded)
        asked_s = self.cluster.now_s
        assert (await self.ask(GetWorkflow("q", name, WAIT_MS))).outcome.workflow.status == "succeeded"
        result = await self.ask(ReadWorkflowResult("q", name))
        assert [each.body for each in messages_in(result.block, WIDTH)] == others
        self.waits_s.append(self.cluster.now_s - asked_s)

    async def run_pipeline(self, name, is_job):
        """Split a document, as a job or as a step, and wait for an approval."""
        body = f"split {name}".encode()
        if is_job:
            message_id = await self.send_once(body)
            name = (await self.ask(AwaitCompletion("q", message_id, wait_ms=WAIT_MS))).outcome.workflow
            await self.cluster.world.outside.rest(self.random.uniform(0, 6))
        else:  # its signal usually arrives early
            await self.ask(*upload_of(step(body=body), name))
        assert isinstance((await self.ask(SendSignal("q", name, "approval", "true"))).outcome, SignalSent)
        asked_s = self.cluster.now_s
        assert (await self.ask(GetWorkflow("q", name, WAIT_MS))).outcome.workflow.status == "succeeded"
        result = await self.ask(ReadWorkflowResult("q", name))
        # All pages come from the same run of the split, and no other run has enqueued any.
        pages = [bytes(each.body) for each in messages_in(result.block, PAGES)]
        assert sorted(each for each in self.ids if each.startswith(b"page of " + body)) == pages
        assert len({each[:-1] for each in pages}) == 1
        assert list(result.outcome.signals.values()) == [("approval", "true")]
        if (await self.ask(ListSteps("q", name))).outcome.steps[-1].message_id:
            self.late_signals += 1
        self.waits_s.append(self.cluster.now_s - asked_s)

    async def send_once(self, body):
        keyed = Keyed(sha256(body).digest()[:16], bytes(16), Send("q", 1))
        return (await self.ask(keyed, block_of(body))).outcome.message_id

    async def split(self, body, claim):
        """Continue in parts, with other work in each run. The first run stops after its first part."""
        self.runs[body] += 1
        pages = (step(body=b"page of %s, run %d: %d" % (body, self.runs[body], page)) for page in range(PAGES))
        root = group(*pages, wait("approval"))
        for first in (0,) if self.runs[body] == 1 else (0, 2, 4):
            reply = await self.ask(*continuation_of(root, claim, first=first, count=2))
            if not isinstance(reply.outcome, MessageContinued):
                return

    async def work(self):
        while True:
            reply = await self.ask(Receive("q", 1, 2000, self.random.getrandbits(62) | 1, WAIT_MS))
            for delivery in reply.outcome.deliveries:
                body = bytes(next(messages_in(reply.block, 1)).body)
                assert self.ids.setdefault(body, delivery.message_id) == delivery.message_id
                await self.cluster.world.outside.rest(self.random.uniform(0, 1.2))
                if body.startswith(b"split"):
                    await self.split(body, Claim(reply.outcome.token, delivery.message_id, 1))
                else:
                    await self.ask(CompleteStep("q", delivery.message_id, reply.outcome.token, True), block_of(body))


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 12))])
def test_workflows_enqueue_each_step_once_and_wake_their_waiters_despite_leader_crashes(seed, monkeypatch):
    cluster = ManualCluster(seed)
    world, oracle, clients, infos = cluster.world, cluster.oracle, Clients(cluster, seed), []
    world.tuning = TUNINGS["brief"]
    # The oracle's model of queues has no workflows. Its checks of the consensus and of equal states still apply.
    monkeypatch.setattr(oracle.model, "once", lambda _session, _seq, _operation, _bodies, outcome: outcome)
    monkeypatch.setattr(oracle, "check_counts", lambda _name, _counts: None)

    async def inspect():
        infos.append((await clients.ask(GetQueue("q"))).outcome)

    with world.installed():
        cluster.boot("n1", "n2", "n3")
        assert cluster.serves("n1")
        for _ in range(3):
            world.spawn(clients.work())
        for turn in range(4):
            for number in range(2):
                world.spawn(clients.run_workflow(f"w{turn}-{number}"))
                world.spawn(clients.run_pipeline(f"p{turn}-{number}", is_job=bool(number)))
            cluster.run_for(clients.random.uniform(0, 0.02 if turn % 2 else 1))
            assert cluster.run_until(lambda: world.leader() is not None, 10)
            leader = world.leader().name
            cluster.crash([leader])
            cluster.run_for(6)
            cluster.boot(leader)
            cluster.run_for(2)
        assert cluster.run_until(lambda: len(clients.waits_s) == 16, 30)
        world.spawn(inspect())
        assert cluster.run_until(lambda: bool(infos), 5)
        cluster._check_states()
    assert len(clients.ids) == 8 * (1 + WIDTH) + 8 * (1 + PAGES)
    # A wait has a message only if it began before its signal arrived, and no worker gets that.
    assert infos[0].counts.sent == infos[0].counts.acked == len(clients.ids) + clients.late_signals
    assert 0 < clients.late_signals < 8
    assert max(clients.waits_s) < WAIT_MS / 1000
    assert oracle.totals["copies installed"]
    assert not cluster.violations
