"""Nothing that a replica promises leaves it before its store has committed it."""

from collections import deque

from tests.cluster.memory_cluster import MemoryCluster
from trimaran.cluster.raft.messages import AppendResponse, RequestVote, Vote
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings


class WatchedMail(deque):
    """Checks that the sender of each promise has no open transaction."""

    def __init__(self, cluster):
        super().__init__()
        self.cluster = cluster

    def append(self, mail):
        sender, _, message = mail
        if isinstance(message, AppendResponse | RequestVote | Vote):
            assert not self.cluster.stores[sender]._writing, message
            self.cluster.checked.add(type(message))
        super().append(mail)


class WatchedCluster(MemoryCluster):
    def __init__(self):
        super().__init__()
        self.checked = set()

    def _tick(self, name):
        earlier, self._mail = self._mail, WatchedMail(self)
        self._mail.extend(earlier)
        super()._tick(name)


def test_votes_and_confirmations_are_sent_only_after_the_commit():
    cluster = WatchedCluster()
    cluster.start()
    cluster.run(2)
    cluster.do(PutQueue("q", QueueSettings()))
    assert cluster.checked == {AppendResponse, RequestVote, Vote}
