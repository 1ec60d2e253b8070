"""Records, and the file of storage keys."""

import os
import stat

import pytest

from trimaran.storage.base import cipher
from trimaran.storage.base.cipher import Cipher, StorageKey
from trimaran.storage.base.key_file import PREFIX, StorageKeyError, read_keys, write_keys

KEYS = [StorageKey(b"a" * 32), StorageKey(b"b" * 32)]


@pytest.mark.parametrize("data", [b"", b"\0", b"text" * 10])
def test_record_decrypts_only_whole_and_in_its_context(data):
    record, reader = Cipher(bytes(32)).encrypt(b"here", data), Cipher(bytes(32))
    assert reader.decrypt(b"here", record) == data
    assert reader.decrypt(b"there", record) is Cipher(b"x" * 32).decrypt(b"here", record) is None
    for at in range(len(record)):
        assert reader.decrypt(b"here", record[:at]) is None
        assert reader.decrypt(b"here", record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :]) is None


def test_nonces_never_repeat_and_salts_change_at_their_limit(monkeypatch):
    monkeypatch.setattr(cipher, "RECORDS_PER_SALT", 3)
    writer = Cipher(bytes(32))
    records = [writer.encrypt((number % 3).to_bytes(8), b"same") for number in range(450)]
    records += [page for _ in range(150) for page in writer.encrypt_pages(0, memoryview(b"same" * 3), 4)]
    assert (len({each[:8] for each in records}), len({each[8:20] for each in records})) == (300, 900)
    assert {writer.decrypt((number % 3).to_bytes(8), each) for number, each in enumerate(records)} == {b"same"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "latin-1"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r", " \n\n\t"])
def test_key_file_survives_any_editor(tmp_path, encoding, newline):
    write_keys(path := tmp_path / "keys", KEYS)
    path.write_bytes(f"# clé\n{path.read_text()}".replace("\n", newline).encode(encoding))
    assert read_keys(path) == KEYS


@pytest.mark.parametrize("text", ["", "# only a comment", "61" * 32, PREFIX + "61" * 31, PREFIX + "61" * 33, "\0" * 99])
def test_invalid_key_file_is_refused_without_being_quoted(tmp_path, text):
    (path := tmp_path / "keys").write_text(text)
    with pytest.raises(StorageKeyError, match="Copy it from another node") as raised:
        read_keys(path)
    assert "616161" not in str(raised.value)


def test_pipe_is_refused_instead_of_blocking(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(StorageKeyError, match="regular file"):
        read_keys(tmp_path / "pipe")


def test_key_file_is_private_and_keeps_its_mode_and_link(tmp_path):
    write_keys(path := tmp_path / "keys", KEYS[1:])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.chmod(0o640)
    (tmp_path / "link").symlink_to(path)
    write_keys(tmp_path / "link", KEYS)
    assert (read_keys(path), stat.S_IMODE(path.stat().st_mode)) == (KEYS, 0o640)
    assert "aaaa" not in repr(KEYS)


def test_mistyped_key_is_refused_before_anything_is_encrypted_with_it(tmp_path):
    write_keys(path := tmp_path / "keys", KEYS)
    path.write_text(path.read_text().replace("-6161", "-6162"))
    with pytest.raises(StorageKeyError, match=r"line 2 .* does not match its id"):
        read_keys(path)
