"""What only a disk can do to a store: rot, fail, be full, be someone else's; and what is synced when."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from time import monotonic
from types import FrameType
from typing import Any
from unittest.mock import Mock
from weakref import ref

import pytest

from tests.storage.harness import (
    body,
    checked,
    dump,
    finished,
    install,
    keep,
    kept,
    let_go,
    quick_directory,
    take_all,
    take_bodies,
    tick,
    whole,
)
from trimaran.storage.base.background import UNTHROTTLED, Pause, no_pause
from trimaran.storage.base.disk import DirectoryInUseError, UnusableError, WrongIdentityError, set_aside
from trimaran.storage.base.protocols import BodyBatch, SnapshotError, StorageFailure
from trimaran.storage.block import ROW_BYTES
from trimaran.storage.database import (
    checksums,
    disk_space,
    disk_store,
    lmdb_live_ranges,
    lmdb_state,
    lmdb_tables,
    snapshot_install,
    snapshots,
)
from trimaran.storage.database.disk_store import DiskStore
from trimaran.storage.database.formats import FORMAT_MAX, NewerFormatError
from trimaran.storage.database.lmdb_live_ranges import CheckpointLiveRanges
from trimaran.storage.database.lmdb_tables import FORMAT_META, open_tables, put_format
from trimaran.storage.log import body_import, housekeeping, log, reclaim
from trimaran.storage.log.body_export import encode_partial_entries
from trimaran.storage.log.compaction import Compaction

BYTES_MAX = 64 * 1024 * 1024
ROOT = Path(__file__).parents[3]


def opened(directory: Path, **options: Any) -> DiskStore:
    return DiskStore(directory, **({"bytes_max": BYTES_MAX} | options))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[DiskStore]:
    store = opened(tmp_path / "store")
    yield store
    store.close()


def refuses_everything(store: DiskStore) -> None:
    calls: list[Callable[[], object]] = [
        lambda: store.get(b"k"),
        lambda: store.put(b"k", b"v"),
        lambda: store.delete(b"k"),
        lambda: store.first(b""),
        lambda: store.floor(b"", b""),
        lambda: list(store.scan(b"")),
        lambda: store.read(1, 0, 1),
        lambda: store.fingerprint(1),
        lambda: store.append(1, 1, b""),
        lambda: store.truncate(1),
        lambda: store.get_entry(1),
        lambda: store.term(1),
        lambda: store.keep_from(1),
        lambda: store.meta("hard"),
        lambda: store.set_meta("hard", b""),
        lambda: store.begin(),
        lambda: store.commit(),
        lambda: store.available_bytes(),
        lambda: store.start_body_read(0, 1),
        lambda: store.start_snapshot(),
        lambda: store.start_install(),
        lambda: store.start_digest(),
    ]
    for call in calls:
        with pytest.raises(StorageFailure):
            call()


# --- rot --------------------------------------------------------------------------------------------------------------

MARK = b"a string that is found nowhere else"


def flip(path: Path, place: int) -> None:
    with path.open("r+b") as file:
        file.seek(place)
        byte = file.read(1)[0]
        file.seek(place)
        file.write(bytes([byte ^ 1]))


@pytest.mark.parametrize("where", ["state", "log", "large entry"])
@pytest.mark.parametrize("position", [0, len(MARK) - 1])
def test_a_flipped_bit_on_disk_is_found(tmp_path: Path, where: str, position: int) -> None:
    store = opened(tmp_path)
    with tick(store):
        store.append(1, 1, b"" if where == "state" else MARK + bytes(100_000 if where == "large entry" else 0))
        store.put(b"key", MARK if where == "state" else b"")
    store.close()
    (path,) = [path for path in tmp_path.rglob("*.*") if MARK in path.read_bytes()]
    flip(path, path.read_bytes().index(MARK) + position)
    with pytest.raises(StorageFailure, match="checksum"):  # noqa: PT012 - when it is found depends on where it is
        store = opened(tmp_path)
        try:
            (store.get(b"key"), store.get_entry(1))
        finally:
            refuses_everything(store)
            store.close()


def test_whatever_is_damaged_in_the_log_is_an_error_with_a_name_and_never_a_wrong_answer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A store with files of each kind, of which any page may have a wrong bit, or be the end."""
    monkeypatch.setattr(disk_store, "SEGMENT_BYTES_MIN", 32 * 1024)
    monkeypatch.setattr(disk_space, "STATE_RESERVE_BYTES_MIN", 32 * 1024)
    temporary = quick_directory()
    giver, directory, copy = (Path(temporary.name) / name for name in ("giver", "whole", "damaged"))
    first, store = opened(giver, bytes_max=1 << 22), opened(directory, bytes_max=1 << 22)
    with tick(first):
        for index in range(1, 20):
            first.append(index, 1, body(b"%02d" % index * 500))
            keep(first, index, 1000)
        first.set_applied(19, 1)
        first.keep_from(19)
    take_all(store, first)
    first.close()
    store.close()
    store = opened(directory, bytes_max=1 << 22)
    for index in range(20, 60):
        with tick(store):
            store.append(index, 2, body(b"%d" % index * 1000))
            store.set_applied(index, 2)
            if index % 8 == 0:
                keep(store, index, 50)
            store.keep_from(index - 3)
            store.set_meta("hard", b"%d" % index)
    compaction = store._log.start_compaction(store._live)
    assert compaction is not None
    compaction.run(no_pause)
    store._log.finish_compaction(compaction)
    with tick(store):
        store.append(60, 2, b"last")
    wanted = dump(store)
    store.close()

    files = [
        path.relative_to(directory) for path in directory.rglob("*.*") if path.suffix in (".log", ".kept", ".taken")
    ]
    assert {path.suffix for path in files} == {".log", ".kept", ".taken"}
    found = dict.fromkeys(("error", "lost", "right"), 0)
    for file in files:
        for place in range(0, (directory / file).stat().st_size, 4096):
            for harm in (5, 50, 2000, 4090, None):
                shutil.copytree(directory, copy)
                if harm is None:
                    os.truncate(copy / file, place)
                else:
                    flip(copy / file, place + harm)
                found[outcome(copy, wanted)] += 1
                shutil.rmtree(copy)
    assert min(found.values()) > 0, found
    temporary.cleanup()


