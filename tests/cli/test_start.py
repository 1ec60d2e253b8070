"""Short commands and scripts avoid slow imports, and behave as they do with them."""

import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.output import CommandError
from trimaran.cli.terminal.readiness import plain_urls, report

pytestmark = pytest.mark.slow

BODY = b'{"messages": [{"message_id": 7}], "problems": [], "troubles": ["no leader"]}'
SIZED = b"Content-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
RESPONSES = {
    "plain": b"HTTP/1.1 200 OK\r\n" + SIZED,
    "HTTP/1.0": b"HTTP/1.0 200 OK\r\n\r\n" + BODY,
    "chunked": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(BODY), BODY),
    "redirect": b"HTTP/1.1 307 Moved\r\nLocation: /elsewhere\r\n" + SIZED,
    "unavailable": b"HTTP/1.0 503 Unavailable\r\n" + SIZED,
    "closed": b"",
}
NOT_ROOT = "import os; os.geteuid = lambda: 1000\n"
ROOT = "os.geteuid = lambda: 0\n"
SCRIPT = "import trimaran\nwith trimaran.Client(key='ID:secret') as c: print(c.queue('q').send('x'))"
COMMAND = "from trimaran.cli.start import main; main()"


@contextmanager
def server(response):
    """Yield the URL of a server that always sends this response, and the requests that it has received."""
    seen = []

    class Handler(BaseHTTPRequestHandler):
        def respond(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            seen.append((self.path, "Idempotency-Key" in self.headers, self.headers["Authorization"], body))
            self.wfile.write(RESPONSES[response])

        do_GET = do_POST = respond  # noqa: N815

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as httpd:
        threading.Thread(target=httpd.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{httpd.server_port}", seen
        finally:
            httpd.shutdown()


def run(url, program, *arguments):
    """Run a program in a new interpreter. Return its exit code, its output, and the modules that it imported."""
    argv = [sys.executable, "-X", "importtime", "-c", NOT_ROOT + program, *arguments]
    done = subprocess.run(argv, env=os.environ | {"TRIMARAN_URL": url}, capture_output=True, text=True, timeout=60)
    modules = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "trimaran" in modules
    return done.returncode, done.stdout, modules


@pytest.mark.parametrize(
    ("program", "output", "avoided"),
    [
        ((COMMAND, "send", "q", "x", "--json"), '"message_id": 7', "urllib.request"),
        ((ROOT + COMMAND, "send", "q", "x", "--json"), '"message_id": 7', "urllib.request"),
        ((ROOT + COMMAND, "queues", "show", "q", "--json"), '"message_id": 7', "urllib.request"),
        ((ROOT + COMMAND, "ready"), " is ready\n", "cyclopts"),
        ((COMMAND, "--version"), ".", "asyncio"),
        ((COMMAND, "version"), ".", "cyclopts"),
        ((SCRIPT,), "7", "email"),
    ],
    ids=["send", "send as root", "show", "ready", "version", "version command", "script"],
)
def test_start_avoids_slow_imports(program, output, avoided):
    with server("plain") as (url, _):
        code, printed, modules = run(url, *program)
    assert code == 0
    assert output in printed
    assert not modules & {"aiohttp", "multiprocessing", "prometheus_client", "rich", avoided}


def test_start_of_a_worker_process_leaves_prometheus_client_to_the_application():
    """The library chooses its multiprocess mode at its first import, so the application must make that import."""
    code, _, modules = run("", "import trimaran.cli.work, trimaran.supervision.worker_process")
    assert (code, "prometheus_client" in modules) == (0, False)


def test_start_of_pytest_imports_neither_the_client_nor_the_server():
    """pytest loads the plugin in every project that has the package, and reads each of its attributes."""
    code, _, modules = run("", "import inspect, trimaran.fixtures; inspect.getmembers(trimaran.fixtures)")
    assert (code, {name for name in modules if name.startswith("trimaran.")}) == (0, {"trimaran.fixtures"})


def test_start_of_pytest_does_not_compile_the_package_again():
    """pytest's own loader would rewrite the assertions of each module. It has loaded this test in the same run."""
    assert type(__spec__.loader).__name__ == "AssertionRewritingHook"
    assert type(sys.modules[Client.__module__].__spec__.loader).__name__ == "SourceFileLoader"


SIGNATURES = """
import inspect, sys
sys.modules["sqlalchemy"] = None
import trimaran.outbox, trimaran.tasks
for module in (trimaran, trimaran.outbox, trimaran.tasks):
    for name in module.__all__:
        value = getattr(module, name)
        members = vars(value).values() if inspect.isclass(value) else [value]
        for function in filter(inspect.isfunction, members):
            inspect.signature(function)
            print(function.__qualname__)
"""


def test_signatures_of_the_libraries_need_no_optional_package():
    """`inspect.signature` evaluates annotations, and FastAPI's `Depends` and editors call it."""
    code, printed, _ = run("", SIGNATURES)
    assert code == 0
    assert {"App.__init__", "Relay.__init__", "Client.__init__"} <= set(printed.split())


FORK = "from trimaran import Client; import os; os.fork() or os._exit(0)"
START_LOOP = "import asyncio; from trimaran.client.background import LOOP; LOOP.run(asyncio.sleep(0)); "
DESCRIBE = "from trimaran.client.transport.attempts import describe; describe(EOFError())"


@pytest.mark.parametrize(
    ("program", "is_imported"),
    [("from trimaran import AsyncClient", True), (START_LOOP + FORK, True), (FORK, False), (DESCRIBE, False)],
    ids=["asyncio", "fork beside the loop", "other fork", "failed send"],
)
def test_start_imports_aiohttp_in_the_callers_thread_only_where_a_late_import_would_block(program, is_imported):
    code, _, modules = run("", program)
    assert (code, "aiohttp" in modules) == (0, is_imported)


AFTER_ROOT = """
import sys
{imports}
from trimaran import Client
import trimaran
client = Client(os.environ["TRIMARAN_URL"].replace("127.0.0.1", "localhost"))
sys.meta_path.clear()  # as for a user who cannot read the files
client.queue("q").send("x")
client.request("GET", "/v1/x")
[getattr(trimaran, name) for name in trimaran.__all__]
trimaran.client.transport.attempts._retry_after_s("Sat, 09 Jan 2027 06:00:00 GMT")
trimaran.client.transport.program_keys.all_keys()
{use}
"""


@pytest.mark.parametrize(
    ("imports", "use"),
    [
        ("", ""),
        ("import opentelemetry.trace, trimaran.tasks", "trimaran.tasks.App().task(lambda: 1).enqueue()"),
    ],
    ids=["client", "tasks and tracing"],
)
def test_start_as_root_leaves_no_import_for_later(imports, use):
    with server("plain") as (url, seen):
        assert run(url, ROOT + AFTER_ROOT.format(imports=imports, use=use))[0] == 0
    assert len(seen) == 2 + bool(use)


PRODUCER = """
import sys
from trimaran import Client
from trimaran.client.transport import direct
direct.LONG_LIVED_S = {long_lived_s}
client = Client()
queue = client.queue("q")
for _ in range({sends}):
    queue.send("x")
sys.meta_path.clear()  # as after a deployment, nothing can be imported any more
client.core.nodes.urls.insert(0, "http://127.0.0.1:1")
print(queue.send("x"), "aiohttp" in sys.modules)
"""


@pytest.mark.parametrize(
    ("sends", "long_lived_s", "has_preloaded"),
    [(1, 0, False), (3, 600, False), (2, 0, True)],
    ids=["one send", "short script", "service"],
)
def test_send_fails_over_after_the_programs_files_are_gone(sends, long_lived_s, has_preloaded):
    with server("plain") as (url, _):
        code, printed, _ = run(url, PRODUCER.format(sends=sends, long_lived_s=long_lived_s))
    assert (code, printed) == (0, f"7 {has_preloaded}\n")


REQUESTS = """
from trimaran.cli.terminal.client import Client
client = Client(os.environ["TRIMARAN_URL"], retry_timeout_s={})
for _ in range({}):
    client.request("GET", "{}")
"""


@pytest.mark.parametrize(
    "arguments",
    [(0, 5, "/v1/x"), (30, 1, "/v1/x"), (0, 1, "/v1/x?wait_ms=1"), (0, 1, "/v1/x/receive")],
    ids=["many requests", "retries", "long poll", "receive"],
)
def test_command_that_runs_for_long_imports_aiohttp_early(arguments):
    with server("plain") as (url, _):
        code, _, modules = run(url, REQUESTS.format(*arguments))
    assert (code, "aiohttp" in modules) == (0, True)


def test_ready_asks_a_node_that_is_not_ready_only_once():
    with server("unavailable") as (url, seen):
        assert run("", COMMAND, "ready", "--url", url)[:2] == (1, f"{url} is not ready: no leader\n")
    assert len(seen) == 1


@pytest.mark.parametrize("options", ["--help", "--url", "--wait {0}", "--url {0} x", "--url {0},x"])
def test_ready_leaves_other_options_to_the_parser(options, monkeypatch):
    monkeypatch.setenv("TRIMARAN_URL", "http://127.0.0.1:1")
    assert not plain_urls(options.format("http://127.0.0.1:1").split())


@pytest.mark.parametrize("urls", ["http://{}", "http://127.0.0.1:1,http://{}", "http://ID:se%2Fcret@{}/ä b"])
@pytest.mark.parametrize("response", RESPONSES)
@pytest.mark.parametrize("call", [("POST", "/v1/x", {"a": 1}), ("GET", "/v1/x/a%2Fb?q=ä&n=1")], ids=["POST", "GET"])
def test_first_request_has_the_content_and_outcome_of_a_later_one(response, urls, call, monkeypatch):
    def outcome(quick_requests):
        monkeypatch.setattr("trimaran.cli.terminal.client.QUICK_REQUESTS_MAX", quick_requests)
        try:
            return Client(urls).request(*call)
        except CommandError as error:
            return type(error), str(error), error.is_unknown

    with server(response) as (url, seen):
        urls = urls.format(url.removeprefix("http://"))
        assert outcome(1) == outcome(0)
    assert seen[:2] == [seen[0]] * 2
    assert len(seen) == 2 or (response, call[0]) == ("closed", "GET")  # aiohttp suspects a stale pooled connection


def test_first_request_leaves_a_node_that_does_not_accept_the_connection(monkeypatch):
    connect = socket.create_connection

    def stall(address, timeout, *rest):
        assert timeout <= 2
        if address[1] == 1:
            raise TimeoutError
        return connect(address, timeout, *rest)

    monkeypatch.setattr(socket, "create_connection", stall)
    with server("plain") as (url, seen):
        Client(f"http://127.0.0.1:1,{url}").request("POST", "/v1/x", {})
    assert len(seen) == 1


@pytest.mark.parametrize(
    ("response", "code", "output"),
    [("chunked", 0, "is ready"), ("HTTP/1.0", 0, "is ready"), ("closed", 1, "use https://")],
)
def test_ready_tries_the_next_node_and_reads_any_response(response, code, output, capsys):
    with server(response) as (url, _):
        assert report(["http://127.0.0.1:1", url]) == code
    assert output in capsys.readouterr().out
