"""Backups to an S3 server on loopback, with injected errors and stalls."""

import http.client
import os
import secrets
import socket
import ssl
import threading
from collections.abc import Callable

import pytest
from moto.server import ThreadedMotoServer
from werkzeug.serving import make_server

from tests.backup.harness import KEY, restored_bodies
from trimaran.cli.main import run
from trimaran.cluster.backup import s3
from trimaran.cluster.backup.catalog import Catalog
from trimaran.cluster.backup.errors import BackupError, PermanentError
from trimaran.cluster.backup.objects import Codec
from trimaran.cluster.backup.s3 import SMALL_BYTES, Bucket
from trimaran.cluster.backup.writer import BackupPlan
from trimaran.node.certificates import create_ca, issue

STALL_TIMEOUT_S = 0.3


class Server:
    """moto behind a filter. `fault(method, path)` returns "stall", "lose" (the response), a status, or None."""

    def __init__(self) -> None:
        self.fault: Callable[[str, str], str | None] = lambda method, path: None
        self.policy: Callable[[dict], tuple[str, str] | None] = lambda environ: None
        """Returns the status and the error code with which a request is refused."""
        self.released = threading.Event()
        self._moto = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        self._moto.start()
        self._app, self._moto._server.app = self._moto._server.app, self._serve
        self.url = f"http://127.0.0.1:{self._moto.get_host_and_port()[1]}"

    def _serve(self, environ, start_response):
        if refusal := self.policy(environ):
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            start_response(refusal[0], [])
            return [f"<Error><Code>{refusal[1]}</Code></Error>".encode()]
        fault = self.fault(environ["REQUEST_METHOD"], environ["PATH_INFO"])
        if fault is None:
            return self._app(environ, start_response)
        if fault == "lose":
            list(self._app(environ, lambda *_: None))
        else:
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        if fault == "stall":
            self.released.wait(60)
        start_response(fault if fault[0].isdigit() else "500 Internal Server Error", [("Content-Length", "0")])
        return []

    def close(self) -> None:
        self.released.set()
        self._moto.stop()


@pytest.fixture(scope="module")
def running():
    server = Server()
    yield server
    server.close()


@pytest.fixture
def server(running, monkeypatch):
    """The server, with an environment that names only it, and has dummy keys."""
    for name in list(os.environ):
        if name.startswith("AWS_") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ENDPOINT_URL", running.url)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
    running.fault = lambda method, path: None
    running.policy = lambda environ: None
    return running


@pytest.fixture
def url(server) -> str:
    name = f"bucket-{secrets.token_hex(4)}"
    connection = http.client.HTTPConnection(server.url.removeprefix("http://"))
    connection.request("PUT", f"/{name}")
    assert connection.getresponse().status == 200
    connection.close()
    return f"s3://{name}/team ä %2F+#1/prod/"


@pytest.mark.extended
def test_s3_backups_are_incremental_pruned_and_restorable_despite_errors(single, server, url, tmp_path):
    seen = set()

    def fail_each_request_once(method, path):
        if (method, path) in seen:
            return None
        seen.add((method, path))
        return "lose" if method == "PUT" else "503 Slow Down"  # a manifest's retry then finds its number taken

    server.fault = fail_each_request_once
    bucket = Bucket(url)
    process = single.writer(BackupPlan(keep_ms=0), bucket)
    sent = single.produce("q", 3)
    process.snapshot()
    sent += single.produce("q", 3)
    point = process.snapshot()
    catalog = Catalog(bucket, Codec(KEY), "c")
    assert (catalog.numbers(), single.warnings) == ([2], [])
    assert [len(bucket.sizes(catalog.folder(kind))) for kind in ("bodies", "state")] == [2, 1]
    assert restored_bodies(tmp_path, catalog, point) == sent


def test_s3_manifest_is_created_only_once(url):
    bucket = Bucket(url)
    assert (bucket.create("c/points/1", b"first"), bucket.create("c/points/1", b"second")) == (True, False)
    assert (bucket.get("c/points/1"), bucket.get("c/points/2"), bucket.folders()) == (b"first", None, ["c"])


def test_s3_conditional_write_is_repeated_after_a_conflict(server, url):
    conflicts = [("409 Conflict", "ConditionalRequestConflict")] * 2
    server.policy = lambda environ: conflicts.pop() if environ["REQUEST_METHOD"] == "PUT" and conflicts else None
    bucket = Bucket(url, STALL_TIMEOUT_S * 10)
    assert bucket.create("c/points/1", b"first")
    assert bucket.get("c/points/1") == b"first"


