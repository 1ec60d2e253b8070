"""Nothing that a replica promises leaves it before its store has synced it, whichever entry point runs."""

import pytest

from tests.cluster.memory_cluster import MemoryCluster
from trimaran.cluster.network.wire import MemberChangeRequest
from trimaran.cluster.raft.journal import Journal
from trimaran.cluster.raft.messages import AppendEntries, AppendResponse, RequestVote, Vote
from trimaran.storage.base.protocols import StorageFailure
from trimaran.storage.block import encode_block
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.settings import QueueSettings

BLOCK = encode_block([(b"x", b"")])


class WatchedCluster(MemoryCluster):
    """Checks each promise, at the moment when it is sent, against what its sender would remember after a crash."""

    def __init__(self):
        super().__init__()
        self.checked = []

    def _build(self, name):
        replica = super()._build(name)
        host = replica.parts.host
        post = host.post

        def check_and_post(node, message):
            if isinstance(message, AppendResponse | RequestVote | Vote):
                self._check(name, node, message)
            post(node, message)

        host.post = check_and_post
        return replica

    def _check(self, sender, recipient, message):
        store = self.stores[sender].crashed()
        store.begin()
        term, voted_for = Journal(store, 0).hard_state()
        assert term == message.term
        if isinstance(message, AppendResponse):
            assert store.last_index >= message.match_index
        else:
            assert voted_for == (recipient if isinstance(message, Vote) else sender)
        self.checked.append(type(message))


@pytest.fixture
def cluster():
    cluster = WatchedCluster()
    cluster.start()
    cluster.run(2)
    cluster.do(PutQueue("q", QueueSettings()))
    cluster.run(0.2)
    return cluster


def follower_with_a_new_entry(cluster):
    """Return a follower that has an entry in its inbox."""
    cluster.ask(Send("q", 1), BLOCK)
    cluster.replicas[cluster.leader].tick()
    cluster._deliver()
    cluster.checked.clear()
    return next(replica for name, replica in cluster.replicas.items() if name != cluster.leader)


def test_votes_and_acknowledgements_of_an_election_survive_a_crash(cluster):
    assert set(cluster.checked) == {AppendResponse, RequestVote, Vote}


@pytest.mark.parametrize("entry_point", ["tick", "short_tick"])
def test_acknowledged_entry_survives_a_crash(cluster, entry_point):
    follower = follower_with_a_new_entry(cluster)
    getattr(follower, entry_point)()
    ((_, _, response),) = cluster._mail
    assert response.match_index == cluster.replicas[cluster.leader].engine.journal.last_index
    assert cluster.checked == [AppendResponse]


def heartbeat_for(follower):
    journal = follower.engine.journal
    return AppendEntries(follower.engine.core.current_term, journal.last_index, journal.last_term, [], 0, 0, 0.0)


def test_heartbeat_between_ticks_is_acknowledged_at_once(cluster):
    follower = follower_with_a_new_entry(cluster)
    follower.tick()
    cluster.checked.clear()
    assert follower.receive_now(cluster.leader, heartbeat_for(follower))
    assert cluster.checked == [AppendResponse]


def fail(*_):
    raise StorageFailure("the sync has failed")


@pytest.mark.parametrize("entry_point", ["tick", "short_tick"])
@pytest.mark.parametrize("failing", ["commit", "append"])
def test_failed_tick_acknowledges_nothing_even_when_a_heartbeat_follows(cluster, monkeypatch, entry_point, failing):
    follower = follower_with_a_new_entry(cluster)
    follower._inbox.insert(0, lambda: follower.engine.receive(cluster.leader, heartbeat_for(follower)))
    follower._appends += 1
    monkeypatch.setattr(cluster.stores[follower.name], failing, fail)
    with pytest.raises(StorageFailure):
        getattr(follower, entry_point)()
    follower.receive_now(cluster.leader, heartbeat_for(follower))
    assert not cluster._mail


def test_leader_sends_its_entry_before_its_own_sync_but_counts_its_copy_only_after_it(cluster, monkeypatch):
    leader = cluster.replicas[cluster.leader]
    cluster.ask(Send("q", 1), BLOCK)
    monkeypatch.setattr(cluster.stores[leader.name], "commit", fail)
    with pytest.raises(StorageFailure):
        leader.tick()
    assert [len(message.entries) for _, _, message in cluster._mail] == [1, 1]
    assert leader.engine.leader_role.match_index(leader.name) == leader.engine.journal.last_index - 1


@pytest.mark.parametrize("is_synced", [True, False])
def test_membership_change_is_confirmed_only_after_the_sync(cluster, monkeypatch, is_synced):
    leader = cluster.replicas[cluster.leader]
    responses = []
    leader.parts.host.answer_change = lambda gateway, response: responses.append(response.number)
    leader.requests.change_members("gateway", MemberChangeRequest(7, "remove", "absent"))
    if is_synced:
        leader.tick()
    else:
        monkeypatch.setattr(cluster.stores[leader.name], "commit", fail)
        with pytest.raises(StorageFailure):
            leader.tick()
    assert responses == ([7] if is_synced else [])