def outcome(directory: Path, wanted: dict[str, Any]) -> str:
    """Open a store and read all of it."""
    try:
        store = opened(directory, bytes_max=1 << 22)
    except StorageFailure:
        return "error"
    try:
        if store.damage is not None:
            return "error"
        if store.has_lost_data:
            return "lost"
        assert store.first_index <= store.checkpoint_index + 1
        finished(
            store.start_check(UNTHROTTLED)
        )  # the bytes of messages have checksums of their own, which are not read here
        seen = dump(store, wanted["last"][0] - len(wanted["journal"]) + 1)
        # Less of the log may be left for other replicas: what is applied has done its work.
        assert seen == wanted | {"journal": wanted["journal"][-len(seen["journal"]) :]}
        return "right"
    except StorageFailure:
        return "error"
    finally:
        store._fail(RuntimeError("nothing is saved"))
        store.close()


def test_a_file_that_is_no_store_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "store" / "state" / "data.mdb"
    path.parent.mkdir(parents=True)
    path.write_bytes(b"not a database" * 1000)
    with pytest.raises(StorageFailure, match="cannot be opened"):
        opened(tmp_path)


# --- whose directory --------------------------------------------------------------------------------------------------


def test_a_newer_format_is_refused_with_both_versions(tmp_path: Path) -> None:
    opened(tmp_path).close()
    tables = open_tables(tmp_path / "store" / "state", BYTES_MAX, shared=True)
    with tables.env.begin(write=True, buffers=True) as txn:
        put_format(txn, tables, FORMAT_MAX + 1)
    tables.env.close()
    with pytest.raises(
        NewerFormatError, match=rf"format {FORMAT_MAX + 1}.* up to {FORMAT_MAX}: run the release"
    ) as refusal:
        opened(tmp_path)
    assert "cannot go back" in str(refusal.value)


def test_a_second_process_is_refused_and_told_who_is_first(tmp_path: Path) -> None:
    program = f"""
        import sys
        from pathlib import Path
        from trimaran.storage.database.disk_store import DiskStore
        store = DiskStore(Path({str(tmp_path)!r}), bytes_max={BYTES_MAX})
        print("open", flush=True)
        sys.stdin.read()
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as first:
        assert first.stdout is not None
        assert first.stdout.readline() == "open\n"
        with pytest.raises(DirectoryInUseError, match=rf"in use by process {first.pid}"):
            opened(tmp_path)
        first.kill()
    opened(tmp_path).close()


def test_another_replica_is_refused(tmp_path: Path) -> None:
    opened(tmp_path).close()  # a directory without an owner gets one
    opened(tmp_path, identity="shard 0 of n1").close()
    with pytest.raises(WrongIdentityError, match="belongs to shard 0 of n1, not to shard 0 of n2"):
        opened(tmp_path, identity="shard 0 of n2")
    opened(tmp_path, identity="shard 0 of n1").close()


def test_a_state_from_another_replica_does_not_change_whose_directory_it_is(tmp_path: Path) -> None:
    one, two = opened(tmp_path / "1", identity="n1"), opened(tmp_path / "2", identity="n2")
    with tick(one):
        one.append(1, 1, b"")
        one.set_applied(1, 1)
    take_all(two, one)
    one.close()
    two.close()
    opened(tmp_path / "2", identity="n2").close()


# --- durability -------------------------------------------------------------------------------------------------------

COMMITS = """
    import os, sys
    from pathlib import Path
    from trimaran.storage.database.disk_store import DiskStore
    from trimaran.storage.base.protocols import StorageFailure
    store = DiskStore(Path(sys.argv[1]), bytes_max=1 << 24)
    os.write(1, b"open;")
    for index in range(1, 6):
        try:
            store.begin()
            store.append(index, 1, b"body" * 1000)
            store.put(b"key", b"%d" % index)
            store.set_applied(index, 1)
            if index % 2:
                store.request_checkpoint()
            store.commit()
        except StorageFailure as failure:
            os.write(1, b"failed;")
            continue
        os.write(1, b"done;")
    os._exit(0)
