"""The key files that a restore needs."""

from contextlib import closing

import pytest

from tests.golden.symbols import open_store
from trimaran.api.access import sealing
from trimaran.cli.main import run
from trimaran.cluster.backup.objects import KEY_PREFIX, read_key
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.queries import access_keys
from trimaran.storage.records import KeyGrant, Trust

pytestmark = pytest.mark.slow

KEY_ID = "TK" + "A" * 18


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_backup_key_is_read_in_any_unicode_encoding(tmp_path, encoding, mark):
    key = bytes(range(32))
    (tmp_path / "key").write_text(f"{mark}{KEY_PREFIX}{key.hex()}\r\n", encoding)
    assert read_key(tmp_path / "key") == key


@pytest.mark.extended
def test_restore_warns_unless_the_seal_key_opens_the_access_keys(single, tmp_path, capsys):
    for name in ("right", "wrong"):
        sealing.make(tmp_path / name / "seal.key")
    sealed = sealing.Sealer(sealing.read(tmp_path / "right" / "seal.key")).seal(KEY_ID, "secret")
    single.do(CreateAccessKey(KEY_ID, sealed, ["admin"], ["*"]))
    single.writer(key=None).snapshot()

    def warnings(name, *flags):
        assert run(["backup", "restore", str(single.root), "--plain", f"--data={tmp_path / name}", *flags]) == 0
        return capsys.readouterr().err

    assert "wrong/seal.key is not the one that encrypted" in warnings("wrong")
    assert "absent/seal.key is missing" in warnings("absent")
    assert "seal key" not in warnings("right") + warnings("fork", "--without-keys")


def test_restore_keeps_grants_and_trusts(single, tmp_path):
    grants, trusts = [KeyGrant(("producer",), ("mails*",))], [Trust("k8s", "sub", "billing")]
    single.do(CreateAccessKey(KEY_ID, b"sealed", ["admin"], ["*"]))
    single.do(CreateAccessKey("Z" * 20, b"sealed", ["consumer"], ["orders"], "", grants, trusts))
    single.writer(key=None).snapshot()
    assert run(["backup", "restore", str(single.root), "--plain", f"--data={tmp_path / 'restored'}"]) == 0
    with closing(open_store(tmp_path / "restored")) as store:
        _, restored = access_keys.answer(store).keys
    assert (restored.more_grants, restored.trusts) == (grants, trusts)