def test_s3_endless_conflict_is_an_error_and_not_a_taken_path(server, url):
    conflict = ("409 Conflict", "ConditionalRequestConflict")
    server.policy = lambda environ: conflict if environ["REQUEST_METHOD"] == "PUT" else None
    with pytest.raises(BackupError, match="c/points/1"):
        Bucket(url, STALL_TIMEOUT_S * 10).create("c/points/1", b"first")


def test_s3_single_deletes_continue_after_a_missing_object(server, url, monkeypatch):
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    bucket = Bucket(url)
    paths = [f"c/bodies/{number:02}" for number in range(40)]
    for path in paths[1:]:
        bucket.put(path, b"x")
    server.fault = lambda method, path: "404 Not Found" if path.endswith(paths[0]) else None
    bucket.delete(paths)
    assert bucket.sizes("c/bodies") == {}


@pytest.mark.extended
def test_s3_stall_fails_the_backup_but_not_the_cluster(single, server, url, tmp_path):
    sent = single.produce("q", 3)
    server.fault = lambda method, path: "stall" if method == "PUT" else None
    with pytest.raises(BackupError, match="S3 did not respond in time; check the service"):
        single.writer(destination=Bucket(url, STALL_TIMEOUT_S)).snapshot()
    sent += single.produce("q", 3)
    server.fault = lambda method, path: None
    point = single.writer(destination=Bucket(url)).snapshot()
    assert point.number == 1
    assert restored_bodies(tmp_path, Catalog(Bucket(url), Codec(KEY), "c"), point) == sent


@pytest.mark.slow
def test_s3_upload_of_a_large_object_may_outlast_the_timeout(server, url):
    bucket, content, uploads = Bucket(url, 1.0), bytes(SMALL_BYTES + 1), []

    def slow(method, path):
        if method == "PUT":
            uploads.append(path)
            server.released.wait(1.5)

    server.fault = slow
    bucket.put("c/bodies/1", content)
    assert (len(uploads), Bucket(url).get("c/bodies/1")) == (1, content)


@pytest.mark.slow
def test_s3_refusals_name_their_remedy(server, url, capsys, monkeypatch):
    assert run(["backup", "list", "s3://absent/prod", "--plain"]) == 1
    assert "create the bucket" in capsys.readouterr().err
    with pytest.raises(BackupError, match="create the bucket"):
        Bucket("s3://absent/prod").put("c/points/1", b"content")
    server.fault = lambda method, path: "403 Forbidden"
    assert run(["backup", "list", url, "--plain"]) == 1
    assert "check the credentials" in capsys.readouterr().err
    with pytest.raises(BackupError, match="check the credentials"):
        Bucket(url).put("c/points/1", b"content")
    monkeypatch.setenv("AWS_ENDPOINT_URL", server.url.removeprefix("http://"))
    with pytest.raises(PermanentError, match="begin AWS_ENDPOINT_URL with https://"):
        Bucket(url)


@pytest.fixture
def no_retries(monkeypatch):
    monkeypatch.setattr(s3, "_RETRIES_MAX", 0)


def test_s3_without_conditional_writes_ends_the_schedule_before_any_upload(single, server, url, no_retries):
    single.produce("q", 3)
    server.policy = lambda request: (
        ("501 Not Implemented", "NotImplemented") if "HTTP_IF_NONE_MATCH" in request else None
    )
    with pytest.raises(PermanentError, match="backups need conditional writes"):
        single.writer(BackupPlan(every_ms=1000), Bucket(url)).run()
    assert Bucket(url).sizes("c") == {}


@pytest.mark.slow
def test_s3_retries_upload_no_more_copies_while_manifests_are_refused(single, server, url):
    bucket, counts = Bucket(url), []
    process = single.writer(destination=bucket)
    process.snapshot()
    server.policy = lambda request: ("403 Forbidden", "AccessDenied") if "HTTP_IF_NONE_MATCH" in request else None
    for _ in range(2):
        with pytest.raises(BackupError, match="must allow s3:PutObject"):
            process.snapshot()
        counts.append(len(bucket.sizes("c")))
    assert counts[0] == counts[1]


@pytest.mark.slow
@pytest.mark.parametrize("is_demanded", [True, False])
def test_s3_checksums_are_sent_only_if_object_lock_demands_them(single, server, url, tmp_path, is_demanded):
    def policy(request):
        is_wrong = request["REQUEST_METHOD"] == "PUT" and ("HTTP_X_AMZ_CHECKSUM_SHA256" in request) != is_demanded
        return ("400 Bad Request", "MissingContentMD5" if is_demanded else "InvalidArgument") if is_wrong else None

    server.policy, sent = policy, single.produce("q", 3)
    point = single.writer(destination=Bucket(url)).snapshot()
    assert restored_bodies(tmp_path, Catalog(Bucket(url), Codec(KEY), "c"), point) == sent
    assert list(Bucket(url).sizes("c/points")) == ["c/points/0000000001"]