"""


def traced(directory: Path, *options: str) -> tuple[str, list[str]]:
    """What a process that commits five times says, and its system calls of interest in order."""
    if shutil.which("strace") is None:
        pytest.skip("strace is not installed")
    log = directory / "trace"
    command = [
        "strace",
        "-f",
        "-y",
        "-o",
        str(log),
        "-e",
        "trace=fdatasync,fsync,write,pwrite64,writev,pwritev,pwritev2,openat",
    ]
    command += [*options, sys.executable, "-c", textwrap.dedent(COMMITS), str(directory / "store")]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    if not log.exists() or "PTRACE" in ended.stderr:
        pytest.skip("strace may not trace here")
    return ended.stdout, log.read_text().splitlines()


def test_a_commit_returns_after_its_frame_is_synced_and_saves_only_what_is_durable_in_the_log(tmp_path: Path) -> None:
    """Of the state pages are synced before its root is written, through a descriptor that syncs each write."""
    said, calls = traced(tmp_path)
    assert said == "open;" + "done;" * 5
    (root, *_) = [call for call in calls if "openat" in call and "data.mdb" in call and "O_DSYNC" in call]
    root = root.rsplit("= ", 1)[1].split("<")[0]
    steps = ""
    for call in calls:
        if ".log>" in call:
            steps += "F" if "fdatasync(" in call else "f" if " pwritev" in call else ""
        elif f"pwrite64({root}<" in call:
            steps += "R"
        elif "data.mdb" in call and "openat" not in call:
            steps += "S" if "fdatasync(" in call else "s"
        elif "write(1<" in call and "done;" in call:
            steps += "!"
    commits = [step.replace("ss", "s").replace("ss", "s") for step in steps.split("!")]
    assert [commit[-5:] for commit in commits[:5:2]] == ["fFsSR"] * 3, steps
    assert commits[1:5:2] == ["fF"] * 2, steps


def test_an_entry_that_changes_nothing_is_saved_some_time_as_well(store: DiskStore) -> None:
    """Its bytes wait for that."""
    for index in (1, 2):
        with tick(store):
            store.append(index, 1, b"")
            store.set_applied(index, 1)
    assert (store.checkpoint_index, store._checkpoint_policy.due_s < inf) == (1, True)


@pytest.mark.parametrize("call", ["fdatasync", "pwritev,pwritev2", "pwrite64"])
def test_the_first_error_of_the_disk_ends_the_store(tmp_path: Path, call: str) -> None:
    """The kernel and LMDB would go on: only one call fails here, and all that follow would succeed."""
    _, calls = traced(tmp_path)
    before_open_ends = next(number for number, line in enumerate(calls) if '"open;"' in line)
    nth = sum(f"{name}(" in line for line in calls[:before_open_ends] for name in call.split(","))
    shutil.rmtree(tmp_path / "store")
    said, _ = traced(tmp_path, "-e", f"inject={call}:error=EIO:when={nth + 2}")
    assert said.startswith("open;")
    assert "failed;" in said
    assert "done" not in said[said.index("failed") :], said


def test_a_store_that_failed_refuses_every_further_call(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    with tick(store):
        store.put(b"k", b"v")

    def unreadable(path: Path) -> int:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(disk_space, "free_bytes", unreadable)
    with pytest.raises(StorageFailure, match="Input/output error") as failure:
        store.available_bytes()
    assert isinstance(failure.value.__cause__, OSError)
    monkeypatch.undo()
    refuses_everything(store)


def test_a_full_map_ends_the_store(tmp_path: Path) -> None:
    store = opened(tmp_path, bytes_max=1024 * 1024)
    store.begin()
    number = 0
    with pytest.raises(StorageFailure, match="with [0-9]+ bytes free on its disk: MapFull"):  # noqa: PT012 - which record does not fit is LMDB's business
        while number < 10_000:
            number += 1
            store.put(b"%d" % number, bytes(1000))
    refuses_everything(store)
    store.close()


def test_a_closed_store_refuses_everything(store: DiskStore) -> None:
    store.close()
    store.close()
    refuses_everything(store)


# --- what is taken from other replicas --------------------------------------------------------------------------------


def prepared(tmp_path: Path) -> tuple[DiskStore, list[tuple[int, bytes]]]:
    """A follower with entries of its own and the bodies that it needs, and a leader's state at entry 3."""
    leader, follower = opened(tmp_path / "leader"), opened(tmp_path / "follower")
    with tick(leader):
        for index in range(1, 5):
            leader.append(index, 1, body(b"leader's" * 100))
        keep(leader, 1, 800)
        keep(leader, 3, 800)
        leader.put(b"queue", b"leader's")
        leader.set_applied(3, 1)
    with tick(follower):
        follower.append(1, 1, body(b"leader's" * 100))
        keep(follower, 1, 800)
        for index in range(2, 6):
            follower.append(index, 0, b"follower's" * 1000)
        follower.put(b"queue", b"follower's")
        follower.set_meta("hard", b"follower's")
        follower.set_applied(1, 1)
    take_bodies(follower, leader, 3)
    pieces = whole(finished(leader.start_snapshot()))
    leader.close()
    return follower, pieces


