"""What a replica's disk may go through. Each raises when the log has lost or made up anything."""

from __future__ import annotations

from contextlib import suppress
from copy import deepcopy
from itertools import count
from random import Random

import pytest

from tests.simulation.files import CrashError, MemoryFiles
from tests.storage.log.replica import Replica
from trimaran.storage.base.protocols import DamageError, StorageFailure
from trimaran.storage.log.format import FIRST_FRAME_POSITION, PAGE_BYTES, Fingerprint, encode_frame, entry_crc
from trimaran.storage.log.preallocation import SparePool
from trimaran.storage.log.segment import UNKNOWN

LIVES = 8


def crashes(seed: int) -> None:
    """Every life ends in the middle of some step, by a power cut or alone; sometimes so does the next start."""
    replica = Replica(seed)
    random = replica.random
    for _ in range(LIVES):
        replica.files.end_at = replica.files.steps + random.randrange(1, 200)
        with pytest.raises(CrashError):
            replica.run_until_crash()
        while random.random() < 0.3:
            replica.files.restart(power=random.random() < 0.7)
            replica.files.end_at = replica.files.steps + random.randrange(1, 10)
            with suppress(CrashError):
                replica.open()
        replica.restart(power=random.random() < 0.7)


def full_disk(seed: int) -> None:
    """Every life ends on a disk that is full: until then acks go on, in blocks that the log has already."""
    replica = Replica(seed)
    for _ in range(LIVES):
        for _ in range(replica.random.randrange(1, 30)):
            replica.tick()
        replica.log.spares.fill(lambda _: None)
        free_bytes, replica.files.free_bytes, replica.is_full = replica.files.free_bytes, 0, True
        replica.files.end_at = replica.files.steps + replica.random.randrange(1, 500)
        with pytest.raises(CrashError):
            replica.run_until_crash()
        replica.restart(power=replica.random.random() < 0.7)
        replica.files.free_bytes, replica.is_full = free_bytes, False


def errors(seed: int) -> None:
    """Every life ends with an error of the disk, and then perhaps a power cut."""
    replica = Replica(seed)
    random = replica.random
    for _ in range(LIVES):
        replica.files.fail_at = replica.files.steps + random.randrange(1, 200)
        replica.files.end_at = replica.files.fail_at + 50  # for whoever does not heed the error
        with pytest.raises((StorageFailure, OSError, CrashError)) as ended:
            replica.run_until_crash()
        if ended.type is StorageFailure:
            with pytest.raises(StorageFailure):
                replica.log.write(0)
        replica.restart(power=random.random() < 0.3)


def reuse(seed: int) -> None:
    """A file that is not needed any more is written again, and then the power fails."""
    files = MemoryFiles(Random(seed))
    files.create("00000001.log", PAGE_BYTES)
    files.sync_names()
    spares = SparePool(files, count(2), PAGE_BYTES, 1)
    spares.recycle([("00000001.log", PAGE_BYTES)])
    file = files.open(spares.take(PAGE_BYTES, leave=0)[0])
    file.pwritev([b"new"], 0)
    file.sync()
    files.restart(power=True)
    assert "00000001.log" not in files.sizes(), "it would be taken for what it was"


def damage(seed: int) -> None:
    """Any bit of the disk changes. What is there then is right; what is not has a name, or the log says it is lost."""
    replica = Replica(seed)
    random = replica.random
    for _ in range(random.randrange(5, 60)):
        replica.tick()
    replica.log.write(replica.commit_index)  # so that the last frame with anything in it has a witness
    replica.log.sync()
    for _ in range(10):
        replica.folder = files = deepcopy(replica.files)
        names = sorted(files.sizes())
        newest = max(name for name in names if name.endswith(".log"))
        file = files.open(random.choice([newest, random.choice(names)]))
        page = random.randrange(0, len(file.durable), PAGE_BYTES)
        file.flip(page + random.choice((random.randrange(64), random.randrange(PAGE_BYTES))), random.randrange(8))
        check_honesty(replica)


def lies(seed: int) -> None:
    """The disk says that it has a frame, and has lost it or put it elsewhere. The log is right, or says it is lost."""
    replica = Replica(seed)
    random, files = replica.random, replica.files
    for _ in range(random.randrange(1, 20)):
        replica.tick()
    replica.change()
    replica.log.write(replica.commit_index)
    files.astray_bytes = random.choice((0, 0, -2, -1, 1, 2, 5)) * PAGE_BYTES
    files.is_losing = not files.astray_bytes
    replica.log.sync()
    files.is_losing, files.astray_bytes = False, 0
    replica.commit()  # a witness
    files.restart(power=True)
    if not replica.open().has_lost_data:
        check_honesty(replica)


def mending(seed: int) -> None:
    """Entries are mended among all else that happens, and the power fails at any step."""
    replica = Replica(seed)
    for _ in range(LIVES):
        replica.files.end_at = replica.files.steps + replica.random.randrange(1, 300)
        with suppress(CrashError):
            while True:
                replica.tick()
                if replica.random.random() < 0.4:
                    replica.repair()
        replica.restart()


def others(seed: int) -> None:
    """A replica that is far behind takes what another one has, again and again, and may end at any step of that."""
    giver, replica = Replica(seed), Replica(seed + 1)
    random = replica.random
    for _ in range(LIVES):
        for _ in range(random.randrange(1, 40)):
            giver.tick()
        replica.disagree()
        if random.random() < 0.7:
            replica.files.end_at = replica.files.steps + random.randrange(1, 60)
        try:
            replica.take_from(giver)
        except CrashError:
            replica.restart(power=random.random() < 0.7)
        else:
            replica.files.end_at = None
        replica.check()


def check_honesty(replica: Replica) -> None:
    """Open the log, and see that it says nothing wrong."""
    log, entries = replica.open(), replica.model.entries
    if not log.has_lost_data:
        assert log.last_index == len(entries)
        assert {name: log.metadata(name) for name in replica.model.metadata} == replica.model.metadata
    for index, fingerprint in log.damaged.items():
        term, payload = entries[index - 1]
        assert fingerprint in (UNKNOWN, Fingerprint(term, len(payload), entry_crc(index, term, payload)))
    for index in range(log.first_index, log.last_index + 1):
        with suppress(DamageError):
            logged = log.get_entry(index)
            assert logged is not None
            assert (logged.term, logged.payload) == entries[index - 1]


def imitation(seed: int) -> None:
    """Each message is full of what could be frames, and comes to the disk in part."""
    replica = Replica(seed)
    for _ in range(LIVES):
        replica.commit()  # begins a segment
        log, entries = replica.log, replica.model.entries
        begin = FIRST_FRAME_POSITION + PAGE_BYTES
        payload = bytearray(5 * PAGE_BYTES)
        _, payload_place = encode_frame(0, begin, 0, 0, 0, [Fingerprint(0, 0, 0)], b"")
        for place in range(begin + PAGE_BYTES, begin + len(payload), PAGE_BYTES):
            frame, _ = encode_frame(0, place, log.frame + 2, len(entries) + 2, 0, [], b"")
            payload[place - payload_place : place - payload_place + len(frame)] = frame
        entries.append((replica.term, bytes(payload)))
        log.append(len(entries), *entries[-1])
        log.write(0)
        replica.restart()
