"""macOS and Windows, simulated on Linux: clients work, and commands that need Linux say so at once."""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

import pytest
import pytest_asyncio
from packaging.requirements import Requirement

from tests.processes.nodes import Cluster
from tests.waiting import eventually
from trimaran.cli.main import run
from trimaran.cluster.runtime.process import python

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
COMPOSE = "deploy/compose/compose.yaml"
TRIMARAN = python("trimaran.cli.main")
TIMEOUT_S = 120

APPLICATION = """
import asyncio
from pathlib import Path
from trimaran.tasks import App

app = App()

@app.task
async def wait_for_file():
    Path("started").touch()
    while not Path("released").exists():
        await asyncio.sleep(0.02)
    Path("finished").touch()
"""

TEST_CLUSTER = """
from urllib.request import urlopen, Request
from trimaran.testing import InMemoryCluster

with InMemoryCluster() as client:
    queue = client.queue("orders", str).create()
    queue.send("one sloop")
    print(queue.receive_batch()[0].body)
    # A request of this size is decoded by a child process.
    batch = ('{"messages": [' + ",".join(['{"body": "' + "x" * 200_000 + '"}'] * 25) + "]}").encode()
    request = Request(client.url + "/v1/queues/orders/messages", batch, {"Content-Type": "application/json"})
    print(urlopen(request).status)
    print(urlopen(client.url + "/metrics").status)
"""


def simulated(platform, **more):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    return inherited | {"PYTHONPATH": str(Path(__file__).with_name("simulated")), "SIMULATED_PLATFORM": platform} | more


def call(environment, *argv, cwd=None):
    return subprocess.run(argv, env=environment, cwd=cwd, capture_output=True, errors="replace", timeout=TIMEOUT_S)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def url(tmp_path_factory):
    async with Cluster(tmp_path_factory.mktemp("node"), count=1) as cluster:
        yield cluster.nodes["n1"].url


@pytest.mark.extended
@pytest.mark.parametrize("platform", ["darwin", "win32"])
@pytest.mark.parametrize("line", ["serve", "local", "recover --help", "bench failover", "--ca ca.crt serve"])
def test_node_commands_say_that_they_need_linux(platform, line, tmp_path):
    done = call(simulated(platform), *TRIMARAN, *line.split(), cwd=tmp_path)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert "nodes need Linux" in done.stderr
    assert COMPOSE in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["bench", "certs", "init"])
def test_posix_commands_say_that_they_do_not_run_on_windows(command, monkeypatch, capsys):
    monkeypatch.setattr(sys, "platform", "win32")
    assert run([command]) == 2
    assert "does not run on Windows" in capsys.readouterr().err


each_other_system = pytest.mark.parametrize(("uname", "variables"), [("Darwin", {}), ("Linux", {"OS": "Windows_NT"})])


def dry_run(target, uname, variables, folder):
    """Run make without executing its recipes, on a system whose `uname` prints the given name."""
    (folder / "uname").write_text(f"#!/bin/sh\necho {uname}\n")
    (folder / "uname").chmod(0o755)
    environment = os.environ | variables | {"PATH": f"{folder}:{os.environ['PATH']}"}
    return call(environment, "make", "--dry-run", "--no-print-directory", *target.split(), cwd=ROOT)


@each_other_system
def test_make_run_says_that_nodes_need_linux_before_it_installs(uname, variables, tmp_path):
    done = dry_run("run", uname, variables, tmp_path)
    assert (done.returncode, done.stdout) == (2, "")
    assert "Nodes need Linux" in done.stderr
    assert COMPOSE in done.stderr


@each_other_system
@pytest.mark.parametrize("target", ["check", "test", "test-setup", "test-remaining", "chaos", "simulate SEEDS=1..2"])
def test_make_gives_a_container_command_for_tests_before_it_installs(target, uname, variables, tmp_path):
    done = dry_run(target, uname, variables, tmp_path)
    assert (done.returncode, done.stdout) == (2, "")
    (command,) = [shlex.split(line) for line in done.stderr.splitlines() if line.startswith("docker run ")]
    assert f"{ROOT.resolve()}:/src" in command
    assert command[-1].endswith(f"&& make {target}")
    assert ("--privileged" in command) == (target in ("test-remaining", "chaos"))


