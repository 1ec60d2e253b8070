"""Commands that wait keep waiting while no node responds, and give up with a remedy."""

import pytest

from tests.cli.test_shards import CLUSTER, DOWN, Node
from trimaran.cli.terminal import polling
from trimaran.cli.terminal.client import Client

TASK = {"queue": "dead", "task": 1, "state": "running", "moved": 0, "looked": 0, "held": 0, "messages": 2}
SHOW = "GET /v1/queues/dead/redrive/1"


@pytest.fixture
def node(monkeypatch, capsys):
    node = Node(capsys)
    monkeypatch.setattr(Client, "request", lambda _, *request, **options: node.request(*request))
    monkeypatch.setattr(polling, "time", node)
    return node


def cluster(repairs):
    scrub = {"passes": 1, "bytes": 10, "began_ms": 5, "damages": 0, "repairs": repairs, "ailing": {}}
    scrub |= {"damaged_messages": 0, "known_finding": None, "disagreement": None}
    nodes = [
        {"name": name, "reachable": True, "trouble": None, "copy_percent": None, "scrub": scrub}
        for name in ("n1", "n2")
    ]
    return {"nodes": nodes, "shards": [{"shard": 0, "term": 1, "leader": "n1"}]}


def test_redrive_wait_survives_failed_polls(node):
    node.answers[SHOW] = [TASK, DOWN, DOWN, TASK, TASK | {"state": "done", "moved": 2, "looked": 2}]
    code, output, progress = node.run("redrive show dead 1 --wait")
    assert (code, output) == (0, "task 1, redrive: done, 2 moved, 2 scanned\n")
    assert progress.splitlines() == [f"waiting for the cluster to respond: {DOWN}", "moved 0; scanned 0 of 2"]


def test_redrive_wait_ends_after_a_long_outage_and_says_how_to_continue(node):
    node.answers[SHOW] = [TASK, *[DOWN] * 200, TASK, DOWN]
    code, _, progress = node.run("redrive show dead 1 --wait")
    assert (code, progress.endswith("trimaran redrive show dead 1 --wait\n")) == (4, True)
    assert node.now_s == pytest.approx(200 + polling.OUTAGE_S, abs=3), "a response restarts the count"


def test_resync_survives_failed_polls(node):
    node.answers = {CLUSTER: [cluster(0), DOWN, cluster(0), DOWN, cluster(1)]}
    node.answers |= {"POST /v1/cluster/resync": [{"nodes": ["n2"]}], "POST /v1/cluster/scrub": [{"asked_ms": 5}]}
    assert node.run("cluster resync --yes")[0] == 0
    assert node.answers[CLUSTER] == [cluster(1)]


def test_wait_ends_at_its_timeout_during_an_outage(node):
    node.answers = {CLUSTER: [cluster(0), DOWN], "POST /v1/cluster/resync": [{"nodes": ["n2"]}]}
    code, _, progress = node.run("cluster resync --yes --timeout-s 10")
    assert (code, node.now_s, "The resync continues" in progress) == (4, 11, True)
