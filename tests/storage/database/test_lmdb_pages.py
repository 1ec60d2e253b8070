"""A file that ends before its last page is whole as long as all that is missing is free."""

from __future__ import annotations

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
    """How many pages the file has, and should have by what it calls its last."""
    return state.file_bytes // PAGE_BYTES, state.tables.env.info()["last_pgno"] + 1


def test_a_store_opens_whose_last_pages_were_given_back_in_the_transaction_that_took_them(tmp_path: Path) -> None:
    state = opened(tmp_path)
    state.put(b"kept", b"value")
    state.write_checkpoint(NO_CHECKPOINT)
    state.put(b"large", b"x" * 5 * PAGE_BYTES)
    state.delete(b"large")
    state.put(b"kept", b"another")
    state.write_checkpoint(NO_CHECKPOINT)
    there, named = pages(state)
    state.close()
    assert there < named, "the store wrote what this test says it does not"
    with closing(opened(tmp_path)) as state:
        assert state.get(b"kept") == b"another"


def test_a_page_in_use_is_missed_whatever_is_free(tmp_path: Path) -> None:
    """The end is cut off random lives, page by page: what can be spared can be, and nothing else."""
    chance, spared = random.Random(1), 0
    for life in range(5):
        directory = tmp_path / str(life)
        state = opened(directory)
        for _ in range(60):
            for _ in range(chance.choice([1, 5, 60])):
                key = b"k%d" % chance.randrange(200)
                if chance.random() < 0.5:
                    state.put(key, b"v" * chance.choice([10, 1_500, 20_000]))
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


def test_free_pages_that_cannot_be_told_are_no_excuse(tmp_path: Path) -> None:
    """Whatever stands where they are listed: nonsense ends neither in another error nor never."""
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
