"""A process without a free file descriptor draws no conclusion about the files that it cannot open."""

import resource
from contextlib import contextmanager

from tests.api.fake_client import FakeClient
from tests.api.test_https import Place
from trimaran.api.access import sealing
from trimaran.api.access.reset import AccessReset
from trimaran.node.config import Config
from trimaran.node.storage_keys import describe_keys
from trimaran.node.tls_check import TlsFileCheck


@contextmanager
def no_descriptors():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


async def test_lack_of_descriptors_is_no_pending_access_reset(tmp_path):
    reset = AccessReset(FakeClient(), sealing.SealFile(None), tmp_path, 1000)
    with no_descriptors():
        await reset.attempt()
    assert reset.notices("n1") == []


def test_lack_of_descriptors_only_postpones_reading_a_new_seal_key(tmp_path):
    path = tmp_path / "seal.key"
    sealing.make(path)
    seal = sealing.SealFile(path)
    sealing.make(tmp_path / "new.key")
    (tmp_path / "new.key").replace(path)
    with no_descriptors():
        assert seal.find_loss() is None
    assert seal.file_keys() == sealing.read_all(path)


def test_lack_of_descriptors_does_not_change_the_verdict_on_certificates(tmp_path):
    place = Place(tmp_path / "ca")
    check = TlsFileCheck(Config(node="n1", data=tmp_path, https_cert=place.cert, https_key=place.key))
    with no_descriptors():
        assert check.notices() == []
    place.key.unlink()
    [notice] = check.notices()
    with no_descriptors():
        assert check.notices() == [notice]


def test_lack_of_descriptors_is_no_missing_storage_key(tmp_path):
    path = tmp_path / "storage.key"
    path.write_text("ab" * 32)
    config = Config(node="n1", data=tmp_path / "data", storage_key=path)
    with no_descriptors():
        assert describe_keys(config, "") is None
