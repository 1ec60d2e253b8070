"""The blocking client in unusual processes: gevent, web servers, forks made from C, and an exiting interpreter."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
import pytest

from tests import programs
from tests.api import test_https
from tests.waiting import eventually
from trimaran.node.certificates import CA_CERT

ROOT = Path(__file__).parents[2]
extended = pytest.mark.extended


def environment(node):
    """A host name, unlike an address, needs a resolver."""
    return os.environ | {"TRIMARAN_URL": f"http://localhost:{node.port}"}


async def run(node, program, *arguments):
    done = await asyncio.to_thread(
        subprocess.run,
        [sys.executable, "-c", program, *arguments],
        env=environment(node),
        capture_output=True,
        timeout=60,
    )
    assert (done.returncode, done.stderr.decode()) == (0, "")


async def bodies(client, name):
    return sorted(item["body"] for item in await client.queue(name).peek())


GEVENT = """
from gevent import monkey; monkey.patch_all()
import asyncio, gevent, trimaran
from trimaran.client.background import LOOP
from trimaran.common.threads import Event

queue = trimaran.Client().queue("q", int).create()
waiting = gevent.spawn(queue.receive_batch)
gevent.idle()
queue.send(0)
assert asyncio._get_running_loop() is None, "Django's ORM rejects queries in a thread with a running loop"
assert asyncio.run(asyncio.sleep(0, 7)) == 7
waiting.get()[0].ack()
with gevent.Timeout(0.01, False):
    queue.receive_batch()
gevent.joinall([gevent.spawn(queue.send, number) for number in range(1, 50)], raise_error=True)
gevent.get_hub().threadpool.apply(queue.send, (50,))

async def set_later():
    asyncio.get_running_loop().call_later(0.01, event.set)
event = Event()
LOOP.start(set_later())
assert event.wait()
"""


@pytest.mark.extended
async def test_gevent_process_does_not_look_asynchronous_and_greenlets_wait_independently(node, client):
    await run(node, GEVENT)
    assert sorted(map(int, await bodies(client, "q"))) == list(range(1, 51))


EVENTLET = """
import warnings; warnings.simplefilter("ignore")
import eventlet; eventlet.monkey_patch()
import asyncio, trimaran

queue = trimaran.Client().queue("q", int).create()
waiting = eventlet.spawn(queue.receive_batch)
assert asyncio._get_running_loop() is None, "Django's ORM rejects queries in a thread with a running loop"

async def send():
    own = asyncio.get_running_loop()
    queue.send_batch([0])
    assert asyncio.get_running_loop() is own
asyncio.run(send())
waiting.wait()[0].ack()
list(eventlet.GreenPool().imap(queue.send, range(1, 51)))
"""


async def test_eventlet_process_does_not_look_asynchronous(node, client):
    await run(node, EVENTLET)
    assert sorted(map(int, await bodies(client, "q"))) == list(range(1, 51))


C_FORK = """
import ctypes, os, trimaran
queue = trimaran.Client(retry_timeout=2).queue("q", str).create()
queue.send("before")
queue.info()
if not (child := ctypes.PyDLL(None).fork()):
    try:
        queue.send("child")
        queue.send_batch(["child's batch"])
    finally:
        os._exit(0)
os.waitpid(child, 0)
queue.send("parent")
queue.send_batch(["parent's batch"])
"""


@pytest.mark.slow
async def test_fork_from_c_keeps_the_client_usable_in_both_processes(node, client):
    await run(node, C_FORK)
    assert await bodies(client, "q") == ["before", "child", "child's batch", "parent", "parent's batch"]


LATE = """
import atexit, threading
def late():
    import trimaran
    queue = trimaran.Client().queue("q", str).create()
    queue.send_batch(["acked"])
    queue.receive_batch()[0].ack()
    queue.send("late")
"""
NO_THREADS = """
def refuse(self):
    raise RuntimeError("can't create new thread at interpreter shutdown")
