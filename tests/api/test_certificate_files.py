"""The checks that a replacement of the HTTPS certificate must pass, and the encodings of PEM files."""

import ssl
import time
from datetime import UTC, datetime, timedelta

import pytest
from structlog.testing import capture_logs

from tests.cluster.network.certs import Authority
from tests.cluster.network.test_tls import copy
from trimaran.api.http.https import Certificate
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.network.tls import REFRESH_S, Tls
from trimaran.common.pem import context_trusting
from trimaran.node import certificates


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "ca")


@pytest.mark.parametrize(
    ("defect", "cause"),
    [("ca", "is not accepted with"), ("node", "is the certificate of n2")],
)
@pytest.mark.parametrize("is_shared", [True, False])
def test_certificate_that_nodes_reject_is_served_only_from_a_separate_file(
    authority, tmp_path, defect, cause, is_shared
):
    node_files = authority.files("n1")
    files = node_files if is_shared else Authority(tmp_path / "public").files("n1")
    certificate = Certificate(files.cert, files.key)
    node = Tls(node_files, "n1")
    certificate.check_like_node(node)
    old = certificate.server_context()
    new = Authority(tmp_path / "other").files("n1") if defect == "ca" else authority.files("n2")
    copy(new.key, files.key)
    copy(new.cert, files.cert)
    assert (certificate.server_context() is old) == is_shared
    node.refresh()
    warnings = ShardRouter("n1", "unix:/nowhere", node, [certificate]).status().warnings
    assert [cause in each for each in warnings if "lacks n1" not in each] == ([True] if is_shared else [])


@pytest.mark.parametrize(("days_ago", "cause"), [(60, "has expired"), (0, "does not allow server authentication")])
def test_certificate_that_clients_refuse_replaces_nothing(authority, monkeypatch, days_ago, cause):
    files = authority.files("n1")
    certificate = Certificate(files.cert, files.key)
    old, purposes = certificate.server_context(), certificates.ExtendedKeyUsageOID
    with monkeypatch.context() as patch:
        if not days_ago:
            patch.setattr(purposes, "SERVER_AUTH", purposes.CODE_SIGNING)
        authority.files("n1", days_ago=days_ago)
    assert certificate.server_context() is old
    assert cause in certificate.warnings()[0]


def test_certificate_from_the_future_is_adopted_when_its_validity_begins(authority):
    files, now_s = authority.files("n1"), time.time()
    certificate = Certificate(files.cert, files.key, lambda: now_s)
    old, begins = certificate.server_context(), datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    certificates.issue(authority.directory, ["n1"], replace=True, now=begins + certificates.CLOCK_SKEW)
    with capture_logs() as log:
        certificate.refresh()
        now_s = begins.timestamp() - REFRESH_S
        assert certificate.server_context() is old
    assert ["is not valid before" in line["cause"] for line in log] == [True]
    now_s = begins.timestamp()
    assert certificate.server_context() is not old
    assert certificate.warnings() == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32", "utf-32-le"])
def test_pem_files_are_read_in_any_unicode_encoding(authority, encoding):
    files = authority.files("n1")
    described = certificates.describe([authority.directory])
    for path in [*authority.directory.rglob("ca.*"), *authority.directory.rglob("node.*")]:
        path.write_text(path.read_text(), encoding, newline="\r\n")
    assert Tls(files, "n1").warnings() == Certificate(files.cert, files.key).warnings() == []
    assert len(context_trusting(files.ca).get_ca_certs()) == 1
    assert certificates.describe([authority.directory]) == described
    assert authority.tls("n2").warnings() == []


def test_ca_bundle_may_mix_encodings(tmp_path):
    one, other = (certificates.create_ca(tmp_path / name).read_text() for name in "ab")
    (tmp_path / "both").write_bytes(f"# Főtanúsítvány\n{one}".encode() + other.encode("utf-16"))
    assert len(context_trusting(tmp_path / "both").get_ca_certs()) == 2


@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"\n"])
def test_ca_file_without_certificates_does_not_mean_the_system_cas(tmp_path, content):
    (tmp_path / "ca.crt").write_bytes(content)
    with pytest.raises(ssl.SSLError):
        context_trusting(tmp_path / "ca.crt")
