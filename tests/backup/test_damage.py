"""The commands on damaged backups, wrong keys, full disks and bad input."""

import errno
import json
import os
import shlex
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.backup.harness import KEY, BackedUpCluster, open_restored, restored_bodies
from trimaran.api.access import sealing
from trimaran.api.http.times import timestamp
from trimaran.cli.backup import options
from trimaran.cli.backup import restore as restore_command
from trimaran.cli.main import run
from trimaran.cluster.backup import destination, restore, snapshot, space
from trimaran.cluster.backup.catalog import Catalog
from trimaran.cluster.backup.errors import BackupError
from trimaran.cluster.backup.objects import KEY_PREFIX, Codec
from trimaran.cluster.backup.prune import prune
from trimaran.cluster.backup.writer import BackupPlan
from trimaran.cluster.replica import identity
from trimaran.storage.database import snapshots
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.log.files import FolderFile
from trimaran.storage.lookup import find_queue

FOLDERS = ("shard-0/bodies", "shard-0/state", "shard-0/snapshots", "shard-0/log", "points")


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    """Encrypted and plain backups with two snapshot points and two log points, of 2, 4, 6 and 8 messages."""
    directory = tmp_path_factory.mktemp("original")
    for name, key in (("backups", KEY), ("plain", None)):
        with closing(BackedUpCluster(tmp_path_factory.mktemp("cluster"), "a")) as cluster:
            plan = BackupPlan(every_ms=60_000, follows=True)
            process = cluster.serve("q").writer(plan, destination.Directory(directory / name), key)
            for number in range(4):
                cluster.run(0.1)
                cluster.produce("q", 2)
                process.snapshot() if number < 2 else process.follow(cluster.now_s + 0.05)
    (directory / "key").write_text(KEY_PREFIX + KEY.hex())
    return directory


@pytest.fixture
def cli(original, tmp_path, monkeypatch, capsys):
    """Run a backup command in a copy of `original`, and return its output."""
    shutil.copytree(original, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIMARAN_STORE_BYTES_MAX", "128MiB")

    def command(line: str, code: int = 0) -> str:
        assert run(["backup", *line.split()]) == code, capsys.readouterr().err
        out, err = capsys.readouterr()
        return err if code else out

    return command


def ready(data: str) -> int:
    with closing(open_restored(Path(data))) as store:
        return find_queue(store, "q").ready


def failing_with(number: int):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


disk_full = failing_with(errno.ENOSPC)


@pytest.mark.extended
def test_list_verify_and_restore_at_a_time(cli):
    first, second = json.loads(cli("list backups --key key --json"))["points"]
    assert (first["messages"], first["log_until"], second["messages"]) == (2, None, 4)
    assert "log until" in cli("list backups --key key")
    assert cli("verify backups --key key") == f"point 4 of {second['log_until']} is complete\n"
    assert "restores, and has the right digest" in cli(f"verify plain --plain --deep --at {second['time']}")
    assert f"Restored point 1 of {first['time']}" in cli(f"restore backups --key key --data a --at {first['time']}")
    cli("restore backups --key key --data b")
    assert (ready("a"), ready("b")) == (2, 8)
    assert f"choose {first['time']} or later" in cli(f"restore backups --key key --data c --at {timestamp(5)}", 1)


def damage(how: str, path: Path, other: Path) -> None:
    content = path.read_bytes()
    if how == "missing":
        path.unlink()
    elif how == "truncated":
        path.write_bytes(content[:-1])
    elif how == "altered":
        path.write_bytes(content[:40] + bytes([content[40] ^ 1]) + content[41:])
    else:
        path.write_bytes(other.read_bytes())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "how"),
    [
        pytest.param(folder, how, marks=() if row % 4 == column else pytest.mark.extended)
        for row, folder in enumerate(FOLDERS)
        for column, how in enumerate(["missing", "truncated", "altered", "swapped"])
    ],
)
def test_damaged_object_is_named_and_nothing_is_restored(cli, folder, how):
    *_, other, path = sorted(Path("backups/c", folder).iterdir())
    if folder == "points":
        path, other = other, path  # without the newest manifest, the point before it is the newest
    damage(how, path, other)
    error = cli("restore backups --key key --data new", 1)
    assert str(path) in error
    assert "choose another point with --at" in error
    assert list(Path().glob("new/*")) == []
    assert str(path) in cli("verify backups --key key", 1)


