"""A forced recovery skips message ids, as a restore does, and changes nothing else."""

import pytest

from tests.backup.harness import RestoredCluster
from tests.backup.test_histories import take_image
from trimaran.cluster.raft.membership import configured
from trimaran.cluster.replica.recovery import recover
from trimaran.storage.block import encode_block
from trimaran.storage.operations.backup import GetBackupStatus, RecordBackup
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.records import LastBackup
from trimaran.storage.settings import QueueSettings

pytestmark = pytest.mark.slow


def force_recovery(cluster, name):
    cluster.close()
    store = cluster.open_store(name)
    recover(store, configured([name], "c"), name, "", "new")
    store.close()
    cluster.serve()


def send(cluster, queue):
    return cluster.do(Send(queue, 1), encode_block([(b"body", b"")])).message_id


def test_ids_of_lost_messages_are_not_used_again(single):
    kept = single.produce("q")
    single.do(RecordBackup(5, 60_000))
    roll_back = take_image(single)
    single.do(PutQueue("lost", QueueSettings()))
    lost_ids = send(single, "q"), send(single, "lost")
    roll_back()
    force_recovery(single, "a")
    single.do(PutQueue("lost", QueueSettings()))
    assert min(send(single, "q"), send(single, "lost")) > max(lost_ids)
    assert single.consume("q") == [*kept, b"body"]
    assert single.do(GetBackupStatus()).backup == LastBackup(5, 60_000)


def test_recovery_keeps_the_pause_after_a_restore(single, tmp_path):
    point = single.back_up()
    with RestoredCluster(tmp_path / "new", single.catalog, point) as restored:
        force_recovery(restored, "x")
        restore = restored.do(GetBackupStatus()).restore
    assert (restore.is_paused, restore.restored_to_ms) == (True, point.at_ms)
