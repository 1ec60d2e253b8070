"""The command line's client: several nodes, one write."""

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

Request = tuple[str, str, str | None]


@contextmanager
def server(status: int, answer: object) -> Iterator[tuple[str, list[Request]]]:
    """A node that always answers this; yields its URL and the requests it saw."""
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


NOBODY = "http://127.0.0.1:1"
LOST = {"title": "The cluster did not answer", "detail": "No majority", "outcome": "unknown"}


def test_nodes_are_tried_in_turn_under_one_idempotency_key() -> None:
    with ExitStack() as stack:
        troubled, troubled_saw = stack.enter_context(server(503, LOST))
        healthy, healthy_saw = stack.enter_context(server(201, {"ok": True}))
        client = Client(f"{NOBODY}, {troubled} ,{healthy}/")
        assert client.request("POST", "/v1/x", {}) == {"ok": True}
        assert troubled_saw == healthy_saw
        assert healthy_saw[0][2]
        client.request("POST", "/v1/x", {})
        assert len(troubled_saw) == 1, "the node that answered is asked first"
        assert healthy_saw[0][2] != healthy_saw[1][2], "another write has another key"


def test_a_read_has_no_key() -> None:
    with server(200, {}) as (url, saw):
        Client(url).request("GET", "/v1/queues")
        assert saw == [("GET", "/v1/queues", None)]


def test_when_no_node_can_each_is_told_of() -> None:
    with server(503, LOST) as (url, _), pytest.raises(Unavailable) as trouble:
        Client(f"{NOBODY},{url}").request("POST", "/v1/x", {})
    assert str(trouble.value).splitlines() == [
        f"{NOBODY}: connection refused",
        f"{url}: The cluster did not answer: No majority (outcome: unknown)",
    ]


def test_a_command_that_fails_says_nothing_else() -> None:
    done = subprocess.run([*python("trimaran.cli.main"), "queues", "--url", NOBODY], capture_output=True, text=True)
    assert done.stderr == f"trimaran: {NOBODY}: connection refused\n"


def test_a_refusal_is_final() -> None:
    problem = {"title": "Too large", "detail": "5 bytes are allowed.", "remedy": "Send less."}
    with ExitStack() as stack:
        refusing, _ = stack.enter_context(server(413, problem))
        other, other_saw = stack.enter_context(server(200, {}))
        with pytest.raises(Refused, match="Too large: 5 bytes are allowed\nSend less.") as refusal:
            Client(f"{refusing},{other}").request("POST", "/v1/x", {})
        assert (refusal.value.status, other_saw) == (413, [])


@pytest.mark.parametrize("urls", ["", " , ", "127.0.0.1:port", "ftp://x", "http://", "http://a:x"])
def test_urls_that_are_none(urls: str) -> None:
    with pytest.raises(UsageError):
        Client(urls)


def test_a_queues_name_stays_one_path_segment() -> None:
    assert path_of("queue", "../x?y", "ack") == "/v1/queues/..%2Fx%3Fy/ack"


def test_a_worker_has_the_key_that_was_saved_for_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("TRIMARAN_KEY", "")
    save("ID", "secret")
    seen = []
    monkeypatch.setattr(
        "trimaran.tasks.command.run", lambda work, _: seen.append((work.concurrency, os.environ["TRIMARAN_KEY"]))
    )
    assert run(["work", "shop:app", "--concurrency", "3"]) == 0
    assert seen == [(3, "ID:secret")]