def test_verify_names_every_altered_object_that_has_the_right_size(cli):
    cli("verify plain --plain")
    paths = [max(Path("plain/c/shard-0", kind).iterdir()) for kind in ("bodies", "state", "log")]
    for path in paths:
        damage("altered", path, path)
    errors = cli("verify plain --plain", 1)
    assert all(f"{path} fails verification" in errors for path in paths)


def test_verify_refuses_a_point_that_this_release_cannot_restore(cli, monkeypatch):
    monkeypatch.setattr(restore, "LEVEL_MAX", 7)
    assert "supports levels up to 7" in cli("verify plain --plain", 1)


@pytest.mark.parametrize("key", [KEY, None], ids=["encrypted", "plain"])
def test_object_is_valid_only_under_its_own_name_and_with_every_bit_intact(key):
    codec = Codec(key)
    stored = codec.encode("a", b"content " * 20)
    assert len(stored) < 100
    assert codec.decode("a", stored, "a") == b"content " * 20
    flipped = [stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :] for at in range(len(stored))]
    for path, content in [
        ("b", stored),
        *(("a", each) for each in flipped),
        *(("a", stored[:n]) for n in range(len(stored))),
    ]:
        with pytest.raises(BackupError):
            codec.decode(path, content, path)


@pytest.mark.slow
def test_damaged_manifest_leaves_the_other_points_usable(cli):
    first, _ = json.loads(cli("list backups --key key --json"))["points"]
    Path("backups/c/points/0000000003").write_bytes(b"")
    assert "point 1 of" in cli(f"verify backups --key key --at {first['time']}")
    Path("backups/c/points/0000000004").write_bytes(b"")
    assert "points/0000000003 is truncated" in cli("list backups --key key", 1)
    assert "point 2 of" in cli("verify backups --key key --at 2100-01-01T00:00:00Z")


def test_key_is_private_never_overwritten_and_the_only_one_that_works(cli):
    cli("key other")
    assert Path("other").stat().st_mode & 0o777 == 0o600
    assert "exists already" in cli("key other", 1)
    assert "was encrypted with another key" in cli("restore backups --key other --data new", 1)
    assert not Path("new").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("list backups", 2, "give either --key FILE"),
        ("list backups --key key --plain", 2, "give either --key FILE"),
        ("list backups --plain", 1, "is encrypted: give its key"),
        ("list backups --key absent", 1, "cannot read the backup key absent"),
        ("list backups --key backups/c/points/0000000001", 1, "is not a backup key"),
        ("list elsewhere --plain", 1, "elsewhere has no backups"),
        ("list key --plain", 1, "Not a directory"),
        ("list gs://bucket --plain", 2, "give a directory, or s3://BUCKET/PREFIX"),
        ("list s3:// --plain", 1, "names no bucket"),
        ("list plain --plain --cluster d", 2, "only of c"),
        ("verify plain --plain --at 2030-01-01T00:00:00", 2, "no UTC offset"),
        ("verify plain --plain --at 2029-12-31T23:59:59", 2, "as in the audit log, write 2029-12-31T23:59:59Z"),
        ("verify plain --plain --at yesterday", 2, "this is not a time; write it as 2030-01-31T08:00:00Z"),
        ("restore plain --plain", 2, "give the node's --config"),
        ("restore plain --plain --data backups", 1, "backups is not empty (it contains c)"),
        ("restore plain --plain --data key", 1, "Not a directory"),
        ("restore plain --plain --data new --storage-key absent", 1, "can read with --storage-key"),
        ("restore plain --plain --data new --restore-id 7", 2, "is not an id"),
        ("restore plain --plain --data new --restore-id 9-1-0123456789abcdef", 1, "has no point 9"),
        ("run plain --plain --follow", 2, "--follow needs --every"),
        ("run plain --plain --every 0", 2, "between 1s and 366d"),
        ("run plain --plain --data absent", 1, "Run this beside a node"),
    ],
)
def test_bad_input_gets_a_remedy(cli, line, code, message):
    assert message in cli(line, code)


