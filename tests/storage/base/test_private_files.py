"""Folders and files of one's own, on a machine that others use too."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from trimaran.storage.base.private_files import UnsafeError, ensure_private_folder, read_private_file, write_atomically

NOBODY = 65_534


@pytest.fixture
def give_away(monkeypatch: pytest.MonkeyPatch) -> Callable[[Path], None]:
    """Makes something another user's; who is not root becomes another user himself."""

    def give(path: Path) -> None:
        if os.geteuid() == 0:
            os.lchown(path, NOBODY, NOBODY)
        else:
            monkeypatch.setattr(os, "geteuid", lambda: NOBODY)

    return give


@pytest.fixture(autouse=True)
def open_umask() -> Iterator[None]:
    """Nothing here may lean on the umask."""
    before = os.umask(0)
    yield
    os.umask(before)


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_what_is_made_is_for_this_user_alone(tmp_path: Path) -> None:
    ensure_private_folder(tmp_path / "a" / "b")
    assert write_atomically(tmp_path / "a" / "c" / "file", b"x")
    assert [mode(tmp_path / name) for name in ("a", "a/b", "a/c", "a/c/file")] == [0o700, 0o700, 0o700, 0o600]
    ensure_private_folder(tmp_path / "a" / "b")


def test_a_folder_that_somebody_else_made_first_is_refused(tmp_path: Path, give_away: Callable[[Path], None]) -> None:
    (tmp_path / "theirs").mkdir()
    give_away(tmp_path / "theirs")
    with pytest.raises(UnsafeError, match="belongs to another user .* run this as that user, choose another path"):
        ensure_private_folder(tmp_path / "theirs")


def test_a_link_that_somebody_else_made_is_refused(tmp_path: Path, give_away: Callable[[Path], None]) -> None:
    (tmp_path / "ours").mkdir(mode=0o700)
    (tmp_path / "link").symlink_to(tmp_path / "ours")
    ensure_private_folder(tmp_path / "link")
    give_away(tmp_path / "link")
    with pytest.raises(UnsafeError, match="belongs to another user"):
        ensure_private_folder(tmp_path / "link")


def test_a_folder_where_everybody_may_write_is_refused(tmp_path: Path) -> None:
    (tmp_path / "open").mkdir()
    with pytest.raises(UnsafeError, match="chmod o-w"):
        ensure_private_folder(tmp_path / "open")


def test_a_link_is_replaced_and_what_it_leads_to_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("kept")
    (tmp_path / "file").symlink_to(tmp_path / "precious")
    assert not write_atomically(tmp_path / "file", b"x", replace=False)
    with pytest.raises(UnsafeError, match="is a symbolic link"):
        read_private_file(tmp_path / "file")
    assert write_atomically(tmp_path / "file", b"x")
    assert (read_private_file(tmp_path / "file"), (tmp_path / "precious").read_text()) == (b"x", "kept")
    assert {path.name for path in tmp_path.iterdir()} == {"precious", "file"}, "nothing else is left"


def test_a_file_that_somebody_else_put_there_is_not_read(tmp_path: Path, give_away: Callable[[Path], None]) -> None:
    write_atomically(tmp_path / "file", b"x")
    give_away(tmp_path / "file")
    with pytest.raises(UnsafeError, match="belongs to another user"):
        read_private_file(tmp_path / "file")
