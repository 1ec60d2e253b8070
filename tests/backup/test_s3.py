"""Backups to an S3 server on loopback, with injected errors and stalls."""

import http.client
import os
import secrets
import threading
from collections.abc import Callable

import pytest
from moto.server import ThreadedMotoServer

from tests.backup.harness import KEY, restored_bodies
from trimaran.cli.main import run
from trimaran.cluster.backup.catalog import Catalog
from trimaran.cluster.backup.errors import BackupError, PermanentError
from trimaran.cluster.backup.objects import Codec
from trimaran.cluster.backup.s3 import SMALL_BYTES, Bucket
from trimaran.cluster.backup.writer import BackupPlan

STALL_TIMEOUT_S = 0.3


class Server:
    """moto behind a filter. `fault(method, path)` returns "stall", "lose" (the response), a status, or None."""

    def __init__(self) -> None:
        self.fault: Callable[[str, str], str | None] = lambda method, path: None
        self.released = threading.Event()
        self._moto = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        self._moto.start()
        self._app, self._moto._server.app = self._moto._server.app, self._serve
        self.url = f"http://127.0.0.1:{self._moto.get_host_and_port()[1]}"

    def _serve(self, environ, start_response):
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
    return running


@pytest.fixture
def url(server) -> str:
    name = f"bucket-{secrets.token_hex(4)}"
    connection = http.client.HTTPConnection(server.url.removeprefix("http://"))
    connection.request("PUT", f"/{name}")
    assert connection.getresponse().status == 200
    connection.close()
    return f"s3://{name}/team ä %2F+#1/prod/"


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


def test_s3_upload_of_a_large_object_may_outlast_the_timeout(server, url):
    bucket, content, uploads = Bucket(url, 1.0), bytes(SMALL_BYTES + 1), []

    def slow(method, path):
        if method == "PUT":
            uploads.append(path)
            server.released.wait(1.5)

    server.fault = slow
    bucket.put("c/bodies/1", content)
    assert (len(uploads), Bucket(url).get("c/bodies/1")) == (1, content)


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