def test_a_crash_at_any_line_of_an_installation_leaves_the_old_store_or_the_new(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(disk_store, "SEGMENT_BYTES_MIN", 32 * 1024)
    monkeypatch.setattr(disk_space, "STATE_RESERVE_BYTES_MIN", 32 * 1024)
    monkeypatch.setitem(globals(), "BYTES_MAX", 1 << 20)
    temporary = quick_directory()
    tmp_path = Path(temporary.name)
    follower, pieces = prepared(tmp_path)
    old = dump(follower)
    directory, found = tmp_path / "follower", tmp_path / "found"
    code = {module.__file__ for module in (snapshot_install, lmdb_tables, log, body_import)}
    moments: list[Path] = []
    seen: set[bytes] = set()

    def photograph(frame: FrameType, event: str, _: object) -> Any:
        """Keep what a process would find that opened the directory if this one ended before the next line."""
        if frame.f_code.co_filename not in code:
            return None
        files = {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*.*")}
        fingerprint = repr(sorted((str(name), hash(data)) for name, data in files.items())).encode()
        if fingerprint not in seen:
            seen.add(fingerprint)
            moment = found / str(len(moments))
            for name, data in files.items():
                (moment / name).parent.mkdir(parents=True, exist_ok=True)
                (moment / name).write_bytes(data)
            moments.append(moment)
        return photograph

    incoming = follower.start_install()
    incoming.begin_state(sum(len(data) for _, data in pieces))
    for piece in pieces:
        incoming.write(*piece)
    before = sys.gettrace()
    threading.settrace(photograph)
    try:
        checked(incoming, (3, 1))
        sys.settrace(photograph)
        incoming.finish()
    finally:
        threading.settrace(before)  # type: ignore[arg-type]
        sys.settrace(before)
    follower.close()
    after = opened(directory)
    new = dump(after)
    after.close()
    assert new["last"] == (3, 1)
    assert set(new["kept"]) == {1, 3}
    assert new["meta"] == old["meta"]

    outcomes = []
    for moment in moments:
        survivor = opened(moment)
        outcomes.append(dump(survivor))
        assert not list(moment.rglob("incoming*"))
        survivor.close()
    assert all(outcome in (old, new) for outcome in outcomes)
    assert outcomes.index(new) >= 4, "the steps before the last were seen"
    assert new not in outcomes[: outcomes.index(new)]
    assert old not in outcomes[outcomes.index(new) :]
    temporary.cleanup()


def test_an_installation_syncs_the_file_before_its_name_and_then_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower, pieces = prepared(tmp_path)
    calls: list[str] = []
    syncers: list[threading.Thread] = []
    fsync, replace = os.fsync, os.replace

    def note_fsync(descriptor: int) -> None:
        calls.append(f"fsync {Path(os.readlink(f'/proc/self/fd/{descriptor}')).name}")
        if calls[-1].startswith("fsync incoming"):
            syncers.append(threading.current_thread())
        fsync(descriptor)

    def note_replace(source: Path, target: Path) -> None:
        calls.append(f"replace {target.name}")
        replace(source, target)

    monkeypatch.setattr(os, "fsync", note_fsync)
    monkeypatch.setattr(os, "replace", note_replace)
    install(follower, pieces, (3, 1))
    follower.close()
    assert [call.partition("-")[0] for call in calls[-3:]] == ["fsync incoming", "replace data.mdb", "fsync state"]
    assert syncers[0] is not threading.current_thread(), "a tick would wait for gigabytes"


@pytest.mark.parametrize(
    ("table", "key", "value", "why"),
    [
        ("state", b"k", b"\0\0\0\0bad", "b'k' does not match"),
        ("meta", b"saved", b"\0\0\0\0bad", "b'saved' does not match"),
        ("meta", FORMAT_META, checksums.add_checksum(FORMAT_META, b"\xff\0\0\0"), "format 255"),
    ],
)
def test_a_state_of_a_damaged_store_is_refused(
    tmp_path: Path, store: DiskStore, table: str, key: bytes, value: bytes, why: str
) -> None:
    """Its own checksum is right."""
    with tick(store):
        store.append(1, 1, b"mine")
    before = dump(store)
    leader = opened(tmp_path / "leader")
    with tick(leader):
        leader.append(1, 1, b"entry")
        leader.set_applied(1, 1)
    take_bodies(store, leader, 1)
    pieces = whole(finished(leader.start_snapshot()))
    leader.close()
    path = tmp_path / "copy.mdb"
    path.write_bytes(b"".join(data for _, data in pieces)[:-4])
    tables = open_tables(path, BYTES_MAX, shared=False)
    with tables.env.begin(write=True) as txn:
        txn.put(key, value, db=getattr(tables, table))
    tables.env.close()
    data = path.read_bytes()
    incoming = store.start_install()
    data += checksums.crc32(data).to_bytes(4, "little")
    incoming.begin_state(len(data))
    incoming.write(0, data)
    with pytest.raises(ValueError, match=why):
        checked(incoming, (1, 1))
    assert dump(store) == before


def test_a_state_is_refused_if_anything_is_missing_that_was_said_to_have_come(tmp_path: Path, store: DiskStore) -> None:
    leader = opened(tmp_path / "leader")
    with tick(leader):
        leader.append(1, 1, body(b"one"))
        keep(leader, 1, 3)
        leader.set_applied(1, 1)
    store.start_install().add(BodyBatch(0, 1, 0, encode_partial_entries([])))
    copy = finished(leader.start_snapshot())
    with pytest.raises(ValueError, match="needs the bodies of entry 1, which were not received"):
        install(store, whole(copy), copy.applied)
    assert store.start_install().bodies_upto == 0
    take_all(store, leader)
    leader.close()


def test_it_is_known_after_a_restart_how_new_a_state_must_be_for_what_was_taken(tmp_path: Path) -> None:
    """Of one entry a part was left out that an older state needs."""
    leader, store = opened(tmp_path / "leader"), opened(tmp_path / "store")
    with tick(leader):
        leader.append(1, 1, body(b"twice"))
        keep(leader, 1, 5)
        leader.set_applied(1, 1)
    copy = finished(leader.start_snapshot())
    with tick(leader):
        keep(leader, 1, 2)
        leader.append(2, 1, b"")
        leader.set_applied(2, 1)
        leader.keep_from(2)
        leader.request_checkpoint()
    take_bodies(store, leader, 2)
    store._log.body_import.finish()
    while not store._log.body_import.is_done:
        os.sched_yield()
    store.close()
    store = opened(tmp_path / "store")
    assert store.start_install().bodies_upto == 2
    with pytest.raises(ValueError, match="too old for the received bodies"):
        install(store, whole(copy), copy.applied)
    store.close()
    leader.close()


def test_what_was_taken_goes_when_it_came_by_the_log_after_all(tmp_path: Path, store: DiskStore) -> None:
    leader = opened(tmp_path / "leader")
    with tick(leader):
        leader.append(1, 1, body(b"one"))
        keep(leader, 1, 3)
        leader.set_applied(1, 1)
    incoming = take_bodies(store, leader, 1)
    leader.close()
    with pytest.raises(ValueError, match="incomplete"):
        incoming.check((1, 1))
    store._log.body_import.finish()
    while not store._log.body_import.is_done:
        os.sched_yield()
    taken = list((tmp_path / "store").rglob("*.taken"))
    assert len(taken) == 1
    with tick(store):
        store.append(1, 1, body(b"one"))
        keep(store, 1, 3)
        store.set_applied(1, 1)
    assert (kept(store), taken[0].exists()) == ({1: b"one"}, False)


@pytest.fixture
def patience(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Whatever is checked beside the ticks waits until this is set."""
    ticked, checksum = threading.Event(), checksums.crc32

    def patient(data: bytes, start: int = 0) -> int:
        if threading.current_thread() is not threading.main_thread():
            assert ticked.wait(30), "no tick went on"
        return int(checksum(data, start))

    for module in (snapshots, checksums):
        monkeypatch.setattr(module, "crc32", patient)
    return ticked


def test_ticks_go_on_beside_a_copy(store: DiskStore, patience: threading.Event) -> None:
    with tick(store):
        store.put(b"large", os.urandom(100_000))
    copy, beside = store.start_snapshot(), 0
    while not copy.ready:
        with tick(store):
            store.put(b"beside", beside.to_bytes(8, "big"))
            store.request_checkpoint()
        beside += 1
        if beside > 2:
            patience.set()
    assert beside > 2
    copy.close()


def test_ticks_go_on_beside_the_check_of_a_state(tmp_path: Path, patience: threading.Event) -> None:
    patience.set()
    store, pieces = prepared(tmp_path)
    incoming, beside = store.start_install(), 0
    incoming.begin_state(sum(len(data) for _, data in pieces))
    for piece in pieces:
        incoming.write(*piece)
    patience.clear()
    incoming.check((3, 1))
    while not incoming.checked:
        with tick(store):
            store.put(b"beside", beside.to_bytes(8, "big"))
            store.request_checkpoint()
        beside += 1
        if beside > 2:
            patience.set()
    assert beside > 2
    incoming.finish()
    store.close()


def test_a_store_that_is_closed_waits_for_its_copy(tmp_path: Path) -> None:
    store = opened(tmp_path)
    with tick(store):
        store.put(b"large", os.urandom(1_000_000))
    copy = store.start_snapshot()
    store.close()
    assert not copy.is_running
    opened(tmp_path).close()


def full(*arguments: object) -> int:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_copy_that_could_not_be_made_says_so(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    with tick(store):
        pass
    monkeypatch.setattr(os, "pwrite", full)
    copy = store.start_snapshot()
    copy.join()
    with pytest.raises(SnapshotError, match="No space left"):
        assert copy.ready
    assert store.available_bytes() > 0, "the store itself is sound"


def test_a_copy_that_leaves_too_little_room_is_not_made(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    with tick(store):
        store.put(b"large", bytes(100_000))
    monkeypatch.setattr(snapshots, "free_bytes", lambda path: 150_000)
    copy = store.start_snapshot()
    copy.join()
    with pytest.raises(SnapshotError, match="not enough disk space for a snapshot"):
        assert copy.ready


def test_a_copy_of_what_cannot_be_read_ends_the_store(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(descriptor: int, size: int, offset: int) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "pread", broken)
    copy = store.start_snapshot()
    copy.join()
    with pytest.raises(StorageFailure, match="Input/output error"):
        assert copy.ready


def test_a_state_or_bodies_that_do_not_fit_are_refused_and_the_store_goes_on(
    tmp_path: Path, store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    incoming = store.start_install()
    with pytest.raises(SnapshotError, match="not enough space for a snapshot"):
        incoming.begin_state(1 << 60)
    incoming.begin_state(100)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        with pytest.raises(SnapshotError, match="No space left"):
            incoming.write(0, b"x")
    incoming.abandon()

    leader = opened(tmp_path / "leader")
    with tick(leader):
        leader.append(1, 1, body(b"one"))
        leader.set_applied(1, 1)
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", full)
        with pytest.raises(SnapshotError, match="No space left"):  # noqa: PT012 - it is tried in the background
            incoming.add(finished(leader.start_body_read(0, 100)).result)
            while True:
                incoming.is_busy  # noqa: B018
    assert incoming.bodies_upto == 0
    with tick(store):
        store.put(b"k", b"v")
    take_all(store, leader)
    leader.close()


def test_nothing_is_left_behind_by_a_crash(tmp_path: Path) -> None:
    store = opened(tmp_path)
    (tmp_path / "store" / "state" / "incoming-half.mdb").write_bytes(b"half a state")
    finished(store.start_snapshot())
    store.close()
    opened(tmp_path).close()
    names = {path.name for path in tmp_path.rglob("*") if path.suffix != ".spare"}
    assert names == {"owner.lock", "store", "state", "log", "data.mdb", "lock.mdb"}


# --- room -------------------------------------------------------------------------------------------------------------


def allocated_bytes(directory: Path) -> int:
    found = 0
    for path in directory.rglob("*.*"):
        with suppress(FileNotFoundError):  # files come and go in the background
            found += path.stat().st_blocks * 512
    return found


def test_acks_go_on_for_ever_in_blocks_that_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk is full from one moment on: nobody gets a block any more, and the store must not need one."""
    temporary = quick_directory()
    directory = Path(temporary.name)
    store = opened(directory)
    sent = 3_000
    with tick(store):
        for index in range(1, sent + 1):
            store.append(index, 1, body(b"%d" % index * 10))
            keep(store, index, 10)
        store.set_applied(sent, 1)
    while not store._log.spares.is_filled:
        with tick(store):
            store.request_checkpoint()
    monkeypatch.setattr(os, "posix_fallocate", full)
    monkeypatch.setattr(disk_space, "free_bytes", lambda path: 0)
    there_bytes, room_bytes = allocated_bytes(directory), store.available_bytes()
    assert 0 < room_bytes < 4 * 1024 * 1024
    highest = 0
    for index in range(sent + 1, 2 * sent + 1):
        with tick(store):
            store.append(index, 1, b"ack" * 300)
            let_go(store, (index * 1009) % sent + 1)  # all over the state
            store.set_applied(index, 1)
            store.keep_from(index)
            if index % 10 == 0:
                store.request_checkpoint()
        if index % 50 == 0:
            highest = max(highest, allocated_bytes(directory))
    assert not kept(store)
    assert highest <= there_bytes
    store.close()
    temporary.cleanup()


def test_of_little_room_the_log_gets_its_reserve_before_the_state(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The state can do with less by saving oftener, and then does."""
    there = disk_space.STATE_RESERVE_BYTES_MIN
    with monkeypatch.context() as patched:
        patched.setattr(store._log.spares, "fill", no_pause)  # there is no room for spares
        patched.setattr(disk_space, "free_bytes", lambda path: 0)
        with tick(store):
            pass
        assert (store._state.reserved_bytes, store._checkpoint_policy.free_pages) == (there // 4, there // 4 // 4096)
    while store._state.reserved_bytes < there:
        with tick(store):
            store.request_checkpoint()


def test_a_state_that_has_become_small_gives_back_its_room_with_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lmdb_state, "SHRINK_BYTES", (1 << 20, 1 << 30))
    store, path = opened(tmp_path), tmp_path / "store" / "state" / "data.mdb"
    with tick(store):
        for number in range(10_000):
            store.put(b"%d" % number, bytes(1000))
    with tick(store):
        for number in range(1, 10_000):
            store.delete(b"%d" % number)
        store.request_checkpoint()
    sizes = []
    for is_full in (True, False):
        with monkeypatch.context() as patched:
            patched.setattr(lmdb_state, "free_bytes", lambda path, free=0 if is_full else 1 << 30: free)
            store.close()
            store = opened(tmp_path)
        sizes.append(path.stat().st_size)
        assert list(store.scan(b"")) == [(b"0", bytes(1000))]
    store.close()
    assert sizes[0] > 10_000_000 > 100_000 > sizes[1]


def test_what_is_needed_of_entries_is_found_some_chunks_at_a_time(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many there are in an entry: ticks wait meanwhile."""
    with tick(store):
        for index in range(1, 41):
            store.append(index, 1, body(bytes(index)))
            for place in range(index % 4):  # chunks of one message each
                keep(store, index, 1, ROW_BYTES + place, chunk_id=10 * index + place)
        store.request_checkpoint()
    monkeypatch.setattr(lmdb_live_ranges, "_BATCH", 5)
    looks, look = list[int](), CheckpointLiveRanges._entries

    def noted(*asked: Any) -> Any:
        found = look(*asked)
        looks.append(sum(map(len, found[0].values())))
        return found

    monkeypatch.setattr(CheckpointLiveRanges, "_entries", noted)
    for first, end in ((0, 50), (1, 41), (3, 4), (4, 5), (7, 7), (10, 31)):
        found = [index for index, _ in store._live.ranges(first, end)]
        assert found == [index for index in range(max(first, 1), min(end, 41)) if index % 4]
    assert 5 <= max(looks) <= 7


def test_what_nobody_needs_any_more_goes_back_to_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    temporary = quick_directory()
    directory = Path(temporary.name)
    store = opened(directory)
    for index in range(1, 101):
        with tick(store):
            store.append(index, 1, body(bytes(200_000)))
            keep(store, index, 200_000)
            store.set_applied(index, 1)
    assert allocated_bytes(directory) > 20_000_000
    with tick(store):
        for index in range(1, 101):
            let_go(store, index)
        store.request_checkpoint()
    deadline_s = monotonic() + 30
    while allocated_bytes(directory) > 16 * 512 * 1024:
        assert monotonic() < deadline_s, "nothing comes back"
        with tick(store):
            store.keep_from(101)
            store.request_checkpoint()
    store.close()
    temporary.cleanup()


def test_all_goes_back_to_the_disk_though_nothing_happens_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a disk that was full nothing would ever happen again: messages are refused for as long as there is no room."""
    monkeypatch.setattr(reclaim, "STEPS_MAX", 2)
    monkeypatch.setattr(disk_store, "HOUSEKEEPING_S", 0.001)
    store = opened(tmp_path)
    with tick(store):
        pass
    for index in range(1, 31):
        with tick(store):
            store.append(index, 1, body(bytes(500_000)))
    with tick(store):
        store.set_applied(30, 1)
        store.request_checkpoint()
    deadline_s = monotonic() + 30
    while store._log.used_bytes > 6 * 512 * 1024:
        assert monotonic() < deadline_s, "nothing comes back"
        assert store.due_s < inf
        with tick(store):
            store.keep_from(31)
    store.close()


def test_a_full_disk_that_was_drained_takes_messages_again_though_some_stay_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However much is kept free for acks."""
    monkeypatch.setattr(disk_store, "HOUSEKEEPING_S", 0.01)
    reserve_bytes = BYTES_MAX // 2
    store, index = opened(tmp_path, reserve_bytes=reserve_bytes), 0
    while store.available_bytes() > reserve_bytes:
        with tick(store):
            for _ in range(20):
                index += 1
                store.append(index, 1, body(bytes(20_000)))
                if index % 10 == 0:
                    keep(store, index, 20_000)
            store.set_applied(index, 1)
    deadline_s = monotonic() + 30
    while store.available_bytes() < 3 * reserve_bytes // 2:
        assert monotonic() < deadline_s, "messages are refused for ever"
        with tick(store):
            store.keep_from(index + 1)
    store.close()


@pytest.mark.parametrize(("in_place", "has_room"), [(True, True), (False, False)])
def test_spares_are_no_room_on_a_file_system_that_never_writes_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_place: bool, has_room: bool
) -> None:
    monkeypatch.setattr(disk_space, "writes_in_place", lambda path: in_place)
    store = opened(tmp_path)
    while not store._log.spares.is_filled:
        with tick(store):
            store.request_checkpoint()
    monkeypatch.setattr(disk_space, "free_bytes", lambda path: 4096)
    assert (store.available_bytes() > 0) == has_room
    store.close()


def test_messages_are_refused_while_acks_and_a_move_still_have_a_spare_each(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a reserve of two segments, as by default."""
    while not store._log.spares.is_filled:
        with tick(store):
            store.request_checkpoint()
    monkeypatch.setattr(disk_space, "free_bytes", lambda path: 0)
    for _ in range(2):
        store._log.spares.take(1, leave=0)
    assert store.available_bytes() < 2 * store._segment_bytes


def test_a_lack_of_address_space_is_not_blamed_on_the_disk(tmp_path: Path) -> None:
    with pytest.raises(UnusableError, match="address space.*--store-bytes-max"):
        opened(tmp_path, bytes_max=1 << 60)
    opened(tmp_path).close()


def test_what_is_about_to_be_removed_is_room(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Or messages would be refused until it is."""
    with tick(store):
        pass
    while not store._log.spares.is_filled:
        with tick(store):
            store.request_checkpoint()
    monkeypatch.setattr(store._log.spares, "fill", no_pause)
    before = store.available_bytes()
    for index in range(1, 61):
        with tick(store):
            store.append(index, 1, body(bytes(500_000)))
    with tick(store):
        store.set_applied(60, 1)
        store.request_checkpoint()
    assert store.available_bytes() < before - 28_000_000
    with tick(store):
        store.keep_from(61)
        store.request_checkpoint()
    assert store.available_bytes() >= before - 2_000_000


def test_a_store_is_closed_and_saved_while_something_is_moved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def endless(compaction: Compaction, pause: Pause) -> None:
        while True:
            pause(0)

    monkeypatch.setattr(housekeeping, "COMPACTION_BYTES_MIN", 0)
    monkeypatch.setattr(Compaction, "run", endless)
    store = opened(tmp_path)
    for index in range(1, 11):
        with tick(store):
            store.append(index, 1, body(bytes(200_000)))
            keep(store, index, 10)
            store.set_applied(index, 1)
            store.keep_from(index)
            store.request_checkpoint()
    assert store._space.housekeeping._compacting is not None
    with tick(store):
        store.append(11, 1, b"")
        store.set_applied(11, 1)
    store.close()
    store = opened(tmp_path)
    assert store.checkpoint_index == 11
    store.close()


# --- set aside --------------------------------------------------------------------------------------------------------


def test_what_is_set_aside_is_kept_once_and_the_store_is_empty(tmp_path: Path) -> None:
    for index in (1, 2):
        store = opened(tmp_path)
        assert store.last_index == 0
        with tick(store):
            for filled in range(1, index + 1):
                store.append(filled, 1, b"entry")
        with pytest.raises(DirectoryInUseError):
            set_aside(tmp_path)
        store.close()
        set_aside(tmp_path)
    store = opened(tmp_path)
    assert store.last_index == 0
    store.close()
    shutil.rmtree(tmp_path / "store")
    (tmp_path / "damaged").rename(tmp_path / "store")
    store = opened(tmp_path)
    assert store.last_index == 2, "the operator can put it back"
    store.close()


def test_what_was_set_aside_goes_when_its_room_is_needed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beside the ticks: there may be thousands of files."""
    opened(tmp_path).close()
    set_aside(tmp_path)
    store, aside = opened(tmp_path), tmp_path / "damaged"
    removers = set[threading.Thread]()
    unlink = Path.unlink

    def noted(path: Path, missing_ok: bool = False) -> None:
        if aside in path.parents:
            removers.add(threading.current_thread())
        unlink(path, missing_ok)

    monkeypatch.setattr(Path, "unlink", noted)
    monkeypatch.setattr(disk_space, "free_bytes", lambda path: 1 << 30)
    store.available_bytes()
    assert (aside.exists(), store._space._removal) == (True, None)
    monkeypatch.setattr(disk_space, "free_bytes", lambda path: 1)
    store.available_bytes()
    while store._space._removal is not None:
        store.available_bytes()
    assert not aside.exists()
    assert len(removers - {threading.current_thread()}) == len(removers) == 1
    store.close()


# --- memory -----------------------------------------------------------------------------------------------------------


def test_bodies_that_were_given_do_not_stay_in_memory(store: DiskStore) -> None:
    """A replica may give all it has while nobody sends anything, and so nothing is saved."""
    with tick(store):
        store.append(1, 1, body(bytes(1000)))
    given = [ref(finished(store.start_body_read(0, 1000))) for _ in range(10)]
    assert sum(each() is not None for each in given) <= 1


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(("shared_mib", "releases"), [(1, 0), (2, 1)])
def test_mapped_pages_are_released_at_a_checkpoint_above_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_mib: int, releases: int
) -> None:
    monkeypatch.setattr(lmdb_state, "RESIDENT_BYTES_MAX", 2**20)
    monkeypatch.setattr("trimaran.storage.base.disk._shared_bytes", lambda: shared_mib * 2**20)
    store = opened(tmp_path)
    with tick(store):
        store.put(b"key", b"value")
    resident = store._state._resident
    libc = resident._libc = Mock(wraps=resident._libc)
    with tick(store):
        store.request_checkpoint()
    assert [call.args[2] for call in libc.madvise.call_args_list] == [mmap.MADV_DONTNEED] * releases
    assert store.get(b"key") == b"value"
    store.close()
