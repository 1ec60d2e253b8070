"""If a membership change is never committed, every replica returns to the earlier members."""

from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.disk_cluster import DiskCluster
from tests.cluster.replica.damage import damages, filled, flip, follower, is_healthy, state_of
from tests.storage.harness import quick_directory
from trimaran.cluster.network.wire import MemberChangeRequest
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.replica.side_files import read_members, write_members
from trimaran.storage.block import encode_block
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.settings import QueueSettings

FOUNDERS = configured("abc", "c")


@pytest.fixture
def cluster():
    with quick_directory() as directory:
        cluster = filled(DiskCluster(Path(directory)))
        yield cluster
        cluster.close()


def restart(cluster, name):
    cluster.stop(name)
    cluster.start(name)


def lose_state(cluster, name):
    cluster.stop(name)
    state_of(cluster.path(name)).write_bytes(b"nonsense" * 10_000)
    cluster.start(name)


def reset(cluster, name):
    cluster.lifecycles[name]._damage.add("a test", frozenset())
    cluster.lifecycles[name]._set_aside()
    restart(cluster, name)


def check_membership(cluster, name, expected):
    cluster.do(PutQueue("later", QueueSettings()))
    index = cluster.replicas[cluster.leader].engine.log.commit_index
    cluster.run_until(
        lambda: (engine := cluster.replicas[name].engine).voting.is_eligible and engine.log.applied_index >= index
    )
    assert cluster.replicas[name].engine.memberships.latest == expected
    assert read_members(cluster.path(name)) == expected


@pytest.mark.extended
@pytest.mark.parametrize("interrupt", [restart, lose_state, reset])
@pytest.mark.parametrize("verb", ["add", "remove", "move"])
@pytest.mark.parametrize("is_first", [True, False])
def test_uncommitted_change_is_reverted(cluster, is_first, verb, interrupt):
    before = FOUNDERS if is_first else FOUNDERS.with_learner("e", "e:1")
    if not is_first:
        assert cluster.replicas[cluster.leader].requests.change_members(
            "gateway", MemberChangeRequest(1, "add", "e", "e:1")
        )
        cluster.run_until(lambda: all(each.engine.memberships.applied for each in cluster.replicas.values()))
    old, subject = cluster.leader, "d" if verb == "add" else follower(cluster)
    cluster.block(old)
    assert cluster.replicas[old].requests.change_members("gateway", MemberChangeRequest(2, verb, subject, "new:1"))
    cluster.run_until(lambda: cluster.replicas[old].engine.memberships.latest != before)
    cluster.run_until(lambda: any(each.report().serving for name, each in cluster.replicas.items() if name != old))
    interrupt(cluster, old)
    cluster.run(0.1)
    cluster.heal()
    check_membership(cluster, old, before)


@pytest.mark.parametrize("recorded", ["ab", "abcd"])
def test_start_corrects_members_that_an_earlier_release_failed_to_revert(cluster, recorded):
    cluster.stop("a")
    write_members(cluster.path("a"), configured(recorded, "c"))
    cluster.start("a")
    assert cluster.replicas["a"].engine.memberships.latest == FOUNDERS
    cluster.run_until(lambda: any(each.report().serving for each in cluster.replicas.values()))
    check_membership(cluster, "a", FOUNDERS)


def test_missing_record_is_written_without_the_pending_change(cluster):
    name, other = cluster.leader, follower(cluster)
    cluster.block(name)
    assert cluster.replicas[name].requests.change_members("gateway", MemberChangeRequest(1, "remove", other))
    cluster.run_until(lambda: cluster.replicas[name].engine.memberships.latest != FOUNDERS)
    (cluster.path(name) / "members.json").unlink()
    restart(cluster, name)
    cluster.run(0.1)
    assert read_members(cluster.path(name)) == FOUNDERS


def test_only_voter_is_repaired_by_a_learner_whose_promotion_is_pending(tmp_path, monkeypatch):
    with closing(DiskCluster(tmp_path, "ab")) as cluster:
        cluster.names = "a"
        leader, arrive = filled(cluster).replicas["a"], cluster._arrive

        def drop_acks_of_promotion(source, target, message):
            if target == "b" or "b" not in leader.engine.memberships.latest.voters:
                arrive(source, target, message)

        monkeypatch.setattr(cluster, "_arrive", drop_acks_of_promotion)
        assert leader.requests.change_members("gateway", MemberChangeRequest(1, "add", "b", "b:1"))
        cluster.run_until(lambda: leader.engine.memberships.latest.learners)
        cluster.names = "ab"
        cluster.start("b")
        cluster.run_until(lambda: "b" in leader.engine.memberships.latest.voters)
        for body in (b"to be damaged", b""):
            cluster.ask(Send("q", 1), encode_block([(body, b"")]))
            cluster.run(0.1)
        assert leader.engine.memberships.pending_index
        cluster.stop("a")
        monkeypatch.undo()
        flip(cluster.path("a"), b"to be damaged")
        cluster.start("a")
        cluster.run_until(lambda: is_healthy(cluster))
        assert damages(cluster)["a"] == (1, 1)
