"""The programs for request-reply in docs/use/recipes.md and docs/reference/routing-details.md."""

import json
import re
import runpy
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.clients.conftest import Key
from tests.manual.guides.runner import blocks, create_queue
from tests.manual.pages import ROOT
from tests.processes.nodes import Cluster
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking
from trimaran import Client, NotFound, TooManyRequests
from trimaran.client.background import in_background

pytestmark = pytest.mark.slow

PAGE = "recipes.md"
DETAILS = "../reference/routing-details.md"


@pytest.fixture
def programs(programs):
    """Add the programs for larger replies."""
    for text in blocks(DETAILS, "python", "Larger replies"):
        (programs.folder / text.split()[1]).write_text(text)
    return programs


@pytest.fixture
def prices(client):
    create_queue(PAGE, client.url)
    return client.queue("prices")


@pytest.fixture
def requester(client, programs, monkeypatch):
    """Blocking versions of both requesters, and their reply queue."""
    monkeypatch.syspath_prepend(programs.folder)
    names = runpy.run_path(str(programs.folder / "report_requester.py"))
    yield {
        "request": lambda queue, *rest: in_background(names["request"](queue.core, *rest)),
        "request_large": lambda queue, *rest: in_background(
            names["request_large"](queue.core.client, queue.name, *rest)
        ),
        "replies": client.queue(names["REPLIES"]),
    }
    del sys.modules["requester"]


@pytest.fixture
def pool():
    with ThreadPoolExecutor() as opened:
        yield opened


@pytest.mark.needs("curl", "jq")
def test_request_reply_over_http_returns_the_documented_response(client, prices):
    send, respond, wait = blocks(PAGE, "sh", "Over HTTP")
    script = f"{send}{respond}echo\n{wait}".replace("localhost:7700", client.url)
    output = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, check=True, timeout=60).stdout
    response = json.loads(output.splitlines()[-1])
    response["fate"]["timestamp"] = "…"
    assert response == json.loads(blocks(PAGE, "json")[0])


@pytest.mark.parametrize("dead_letter_queue", [None, "failed"])
def test_request_raises_the_reason_of_a_dead_letter(client, prices, requester, pool, dead_letter_queue):
    client.queue("failed").create()
    prices.create(dead_letter_queue=dead_letter_queue)
    reply = pool.submit(requester["request"], prices, {}, WAIT_TIMEOUT_S)
    (message,) = prices.receive_batch()
    message.note("progress, which is no reply")
    message.dead_letter("no such item")
    with pytest.raises(RuntimeError, match="no reply from prices: no such item"):
        reply.result()


def test_request_raises_after_an_ack_without_a_note_and_after_a_purge(prices, requester, pool):
    reply = pool.submit(requester["request"], prices, {}, WAIT_TIMEOUT_S)
    prices.receive_batch()[0].ack()
    with pytest.raises(RuntimeError, match="no reply from prices: acked"):
        reply.result()
    reply = pool.submit(requester["request"], prices, {}, WAIT_TIMEOUT_S)
    prices.receive_batch()
    prices.purge()
    with pytest.raises(RuntimeError, match="no reply from prices: purged"):
        reply.result()


def test_request_without_a_responder_times_out_and_is_never_delivered(client, prices, requester, pool):
    with pytest.raises(TimeoutError):
        requester["request"](client.queue("unserved").create(), {}, 0.01)
    reply = pool.submit(requester["request"], prices, {}, WAIT_TIMEOUT_S)
    eventually_blocking(lambda: prices.info()["counts"]["sent"] == 1)
    client.advance_time(WAIT_TIMEOUT_S + 1)
    with pytest.raises(TimeoutError, match="expired"):
        reply.result()
    assert prices.receive_batch(wait=0) == []


@pytest.mark.parametrize("function", ["request", "request_large"])
def test_request_timeout_covers_the_send(requester, function):
    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        Client(f"http://127.0.0.1:{frozen.getsockname()[1]}", retry_timeout=0) as client,
        pytest.raises(TimeoutError),
    ):
        requester[function](client.queue("prices"), {}, 0.05)


def test_filter_for_each_request_fails_at_the_seventeenth(prices):
    for number in range(16):
        prices.receive_batch(wait=0, where={"correlation-id": [number]})
    with pytest.raises(TooManyRequests):
        prices.receive_batch(wait=0, where={"correlation-id": [16]})


@pytest.mark.extended
@pytest.mark.processes
def test_large_replies_reach_their_own_threads_and_their_queue_deletes_itself(client, programs, requester, pool):
    reports = client.queue("reports").create()
    programs.start("report_responder.py")
    sizes = [0, 1, 50_000, 100_000]
    replies = pool.map(lambda rows: requester["request_large"](reports, {"rows": rows}, WAIT_TIMEOUT_S), sizes)
    assert [len(reply["rows"]) for reply in replies] == sizes
    assert requester["replies"].peek() == []
    client.advance_time(900)
    client.advance_time(61)  # the first step looks like an outage, after which clients get a minute
    with pytest.raises(NotFound):
        requester["replies"].info()
    assert requester["request_large"](reports, {"rows": 1}, WAIT_TIMEOUT_S) == {"rows": [0]}


@pytest.mark.extended
@pytest.mark.processes
async def test_request_reply_programs_work_with_the_documented_grants(programs, tmp_path_factory):
    rows = re.findall(r"^\| (Re\w+) \| `(.*)` \| `(.*)` \|$", (ROOT / "docs/use" / DETAILS).read_text(), re.MULTILINE)
    documented = {side: grants for side, *grants in rows}
    async with Cluster(tmp_path_factory.mktemp("node"), 1) as cluster:
        url = cluster.nodes["n1"].url
        for queue in ("prices", "reports"):
            await cluster.ok("n1", "PUT", f"/v1/queues/{queue}", {})
        admin = Key(cluster, await cluster.ok("n1", "POST", "/v1/keys", {"roles": ["admin"]}))

        async def environment(*grants):
            pairs = [grant.split(":") for grant in grants]
            params = {"grants": [{"roles": [role], "queues": [pattern]} for role, pattern in pairs]}
            key = await admin.ok("n1", "POST", "/v1/keys", params)
            return {"TRIMARAN_URL": url, "TRIMARAN_KEY": f"{key['id']}:{key['secret']}"}

        async def large(side):
            return await environment(*(grant.replace("prices", "reports") for grant in documented[side]))

        programs.start("responder.py", **await environment(documented["Responder"][0]))
        programs.start("report_responder.py", **await large("Responder"))
        requester = await environment(documented["Requester"][0])
        assert programs.run("requester.py", **requester) == "{'cents': 950}\n"
        assert programs.run("report_requester.py", **await large("Requester")) == "100000\n"
        unknown = (programs.folder / "requester.py").read_text().replace("sloop", "raft")
        programs.run("-c", unknown, status=1, **requester)
        assert programs.errors.endswith("RuntimeError: no reply from prices: no such item\n")