def test_s3_append_only_policy_suffices(single, server, url):
    written = set()

    def policy(request):
        method, path = request["REQUEST_METHOD"], request["PATH_INFO"]
        if method == "PUT" and path not in written and ("/c/points/" in path or "/c/shard-0/" in path):
            return written.add(path)
        return None if method == "GET" else ("403 Forbidden", "AccessDenied")

    server.policy = policy
    assert (single.writer(destination=Bucket(url)).snapshot().number, single.warnings) == (1, [])
    assert single.writer(BackupPlan(keep_ms=3_600_000), Bucket(url)).snapshot().number == 2
    assert "must allow s3:DeleteObject" in single.warnings[0]


@pytest.mark.slow
def test_s3_versioning_and_ignored_conditions_are_reported_once(single, server, url):
    connection = http.client.HTTPConnection(server.url.removeprefix("http://"))
    enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    connection.request("PUT", f"/{url.split('/')[2]}?versioning", enabled)
    assert connection.getresponse().status == 200
    connection.close()

    def ignore_conditions(request):
        request.pop("HTTP_IF_NONE_MATCH", None)

    server.policy = ignore_conditions
    process = single.writer(BackupPlan(keep_ms=0), Bucket(url))
    assert [process.snapshot().number for _ in range(2)] == [1, 2]
    conditions, versions = single.warnings
    assert "ignores conditional writes" in conditions
    assert "expires noncurrent versions" in versions


@pytest.mark.parametrize(
    ("status", "code", "remedy"),
    [
        ("403 Forbidden", "SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY is wrong"),
        ("403 Forbidden", "RequestTimeTooSkewed", "this machine's clock"),
        ("403 Forbidden", "InvalidObjectState", "archived object"),
        ("403 Forbidden", "AccessDenied", "s3:GetObject"),
        ("400 Bad Request", "ExpiredToken", "AWS_SESSION_TOKEN"),
        ("301 Moved Permanently", "PermanentRedirect", "set AWS_REGION"),
        ("503 Service Unavailable", "SlowDown", "SlowDown; check the service's health"),
    ],
)
def test_s3_error_code_decides_the_remedy(server, no_retries, status, code, remedy):
    server.policy = lambda request: (status, code)
    with pytest.raises(BackupError, match=remedy):
        Bucket("s3://bucket/prod").get("c/points/1")


@pytest.mark.parametrize("refusal", [("501 Not Implemented", "NotImplemented"), ("400 Bad Request", "InvalidRequest")])
def test_s3_without_bulk_deletes_gets_a_remedy_that_works(server, url, no_retries, monkeypatch, refusal):
    Bucket(url).put("c/points/1", b"content")
    server.policy = lambda request: refusal if request["REQUEST_METHOD"] == "POST" else None
    with pytest.raises(BackupError, match="set AWS_DISABLE_BULK_DELETE=true"):
        Bucket(url).delete(["c/points/1"])
    monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    Bucket(url).delete(["c/points/1"])
    assert Bucket(url).get("c/points/1") is None


def test_s3_closed_port_is_named(server, no_retries, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(BackupError, match="Connection refused"):
            Bucket("s3://bucket/prod").folders()


def test_s3_private_ca_is_trusted_through_aws_ca_bundle(server, url, no_retries, tmp_path, monkeypatch):
    ca, bundle = create_ca(tmp_path / "ca"), tmp_path / "bundle.pem"
    (files,) = issue(ca.parent, ["s3"], ["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files / "node.crt", files / "node.key")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    Bucket(url).put("c/points/1", b"content")  # a missing bundle is harmless until it is needed
    secured = make_server("127.0.0.1", 0, server._serve, threaded=True, ssl_context=context)
    threading.Thread(target=secured.serve_forever, args=(0.01,), daemon=True).start()
    try:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"https://127.0.0.1:{secured.port}")
        with pytest.raises(BackupError, match=r"unknown CA; correct AWS_CA_BUNDLE: .* cannot be read"):
            Bucket(url).folders()
        bundle.write_text(ca.read_text(), "utf-16")
        assert Bucket(url).folders() == ["c"]
        monkeypatch.delenv("AWS_CA_BUNDLE")
        with pytest.raises(BackupError, match="unknown CA; set AWS_CA_BUNDLE"):
            Bucket(url).folders()
    finally:
        secured.shutdown()