@pytest.mark.parametrize(
    ("http", "url"), [(None, "127.0.0.1:7700"), ("[::1]:7801", "[::1]:7801"), ("*:7801", "localhost:7801")]
)
def test_restore_of_a_fork_prints_a_resume_command_for_the_fork_itself(cli, monkeypatch, http, url):
    monkeypatch.setenv("TRIMARAN_URL", "https://production.example")
    if http:
        monkeypatch.setenv("TRIMARAN_HTTP", http)
        monkeypatch.setenv("TRIMARAN_PLAIN_HTTP", "true")
    command = cli("restore plain --plain --data fork").splitlines()[-1].partition(": ")[2]
    assert shlex.split(command) == ["trimaran", "cluster", "resume", "--url", f"http://{url}"]


@pytest.mark.slow
def test_restore_id_demands_the_same_options_on_every_node(cli):
    restore_id = json.loads(cli("restore plain --plain --data a --json"))["restore_id"]
    assert "does not match" in cli(f"restore plain --plain --data b --restore-id {restore_id} --without-keys", 2)
    Path("node.toml").write_text('node = "n1"\npeers = "n1=127.0.0.1:1,n2=127.0.0.1:2"')
    assert "does not match" in cli(f"restore plain --plain --data b --restore-id {restore_id} --config node.toml", 2)


def test_restore_with_peers_needs_the_name_of_its_node_and_prints_it(cli, monkeypatch):
    monkeypatch.setenv("TRIMARAN_PEERS", "n1=127.0.0.1:1,n2=127.0.0.1:2")
    monkeypatch.setenv("TRIMARAN_SEAL_KEY", "seal.key")
    sealing.make(Path("seal.key"))
    assert "add --node NAME" in cli("restore plain --plain --data new", 2)
    assert not Path("new").exists()
    output = cli("restore plain --plain --data new --node n2")
    assert "as node n2 of the new cluster" in output
    assert "On n1, run the same command with that node's --node" in output
    assert identity.read(Path("new")).node == "n2"
    assert json.loads(cli("restore plain --plain --data other --node n1 --json"))["node"] == "n1"


def test_backup_run_accepts_the_name_that_its_settings_lack(cli, monkeypatch):
    monkeypatch.setenv("TRIMARAN_PEERS", "a=127.0.0.1:1,b=127.0.0.1:2")
    assert "--node n1 is not among --peers" in cli("run plain --plain --data absent", 2)
    assert "Run this beside a node" in cli("run plain --plain --data absent --node b", 1)


@pytest.mark.parametrize(
    "line", ["restore plain --plain --data new", "key new/backup.key"], ids=lambda line: line.split()[0]
)
@pytest.mark.parametrize(
    ("number", "remedy"),
    [
        (errno.EACCES, f"install -d -o {os.geteuid()} -m 700 /"),
        (errno.EROFS, "mount a writable volume"),
        (errno.ENOENT, "a part of the path is missing"),
        (errno.ENOSPC, "space"),
        (errno.EIO, "disk is mounted and works"),
    ],
)
def test_directory_that_cannot_be_created_gets_the_remedy_for_its_cause(cli, monkeypatch, line, number, remedy):
    monkeypatch.setattr(Path, "mkdir", failing_with(number))
    message = cli(line, 1)
    assert remedy in message
    assert ("space" in message.partition(os.strerror(number))[2]) == (number == errno.ENOSPC)


