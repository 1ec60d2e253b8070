"""The CLI's HTTP client retries on several nodes without duplicating a write."""

import json
import os
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from trimaran.cli.main import run
from trimaran.cli.terminal.client import Client, Refused, Unavailable, path_of
from trimaran.cli.terminal.output import UsageError
from trimaran.cli.terminal.saved_key import save
from trimaran.cluster.runtime.process import python

pytestmark = pytest.mark.slow

Request = tuple[str, str, str | None]


@contextmanager
def server(status: int, answer: object) -> Iterator[tuple[str, list[Request]]]:
    """Run a fake node with a fixed response. Yield its URL and the requests that it received."""
    seen: list[Request] = []

    class Handler(BaseHTTPRequestHandler):
        def handle_any(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            seen.append((self.command, self.path, self.headers.get("Idempotency-Key")))
            content = json.dumps(answer).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = do_PUT = do_DELETE = handle_any  # noqa: N815

        def log_message(self, *_: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Handler) as httpd:
        thread = threading.Thread(target=httpd.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"http://127.0.0.1:{httpd.server_port}", seen
        finally:
            httpd.shutdown()
            thread.join()


UNREACHABLE = "http://127.0.0.1:1"
LOST = {"title": "The cluster did not answer", "detail": "No majority", "outcome": "unknown"}


def test_retries_try_nodes_in_turn_with_one_idempotency_key() -> None:
    with ExitStack() as stack:
        troubled, troubled_saw = stack.enter_context(server(503, LOST))
        healthy, healthy_saw = stack.enter_context(server(201, {"ok": True}))
        client = Client(f"{UNREACHABLE}, {troubled} ,{healthy}/")
        assert client.request("POST", "/v1/x", {}) == {"ok": True}
        assert troubled_saw == healthy_saw
        assert healthy_saw[0][2]
        client.request("POST", "/v1/x", {})
        assert len(troubled_saw) == 1, "the node that answered is asked first"
        assert healthy_saw[0][2] != healthy_saw[1][2], "another write has another key"


def test_reads_have_no_idempotency_key() -> None:
    with server(200, {}) as (url, saw):
        Client(url).request("GET", "/v1/queues")
        assert saw == [("GET", "/v1/queues", None)]


def test_error_lists_every_node_when_all_fail() -> None:
    with server(503, LOST) as (url, _), pytest.raises(Unavailable) as trouble:
        Client(f"{UNREACHABLE},{url}").request("POST", "/v1/x", {})
    assert str(trouble.value).splitlines() == [
        f"{UNREACHABLE}: connection refused",
        f"{url}: The cluster did not answer: No majority (outcome: unknown)",
    ]


def test_failed_command_prints_only_its_error() -> None:
    done = subprocess.run(
        [*python("trimaran.cli.main"), "queues", "--url", UNREACHABLE], capture_output=True, text=True
    )
    assert done.stderr == f"trimaran: {UNREACHABLE}: connection refused\n"


def test_rejected_request_is_not_retried() -> None:
    problem = {"title": "Too large", "detail": "5 bytes are allowed.", "remedy": "Send less."}
    with ExitStack() as stack:
        refusing, _ = stack.enter_context(server(413, problem))
        other, other_saw = stack.enter_context(server(200, {}))
        with pytest.raises(Refused, match="Too large: 5 bytes are allowed\nSend less.") as refusal:
            Client(f"{refusing},{other}").request("POST", "/v1/x", {})
        assert (refusal.value.status, other_saw) == (413, [])


@pytest.mark.parametrize("urls", ["", " , ", "127.0.0.1:port", "ftp://x", "http://", "http://a:x"])
def test_invalid_urls_are_rejected(urls: str) -> None:
    with pytest.raises(UsageError):
        Client(urls)


def test_queue_name_stays_one_path_segment() -> None:
    assert path_of("queue", "../x?y", "ack") == "/v1/queues/..%2Fx%3Fy/ack"


def test_worker_uses_the_saved_access_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("TRIMARAN_KEY", "")
    monkeypatch.setenv("TRIMARAN_SAVED_KEY", "")
    save("ID", "secret", "https://n1.test")
    seen = []
    monkeypatch.setattr(
        "trimaran.supervision.command.run",
        lambda work, _: seen.append((work.concurrency, os.environ["TRIMARAN_SAVED_KEY"])),
    )
    assert run(["work", "shop:app", "--concurrency", "3"]) == 0
    assert seen == [(3, "ID:secret\nhttps://n1.test")]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("send q x", "may have been stored. Before you repeat this, check: trimaran message list q\nA send with --de"),
        ("topics publish t x", "The message may have been published."),
        ("transaction steps.json", "The transaction may have been committed."),
    ],
)
def test_write_with_an_unknown_outcome_says_what_to_check(line, advice, capsys, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "steps.json").write_text("{}")
    for outcome in ("unknown", "not_done"):
        with server(503, LOST | {"outcome": outcome}) as (url, _):
            assert run([*line.split(), "--url", url]) == 4
        assert (advice in capsys.readouterr().err) == (outcome == "unknown")


def test_refusal_has_its_title_once() -> None:
    problem = {"title": "The queue is full", "detail": "The queue is full: its messages_max is 1."}
    assert str(Refused(507, problem)) == "The queue is full: its messages_max is 1"
