"""An LMDB file that ends before its last page is intact if all the missing pages are free."""

import os
import random
import struct
from contextlib import closing
from pathlib import Path

import pytest

from trimaran.storage.base.protocols import DamageError
from trimaran.storage.database.lmdb_pages import is_truncated
from trimaran.storage.database.lmdb_state import LmdbState
from trimaran.storage.log.recovery import NO_CHECKPOINT

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def opened(folder: Path) -> LmdbState:
    folder.mkdir(exist_ok=True)
    return LmdbState(folder, 1 << 26)


def pages(state: LmdbState) -> tuple[int, int]:
    """Return the number of pages in the file, and the number that LMDB records."""
    return state.file_bytes // PAGE_BYTES, state.tables.env.info()["last_pgno"] + 1


def test_state_opens_when_its_last_pages_were_freed_and_never_written(tmp_path: Path) -> None:
    state = opened(tmp_path)
    state.put(b"kept", b"value")
    state.write_checkpoint(NO_CHECKPOINT)
    state.put(b"large", b"x" * 5 * PAGE_BYTES)
    assert state.first(b"large"), "an ordered lookup writes the record to its pages"
    state.delete(b"large")
    state.put(b"kept", b"another")
    state.write_checkpoint(NO_CHECKPOINT)
    there, named = pages(state)
    state.close()
    assert there < named, "the store wrote what this test says it does not"
    with closing(opened(tmp_path)) as state:
        assert state.get(b"kept") == b"another"


def test_truncation_is_detected_exactly_when_a_used_page_is_missing(tmp_path: Path) -> None:
    """Truncate random databases page by page. Only free pages may be missing."""
    rng, spared = random.Random(1), 0
    for life in range(5):
        directory = tmp_path / str(life)
        state = opened(directory)
        for _ in range(60):
            for _ in range(rng.choice([1, 5, 60])):
                key = b"k%d" % rng.randrange(200)
                if rng.random() < 0.5:
                    state.put(key, b"v" * rng.choice([10, 1_500, 20_000]))
                else:
                    state.delete(key)
            state.write_checkpoint(NO_CHECKPOINT)
        path, (there, named) = directory / "data.mdb", pages(state)
        held = list(state.scan(b"k"))
        state.close()
        content = path.read_bytes()
        verdicts = []
        for kept in reversed(range(there + 1)):
            os.truncate(path, kept * PAGE_BYTES)
            verdicts.append(is_truncated(path, named - 1, PAGE_BYTES))
        assert verdicts == sorted(verdicts), "what is cut further is cut short as well"
        spared += (needed := there + 1 - verdicts.index(True)) < named
        path.write_bytes(content[: needed * PAGE_BYTES - 1])
        with pytest.raises(DamageError, match="is truncated"):
            opened(directory)
        path.write_bytes(content[: needed * PAGE_BYTES])
        with closing(opened(directory)) as state:
            assert list(state.scan(b"k")) == held
    assert spared, "no life ended in free pages"


def test_corrupt_free_list_counts_as_truncation(tmp_path: Path) -> None:
    """Garbage in the free list must cause neither another exception nor an endless loop."""
    state = opened(tmp_path)
    for size in (1, 30_000, 3, 5_000):
        state.put(b"k", b"v" * size)
        state.write_checkpoint(NO_CHECKPOINT)
    path, (there, named) = tmp_path / "data.mdb", pages(state)
    state.close()
    content = path.read_bytes()[:-PAGE_BYTES]
    newest = max((0, PAGE_BYTES), key=lambda meta: struct.unpack_from("<Q", content, meta + 144))
    (root,) = struct.unpack_from("<Q", content, newest + 80)
    for number in range(2, there - 1):
        at = number * PAGE_BYTES
        itself = struct.pack("<QHHHH100H", number, 0, 1, 216, 0, *[216] * 100) + struct.pack("<HHHH", number, 0, 0, 0)
        for page in (itself, random.Random(number).randbytes(PAGE_BYTES), b"", content[at : at + 12]):
            path.write_bytes(content[:at] + page.ljust(PAGE_BYTES, b"\xff") + content[at + PAGE_BYTES :])
            assert is_truncated(path, named - 1, PAGE_BYTES) or number != root