def test_restore_into_a_directory_of_another_user_names_its_own_uid(cli, monkeypatch):
    Path("volume").mkdir()
    monkeypatch.setattr(Path, "mkdir", failing_with(errno.EACCES))
    assert f"has uid {os.geteuid()}: run it as the owner of" in cli("restore plain --plain --data volume", 1)


def test_read_only_destination_says_that_a_unit_needs_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "mkdir", failing_with(errno.EROFS))
    with pytest.raises(BackupError, match=r"systemd unit.*create the directory.*restart the unit"):
        destination.Directory(tmp_path / "backups").put("c/object", b"")


def test_unreadable_backup_key_is_not_answered_with_a_new_key(cli, monkeypatch):
    monkeypatch.setattr(Path, "open", failing_with(errno.EACCES))
    assert "let that uid read the file" in cli("list backups --key key", 1)


def test_deep_check_without_a_writable_temporary_directory_names_tmpdir(cli, monkeypatch):
    monkeypatch.setattr("tempfile.gettempdir", failing_with(errno.ENOENT))
    assert "; set TMPDIR to" in cli("verify plain --plain --deep", 1)


@pytest.mark.slow
def test_restore_needs_a_choice_between_several_clusters(cli):
    old = Catalog(destination.Directory(Path("plain")), Codec(None), "c")
    Catalog(old.destination, Codec(None), "d").create_point(old.point(1))
    assert "several clusters (c, d)" in cli("restore plain --plain --data new", 2)
    assert "Restored point 4" in cli("restore plain --plain --data new --cluster c")


def test_restore_accepts_a_mounted_volume_and_the_remains_of_a_killed_restore(cli, monkeypatch, capsys):
    for folder in ("lost+found", "restoring/store"):
        Path("volume", folder).mkdir(parents=True)
    Path("volume/seal.key").write_text("the node's own")
    monkeypatch.setattr(options, "PROGRESS_S", 0.0)
    assert run(["backup", "restore", "plain", "--plain", "--data", "volume"]) == 0
    assert "restoring: 100 %" in capsys.readouterr().err
    assert sorted(os.listdir("volume")) == ["identity.json", "lost+found", "seal.key", "shard-0"]
    assert ready("volume") == 8


@pytest.mark.parametrize(
    "when", ["from the start", "during the bodies", pytest.param("during the log", marks=pytest.mark.extended)]
)
def test_restore_to_a_full_disk_leaves_it_empty(cli, monkeypatch, when):
    if when == "from the start":
        monkeypatch.setattr(restore, "free_bytes", lambda path: 10)
    elif when == "during the bodies":
        monkeypatch.setattr(FolderFile, "pwritev", disk_full)
    else:
        append = DiskStore.append
        monkeypatch.setattr(
            DiskStore, "append", lambda *given: (monkeypatch.setattr(FolderFile, "pwritev", disk_full), append(*given))
        )
    assert "has free space" in cli("restore plain --plain --data new", 1)
    assert os.listdir("new") == []


@pytest.mark.slow
@pytest.mark.parametrize("place", ["destination", "spool"])
def test_backup_to_a_full_disk_leaves_nothing_behind_and_succeeds_later(single, tmp_path, monkeypatch, place):
    sent, process, write = single.produce("q", 3), single.writer(), destination.write_atomically
    with monkeypatch.context() as patch:
        if place == "spool":
            patch.setattr(snapshot.tempfile, "TemporaryFile", disk_full)
        else:
            patch.setattr(
                destination,
                "write_atomically",
                lambda path, *rest, **more: (disk_full if "bodies" in path.parts else write)(path, *rest, **more),
            )
        with pytest.raises(BackupError, match=f"No space left.*{'TMPDIR' if place == 'spool' else 'shorten --keep'}"):
            process.snapshot()
    assert [path for path in single.root.rglob("*") if path.is_file()] == single.recorded == []
    assert restored_bodies(tmp_path, single.catalog, process.snapshot()) == sent