threading.Thread.start = refuse
"""
USED = "import trimaran; trimaran.Client().queue('q').create()\n"
ENDINGS = {
    "thread": "threading.Thread(target=lambda: (threading.main_thread().join(), late())).start()",
    "atexit before the client's": USED + "atexit.register(late)",
    "atexit after the client's": "atexit.register(late)\n" + USED,
    "atexit with the first import, without threads as in Python 3.12": NO_THREADS + "atexit.register(late)",
}


@pytest.mark.slow
@pytest.mark.parametrize("ending", ENDINGS.values(), ids=ENDINGS.keys())
async def test_client_works_while_python_exits(node, client, ending):
    await run(node, LATE + ending)
    assert await bodies(client, "q") == ["late"]


COLLECTED_AT_EXIT = """
import atexit, gc, logging, os, trimaran.client.blocking
logging.getLogger("asyncio").addFilter(lambda record: os._exit(1))
gc.disable()
atexit.register(gc.collect)
cycle = [trimaran.Client()]
cycle[0].queue("q").create()
cycle.append(cycle)
del cycle
"""


@pytest.mark.slow
async def test_client_that_is_garbage_collected_at_exit_leaves_no_open_session(node):
    await run(node, COLLECTED_AT_EXIT)


@asynccontextmanager
async def served(node, command, log):
    """Run a web server on an inherited socket, and yield a function that fetches a path."""
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        server = await asyncio.create_subprocess_exec(
            *(word.replace("FD", str(listener.fileno())) for word in command),
            cwd=ROOT,
            env=environment(node),
            pass_fds=[listener.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    try:
        connector = aiohttp.TCPConnector(force_close=True)
        async with asyncio.timeout(90), aiohttp.ClientSession(url, connector=connector) as http:

            async def get(path):
                async with http.get(path) as response:
                    assert response.status == 200
                    return await response.text()

            yield get
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        await server.wait()
        sys.stderr.write(log.read_text())


async def check_round_trips(get, client, query=""):
    names = [f"q{number}" for number in range(6)]
    assert await asyncio.gather(*(get(f"/round-trip/{name}{query}") for name in names)) == names
    assert len(await bodies(client, "tasks")) == len(names)
    assert [(await client.queue(name).info())["counts"]["acked"] for name in names] == [1] * len(names)


GUNICORN = [sys.executable, "-m", "gunicorn", "--bind=fd://FD", "--no-control-socket", "tests.client.hosted_app"]


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        pytest.param("--workers=2", marks=extended),
        pytest.param("--workers=2 --preload", marks=extended),
        pytest.param("-k gevent", marks=extended),
        "-k gevent --preload",
    ],
)
async def test_gunicorn(node, client, tmp_path, options):
    async with served(node, [*GUNICORN, *options.split()], tmp_path / "log") as get:
        if "gevent" not in options:
            await check_round_trips(get, client, "?threads=1")
            return
        for name in ("first", "second"):  # One at a time, because greenlets cannot be in `asyncio.run` together.
            assert await get(f"/round-trip/{name}?threads=1") == name
        await client.queue("awaited").create()
        node.client.waiting.clear()
        waiting = asyncio.create_task(get("/wait"))
        await node.client.waiting.wait()
        await get("/wake")
        assert await waiting == "woken", "the only worker served a request while another one was waiting"


@extended
async def test_uvicorn(node, client, tmp_path):
    command = [sys.executable, "-m", "uvicorn", "--fd=FD", "--lifespan=off", "tests.client.hosted_app:asgi"]
    async with served(node, command, tmp_path / "log") as get:
        await check_round_trips(get, client, "?threads=1")


@pytest.fixture
def uwsgi():
    """The command of uWSGI, which runs in the Python of this environment."""
    programs.declare_need("uWSGI")
    if not programs.UWSGI_MODULE.exists():
        programs.report_missing("uWSGI")
    start = ["env", f"PYTHONPATH={programs.UWSGI_MODULE.parent}", sys.executable, "-c", "import pyuwsgi; pyuwsgi.run()"]
    return [*start, "--http-socket=fd://FD", "--module=tests.client.hosted_app", "--need-app"]


@extended
@pytest.mark.parametrize(
    "options",
    ["--master", "--master --enable-threads", "--master --lazy-apps", "--master --lazy-apps --threads=2", ""],
)
async def test_uwsgi(node, client, uwsgi, tmp_path, options):
    async with served(node, [*uwsgi, "--processes=2", *options.split()], tmp_path / "log") as get:
        await check_round_trips(get, client, "?threads=1" if "threads" in options else "")
        if options == "--master":
            master = int((await bodies(client, "started"))[0])
            assert len(os.listdir(f"/proc/{master}/task")) == 1, "a thread that waits for the GIL hangs new workers"


CELERY = """
import asyncio, os, celery, trimaran.kombu
app = celery.Celery(broker=os.environ["TRIMARAN_URL"].replace("http", "trimaran"))
results = trimaran.Client().queue("results", int)

@app.task(name="double")
def double(number):
    assert asyncio._get_running_loop() is None
    results.send(asyncio.run(asyncio.sleep(0, 2 * number)))

@celery.signals.worker_ready.connect
def begin(**_):
    for number in range(20):
        double.delay(number)
"""


@extended
async def test_celery_with_the_gevent_pool(node, client, tmp_path):
    await client.queue("results").create()
    (tmp_path / "jobs.py").write_text(CELERY)
    worker = ["worker", "-P", "gevent", "-c", "1", "--without-mingle", "--without-gossip"]
    command = [sys.executable, "-m", "celery", f"--workdir={tmp_path}", "-A", "jobs", *worker]

    async def are_done():
        return sorted(map(int, await bodies(client, "results"))) == list(range(0, 40, 2))

    async with served(node, command, tmp_path / "log"):
        await eventually(are_done, "all tasks have run")


TLS = """
import sys, trimaran
from trimaran.client.background import LOOP
url, ca = sys.argv[1:]
try:
    trimaran.Client(url).queue("q").send("x")
    sys.exit("an unknown CA was trusted")
except trimaran.Unavailable as error:
    assert "certificate verification failed" in str(error) and error.outcome == "not_done"
client = trimaran.Client(url, ca=ca, retry_timeout=0)
queue = client.queue("q", str).create()
start, LOOP.start = LOOP.start, None
assert [queue.send("a"), queue.send("b")] == [1, 2], "the direct connection is used"
LOOP.start = start
assert next(queue.receive()).body == "a"
assert LOOP.run(client.core.nodes.stream())
"""
PATCH = "from gevent import monkey; monkey.patch_all()\n"
PRELOAD = "import warnings, trimaran.client.blocking; warnings.simplefilter('ignore')\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    "start",
    ["", pytest.param(PATCH, marks=extended), pytest.param(PRELOAD + PATCH, marks=extended)],
    ids=["plain", "gevent", "gevent after the import"],
)
async def test_tls_on_the_direct_connection_and_the_stream(node, tmp_path, start):
    place = test_https.Place(tmp_path)
    async with test_https.served(place) as port:
        await run(node, start + TLS, f"https://localhost:{port}", tmp_path / CA_CERT)
