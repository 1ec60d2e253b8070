"""An encrypted leader gives its shard a secret for digests, and replaces it when a storage key is refused."""

from contextlib import closing
from hashlib import blake2b, sha256

import pytest

from tests.cluster.disk_cluster import STORE_BYTES, DiskCluster
from trimaran.storage.base.cipher import StorageKey
from trimaran.storage.block import encode_block
from trimaran.storage.database.conversion import convert
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.log.tolerance import Tolerance
from trimaran.storage.operations.backup import MarkRestored
from trimaran.storage.operations.key_record import RecordKeys, RequireEncryption
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.settings import QueueSettings
from trimaran.storage.work.identifiers import read_digest_secrets

OLD, NEW = StorageKey(), StorageKey()


class Cluster(DiskCluster):
    keys: tuple[StorageKey, ...] = ()

    def open_store(self, name: str) -> DiskStore:
        return DiskStore(self.path(name), bytes_max=STORE_BYTES, identity=name, keys=self.keys)

    def restart(self, *keys: StorageKey) -> None:
        self.keys = keys
        for name in list(self.replicas):
            self.stop(name)
            if keys:
                convert(self.path(name), keys, 1 << 20, Tolerance(), lambda percent: None)
        self.start()
        self.settle()

    def settle(self) -> bytes:
        """Wait for a renewal, and return the secret."""
        self.run(1.5)
        return read_digest_secrets(self.replicas["a"].parts.store).current

    def is_new(self, body: bytes) -> bool:
        self.do(PutQueue("q", QueueSettings(dedup_by="content", dedup_window_ms=60_000)))
        return self.do(Send("q", 1), encode_block([(body, b"")])).count == 1

    def confirms(self, body: bytes) -> bool:
        """Whether the keys of the state confirm a guess."""
        digest = blake2b(b"\0\1" + sha256(body).hexdigest().encode(), digest_size=16).digest()
        return any(digest in key for key, _ in self.replicas["a"].parts.store.scan(b""))


@pytest.fixture
def single(tmp_path):
    with closing(Cluster(tmp_path, "a")) as cluster:
        yield cluster


def test_digests_of_a_new_encrypted_cluster_are_keyed_on_every_replica(tmp_path):
    with closing(Cluster(tmp_path)) as cluster:
        cluster.keys = (OLD,)
        cluster.start()
        cluster.run(1.5)
        assert [cluster.is_new(b"4711"), cluster.is_new(b"4711")] == [True, False]
        cluster.run(0.2)
        assert not cluster.confirms(b"4711")
        assert len(cluster.digests()) == 1


def test_digest_secret_is_renewed_by_encryption_and_by_a_rotation_and_duplicates_are_still_found(single):
    single.restart()
    assert (single.is_new(b"plain"), single.confirms(b"plain"), single.settle()) == (True, True, b"")
    single.restart(OLD)
    first = single.settle()
    assert (single.is_new(b"first"), single.confirms(b"first")) == (True, False)
    single.do(RequireEncryption(True))
    second = single.settle()
    assert single.is_new(b"second")
    single.restart(NEW, OLD)
    single.do(RecordKeys("storage", NEW.id, [OLD.id]))
    assert single.settle() == second, "a node may still use the old key"
    single.do(RecordKeys("storage", NEW.id, [], retires=True))
    assert len({first, second, single.settle()}) == 3
    assert not any(map(single.is_new, (b"plain", b"first", b"second")))


def test_digest_secret_waits_for_its_level_and_is_set_once_in_a_paused_cluster(single):
    single.level_max["a"] = LEVEL_MAX - 1
    single.restart(OLD)
    single.do(MarkRestored(0, False, 0))
    single.level_max["a"] = LEVEL_MAX
    single.stop("a")
    single.start()
    assert not single.settle()
    single.do(RaiseLevel(LEVEL_MAX))
    assert single.settle() == single.settle() != b""
