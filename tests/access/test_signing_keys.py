"""How a gateway chooses, refreshes and reports the key that signs notifications."""

import asyncio
import base64
from itertools import count

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding

from tests.access.fakes import DOWN, TIMEOUT_MS, B
from tests.storage.harness import at_level
from trimaran.api.access import signing, signing_keys
from trimaran.api.access.sealing import SealFile
from trimaran.api.access.signing_keys import REFRESH_S, REFRESH_TIMEOUT_MS, RETRY_S, SigningKeys
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.base.seal_file import id_of
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_SERVED, SEALED_SIGNING_LEVEL
from trimaran.storage.operations.aws import CreateSigningKey, SigningKeyList
from trimaran.storage.operations.key_record import RecordKeys
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records import SigningKey

FIRST, FIRST_PATH = SigningKey(b"private", b"1"), signing.certificate_path(b"1")


@pytest.fixture
def keys(node, monkeypatch):
    """Certificates are numbered from 1, and a key stands for its signer, because RSA is slow."""
    numbers = count(1)
    monkeypatch.setattr(signing_keys, "generate_key", lambda: SigningKey(b"private", b"%d" % next(numbers)))
    monkeypatch.setattr(signing_keys, "Signer", lambda key: key)
    return SigningKeys(node, node.seal, TIMEOUT_MS)


def test_signing_certificate_verifies_both_versions_and_never_expires(monkeypatch):
    monkeypatch.setattr(signing, "_KEY_BITS", 1024)
    signer = signing.Signer(signing.generate_key())
    certificate = x509.load_pem_x509_certificate(signer.certificate)
    for version, digest in ((1, hashes.SHA1()), (2, hashes.SHA256())):
        signature = base64.b64decode(signer.sign({"Type": "t", "Other": "o", "Message": "m"}, version))
        certificate.public_key().verify(signature, b"Message\nm\nType\nt\n", padding.PKCS1v15(), digest)
    assert str(certificate.not_valid_before_utc) == "2020-01-01 00:00:00+00:00"
    assert str(certificate.not_valid_after_utc) == "9999-12-31 23:59:59+00:00"
    assert signing.CERTIFICATE_PATH.fullmatch(signer.path)


@pytest.mark.parametrize("drop_old", [False, True])
async def test_signing_key_rotation_takes_effect_at_the_next_refresh(node, keys, clock, drop_old):
    assert await keys.certificate(FIRST_PATH) is None
    signer = await keys.signer()
    clock.advance(REFRESH_S)
    assert await keys.signer() is signer
    assert node.timeouts == [TIMEOUT_MS] * 4 + [REFRESH_TIMEOUT_MS]
    node.change(await keys.prepare_rotation(drop_old=drop_old))
    assert await keys.signer() == FIRST
    assert await keys.certificate(FIRST_PATH) == (None if drop_old else b"1")
    clock.advance(24 * 3600)
    assert ((await keys.signer()).certificate, await keys.certificate(FIRST_PATH), await keys.problems()) == (
        b"2",
        None,
        [],
    )


async def test_signing_goes_on_with_a_cached_key_while_the_cluster_is_down(node, keys, clock):
    await keys.signer()
    node.fails_with, node.timeouts = DOWN, []
    for pause_s, checks in ((REFRESH_S, 1), (RETRY_S - 1, 1), (1, 2)):
        clock.advance(pause_s)
        assert (await keys.signer(), len(node.timeouts)) == (FIRST, checks)
    assert await keys.certificate(f"/prefix{FIRST_PATH}") == b"1"
    for uncached in (lambda: keys.certificate("/other"), SigningKeys(node, node.seal, TIMEOUT_MS).signer):
        with pytest.raises(ClusterError):
            await uncached()
    assert node.timeouts == [REFRESH_TIMEOUT_MS] * 3 + [TIMEOUT_MS] * 2


@pytest.mark.parametrize(("late_s", "expected"), [(0, SigningKey), (1, ClusterError)])
async def test_signing_times_out_behind_another_callers_failed_read(node, keys, clock, late_s, expected):
    def time_out():
        clock.advance(TIMEOUT_MS / 1000 + late_s)
        raise DOWN

    node.after[1] = time_out
    results = await asyncio.gather(keys.signer(), keys.signer(), return_exceptions=True)
    assert [*map(type, results)] == [ClusterError, expected]


async def test_signing_with_a_cached_key_does_not_time_out_behind_a_slow_refresh(node, keys, clock):
    await keys.signer()
    clock.advance(REFRESH_S)
    node.after[len(node.asked) + 1] = lambda: clock.advance(TIMEOUT_MS / 1000 + 1)
    earlier = asyncio.create_task(keys.signer())
    await asyncio.sleep(0)
    clock.advance(REFRESH_S)
    assert (await keys.signer(), await earlier) == (FIRST, FIRST)


@pytest.mark.parametrize(("outcome", "cause"), [(SigningKeyList(None, []), "stored"), (Refused(""), "read")])
async def test_signing_key_that_cannot_be_stored_or_read_is_an_error(node, keys, outcome, cause):
    node.refuses_with = outcome
    with pytest.raises(ClusterError, match=f"could not be {cause}"):
        await keys.signer()


async def test_signing_key_of_an_earlier_level_is_served_and_reported_after_the_upgrade(node, keys):
    node.store = at_level(MemoryStore(), SEALED_SIGNING_LEVEL - 1)
    node.change(CreateSigningKey(FIRST))
    node.change(RaiseLevel(LEVEL_SERVED))
    assert (await keys.signer(), await keys.certificate(FIRST_PATH)) == (FIRST, b"1")
    assert [each.code for each in await keys.problems()] == ["signing-key-unsealed"]


async def test_signing_key_under_another_seal_key_is_skipped_and_reported(node, keys):
    assert await SigningKeys(node, SealFile(None), TIMEOUT_MS).signer() == FIRST
    assert (await keys.signer()).certificate == b"2"
    assert [each.code for each in await keys.problems()] == ["signing-key-other-seal"]
    node.change(RecordKeys("seal", id_of(B)))
    with pytest.raises(ClusterError, match="cannot store"):
        await keys.prepare_rotation(drop_old=False)