def test_make_lint_works_on_macos(tmp_path):
    done = dry_run("lint", "Darwin", {}, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "mypy --platform linux" in done.stdout


def test_server_extra_leaves_out_uvloop_on_windows():
    extra = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["server"]
    (marker,) = [each.marker for each in map(Requirement, extra) if each.name == "uvloop"]
    assert [marker.evaluate({"sys_platform": name}) for name in ("linux", "darwin", "win32")] == [True, True, False]


@pytest.mark.extended
def test_testing_module_works_on_macos():
    done = call(simulated("darwin"), sys.executable, "-c", TEST_CLUSTER)
    assert (done.stdout.splitlines(), done.stderr) == (["one sloop", "201", "200"], "")


def test_testing_module_says_why_it_does_not_work_on_windows():
    done = call(simulated("win32"), sys.executable, "-c", "import trimaran.testing")
    assert "needs Linux or macOS" in done.stderr.splitlines()[-1]


@pytest.mark.extended
def test_every_other_command_can_be_imported_on_windows():
    program = """
from importlib import import_module
from trimaran.cli.main import COMMANDS
from trimaran.cli.terminal.platforms import NEED_LINUX, NOT_ON_WINDOWS
for commands in COMMANDS.values():
    for name, (where, _) in commands.items():
        if name not in NEED_LINUX + NOT_ON_WINDOWS:
            import_module("trimaran.cli." + where.partition(":")[0])
"""
    done = call(simulated("win32"), sys.executable, "-c", program)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.processes
@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("processes", ["1", "2"])
@pytest.mark.extended
async def test_work_on_windows_finishes_running_tasks_after_ctrl_c(url, processes, tmp_path):
    (tmp_path / "shop.py").write_text(APPLICATION)
    environment, log = simulated("win32", TRIMARAN_URL=url), tmp_path / "log"
    enqueued = call(environment, sys.executable, "-c", "import shop; shop.wait_for_file.enqueue()", cwd=tmp_path)
    assert enqueued.returncode == 0, enqueued.stderr
    with log.open("w") as output:
        argv = [*TRIMARAN, "work", "shop:app", "--processes", processes]
        worker = await asyncio.create_subprocess_exec(
            *argv, env=environment, cwd=tmp_path, stderr=output, start_new_session=True
        )

    async def is_running():
        assert worker.returncode is None, log.read_text()
        return (tmp_path / "started").exists() and log.read_text().count("worker started") == int(processes)

    async def is_stopping():
        return "stopping: 1 running tasks" in log.read_text()

    try:
        await eventually(is_running, "the task runs", TIMEOUT_S)
        os.killpg(worker.pid, signal.SIGINT)  # a console sends Ctrl-C to all its processes
        await eventually(is_stopping, "the worker stops", TIMEOUT_S)
        (tmp_path / "released").touch()
        assert await asyncio.wait_for(worker.wait(), TIMEOUT_S) == 0, log.read_text()
        assert (tmp_path / "finished").exists()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)


@pytest.mark.extended
@pytest.mark.processes
async def test_client_commands_work_on_windows(tmp_path):
    async with Cluster(tmp_path, count=1) as cluster:
        url = cluster.nodes["n1"].url
        # Redirected output has the encoding of the system's code page there.
        environment = simulated("win32", TRIMARAN_URL=url, XDG_CONFIG_HOME=str(tmp_path), PYTHONIOENCODING="cp1252")

        def output(*arguments):
            done = call(environment, *TRIMARAN, *arguments)
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        output("keys", "create", "--role", "admin", "--save")
        assert (tmp_path / "trimaran/key").exists()
        output("queues", "create", "orders")
        output("send", "orders", "one sloop \N{SAILBOAT}")
        assert "orders" in output("queues", "list")
        assert "orders" in output("top", "--every", "100ms")
        assert "one sloop \N{SAILBOAT}" in output("receive", "orders", "--ack")
        doctor = call(environment, *TRIMARAN, "doctor")  # its exit code depends on this machine's free space
        assert (bool(doctor.stdout), doctor.stderr) == (True, "")