@pytest.mark.parametrize("place", ["destination", "spool"])
def test_backup_does_not_fill_the_nodes_disk(single, tmp_path, monkeypatch, place):
    monkeypatch.setattr(snapshot.tempfile, "tempdir", str(tmp_path))
    check = space.protecting(single.directory, shutil.disk_usage(single.directory).total)
    if place == "spool":
        process = single.writer(check_space=check)
    else:
        process = single.writer(destination=destination.Directory(single.root, check))
    with pytest.raises(BackupError, match="the node uses the same disk, and needs its remaining space; free up"):
        process.snapshot()
    check(Path("/proc"), 1)  # another file system


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_key_file_works_as_editors_save_it(cli, encoding):
    Path("saved").write_text(f" {KEY_PREFIX}{KEY.hex()}\r\n\r\n", encoding)
    assert "is complete" in cli("verify backups --key saved")


def test_destination_may_hold_the_folders_of_other_programs(cli):
    Path("backups/postgres").mkdir()
    Path("backups/postgres/points").write_text("listing this fails, like listing another user's folder")
    assert "is complete" in cli("verify backups --key key")


def test_directory_syncs_the_folders_that_a_failed_write_created(tmp_path, monkeypatch):
    directory, synced = destination.Directory(tmp_path / "root"), []
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", disk_full)
        with pytest.raises(BackupError):
            directory.put("c/points/1", b"")
    monkeypatch.setattr(destination, "sync_directory", synced.append)
    directory.put("c/points/1", b"")
    assert {tmp_path, tmp_path / "root", tmp_path / "root/c"} <= set(synced)


def test_restore_syncs_the_folders_that_it_creates(cli, monkeypatch, tmp_path):
    synced = []
    monkeypatch.setattr(restore, "sync_directory", lambda path: synced.append(path.absolute()))
    cli("restore plain --plain --data new/data")
    assert {tmp_path, tmp_path / "new", tmp_path / "new/data"} <= set(synced)


def test_node_does_not_start_empty_after_a_killed_restore(tmp_path):
    (tmp_path / "restoring").mkdir()
    with pytest.raises(identity.IdentityError, match="has not finished.*run it again"):
        identity.claim_directory(tmp_path, "n1", {"n1": ""})
    assert os.listdir(tmp_path) == ["restoring"]


def test_restore_of_a_point_that_is_pruned_meanwhile_names_the_cause(cli, monkeypatch):
    first, _ = json.loads(cli("list plain --plain --json"))["points"]
    catalog, install = Catalog(destination.Directory(Path("plain")), Codec(None), "c"), restore._install
    monkeypatch.setattr(restore, "_install", lambda *given: (prune(catalog, 1 << 60), install(*given)))
    error = cli(f"restore plain --plain --data new --at {first['time']}", 1)
    assert "point 1 was deleted" in error
    assert "--keep" in error
    assert os.listdir("new") == []


def test_restore_refuses_to_replace_a_member_of_the_running_original(cli, monkeypatch):
    async def only_the_original_runs(node, peers, cluster, term, tls):
        return list(peers) if cluster == "c" else []

    monkeypatch.setattr(restore_command, "started_peers", only_the_original_runs)
    assert run(["keys", "seal-key", "seal.key"]) == 0
    Path("node.toml").write_text('node = "n1"\npeers = "n1=127.0.0.1:1,n2=127.0.0.1:2"\nseal_key = "seal.key"')
    assert "original cluster is still running on n2" in cli("restore plain --plain --data new --config node.toml", 1)
    assert not Path("new").exists()


def test_copy_of_the_state_leaves_the_reserve_of_its_source(tmp_path, monkeypatch):
    with closing(BackedUpCluster(tmp_path, "a")) as cluster:
        cluster.disk_reserve_bytes = reserve_bytes = 16 << 20
        cluster.serve("q")
        monkeypatch.setattr(snapshots, "free_bytes", lambda path: reserve_bytes + 1)
        with pytest.raises(BackupError, match="not enough disk space for a snapshot"):
            cluster.back_up()
        monkeypatch.setattr(snapshots, "free_bytes", lambda path: 2 * reserve_bytes)
        assert cluster.back_up().queues == 1
