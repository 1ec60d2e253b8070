"""Tasks and retries in lists of messages, and changes of all messages that match a filter."""

import asyncio
import json
import random

import pytest

from tests.api.conftest import locked, node
from tests.api.fake_client import START_MS, FakeClient, gateway
from tests.api.keys import basic, make_granted_key
from tests.api.validated_requests import ask, receipts, send
from tests.console.test_browse import JOBS, listed
from tests.console.visitor import Visitor, failing_after_the_claim
from tests.storage.counted import Counted
from tests.storage.harness import at_level
from trimaran.api.console.queues import selection_by_filter
from trimaran.api.gateway.workers import group_by_worker
from trimaran.api.native.messages import browse as route
from trimaran.api.native.messages import matching
from trimaran.cli.main import run
from trimaran.cli.terminal.client import Client
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.block import encode_block
from trimaran.storage.operations.retries import FindRetries, RetriesFound
from trimaran.storage.operations.search import BrowseByState, CountRetries, RetryCount
from trimaran.storage.operations.send import Send
from trimaran.storage.queries import browse
from trimaran.storage.queries.answer import answer

__all__ = ["locked", "node"]

PAGE = "/queues/jobs"
HOUR_MS = 3_600_000
SYNC = {"dead": [1], "retrying": [2], "leased": [4], "scheduled": [5], "ready": [6]}
"""The ids of the task `sync` after `stage`."""


def call(task, **arguments):
    return json.dumps({"task": task, "arguments": arguments})


async def fail(node, *bodies, **nack):
    await send(node, "jobs", *bodies)
    held = await receipts(node, "jobs", len(bodies))
    await ask(node, "POST", f"{JOBS}/nack", {"receipts": held, "reason": "ConnectionError: refused", **nack})


async def stage(node):
    await fail(node, call("sync", n=1), give_up=True)
    await fail(node, call("sync", n=2), call("mail", n=3), delay_ms=HOUR_MS)
    await send(node, "jobs", call("sync", n=4))
    await receipts(node, "jobs", 1, lease_ms=HOUR_MS)
    await ask(node, "POST", f"{JOBS}/messages", {"body": call("sync", n=5), "delay_ms": 2 * HOUR_MS})
    await send(node, "jobs", call("sync", n=6), "plain")


async def ids(node, state, task="sync"):
    node.client.pass_time(1)
    return sorted(await listed(node, f"state={state}&task={task}"))


@pytest.fixture
def shell(capsys):
    async def command(node, line):
        capsys.readouterr()
        code = await asyncio.to_thread(run, [*line.split(), "--url", f"http://127.0.0.1:{node.port}"])
        return code, *capsys.readouterr()

    return command


async def test_task_filter_selects_each_state_and_dead_letters_by_default(node):
    await stage(node)
    assert {state: await ids(node, state) for state in SYNC} == SYNC
    assert (await ids(node, "delayed"), await ids(node, "all")) == ([2, 5], [1, 2, 4, 5, 6])
    assert await listed(node, "task=sync&dead_only=true") == [1]
    messages = (await ask(node, "GET", f"{JOBS}/messages"))["messages"]
    retrying = [(each["message_id"], each["state"], each["last_error"]) for each in messages if "retrying" in each]
    assert retrying == [(number, "delayed", "ConnectionError: refused") for number in (2, 3)]
    assert "task" not in messages[-1]
    assert (await ask(node, "GET", JOBS))["delayed"] == 3


@pytest.mark.parametrize(
    "path", [PAGE, f"{PAGE}?key=k", f"{PAGE}?containing=sync", f"{PAGE}/messages/1", f"{PAGE}/consumers", "/consumers"]
)
async def test_task_heads_the_message_on_each_page_as_text(node, path):
    await ask(node, "POST", f"{JOBS}/messages", {"body": call("<i>sync", to="<blink>\x1b[2J"), "key": "k"})
    await receipts(node, "jobs")
    visitor = Visitor(node)
    for page in (await visitor.get(path), await visitor.send(PAGE, {"do": "delete", "m.1": "on"})):
        assert r'<i>sync (to="<blink>\u001b[2J")' in page.text
        assert "blink" not in page.tags


async def test_task_heads_the_message_in_each_command(node, shell):
    await stage(node)
    for line in ("message list jobs --task sync", "message list jobs", "message show jobs 2"):
        code, output, _ = await shell(node, line)
        assert (code, "sync(n=2)\n  message 2, delayed until" in output) == (0, True), line
        assert ", retrying, 1 attempt," in output
        assert "  last error: ConnectionError: refused\n" in output
        assert ('"arguments"' in output) == ("show" in line)
    for line in ("find 4", "find sync --queue jobs", "consumers live"):
        assert "sync(n=4)" in (await shell(node, line))[1], line
        assert "sync(n=4)" not in (await shell(node, f"{line} --tsv"))[1], line
    assert (await ask(node, "GET", f"{JOBS}/holders"))["holders"][0]["task"] == "sync"


async def test_task_list_in_json_has_messages_of_every_state(node, shell):
    await stage(node)
    _, output, errors = await shell(node, "message list jobs --task sync --json")
    assert (len(output.splitlines()), errors) == (5, "")
    assert len((await shell(node, "message list jobs --task sync --state dead --json"))[1].splitlines()) == 1


async def test_task_arguments_and_errors_need_the_right_to_read(locked):
    for letter, role in (("A", "admin"), ("M", "monitor"), ("P", "producer"), ("V", "viewer")):
        make_granted_key(locked, letter * 20, "secret", f"{role}:*")
    admin = {"Authorization": basic("A" * 20, "secret")}
    await ask(locked, "POST", f"{JOBS}/messages", {"messages": [{"body": call("sync", pin="s3cr3t")}] * 2}, **admin)
    first, _ = (await ask(locked, "POST", f"{JOBS}/receive", {"max": 2}, **admin))["messages"]
    await ask(locked, "POST", f"{JOBS}/nack", {"receipts": [first["receipt"]], "delay_ms": HOUR_MS}, **admin)
    paths = [f"/console{path}" for path in (PAGE, "/consumers", f"{PAGE}/messages/1", f"{PAGE}?containing=sync")]
    paths += ["/v1/live-consumers", "/v1/search?text=1", f"{JOBS}/holders", f"{JOBS}/browse", f"{JOBS}/messages"]
    for letter in "MPV":
        key = {"Authorization": basic(letter * 20, "secret")}
        for path in paths:
            async with locked.http.get(path, headers=key) as response:
                assert ("s3cr3t" in await response.text()) == (letter == "V"), (letter, path)
        for action in ("retry", "delete"):
            assert (await ask(locked, "POST", f"{JOBS}/{action}-matching", {}, **key)).status == 403


async def test_retry_all_now_is_offered_with_the_count_and_leaves_scheduled_work(node):
    await stage(node)
    visitor = Visitor(node)
    page = await visitor.get(PAGE)
    assert "delayed 3 of these, retrying 2" in page.text
    assert ("sync (n=2) ConnectionError: refused 2 retrying" in page.text, "(n=5) 5 scheduled" in page.text) == (
        True,
        True,
    )
    page = await visitor.send(PAGE, page.form(do="retry-now"))
    assert "Retried 2 messages." in (await visitor.send(PAGE, page.form(do="retry-matching-confirmed"))).text
    assert (await ids(node, "ready"), await ids(node, "ready", "mail"), await ids(node, "delayed")) == (
        [2, 6],
        [3],
        [5],
    )
    assert "Retry all now" not in (await visitor.get(PAGE)).text


@pytest.mark.parametrize(
    ("action", "state", "changed"),
    [
        ("retry", "all", {"ready": [1, 2, 6], "retrying": [], "dead": []}),
        ("retry", "scheduled", {"ready": [5, 6], "scheduled": []}),
        ("retry", "dead", {"ready": [1, 6], "dead": []}),
        ("delete", "retrying", {"retrying": []}),
        ("delete", "leased", {"leased": []}),
        ("delete", "all", {state: [] for state in SYNC}),
    ],
)
@pytest.mark.parametrize("tool", ["console", "command"])
async def test_matching_messages_are_changed_and_no_others(node, shell, tool, action, state, changed):
    await stage(node)
    if tool == "command":
        line = f"message {action} jobs --task sync --state {state}"
        assert (await shell(node, f"{line} --dry-run"))[1].startswith(f"would {action} ")
        assert (await shell(node, line))[0] == 2, "without a terminal, it needs --yes"
        assert {state: await ids(node, state) for state in SYNC} == SYNC
        assert (await shell(node, f"{line} --yes"))[0] == 0
    else:
        path = f"{PAGE}?task=sync&state={state}"
        assert f'value="{action}-matching"' in (await Visitor(node).get(path)).source
        question = await Visitor(node).send(path, {"do": f"{action}-matching"})
        await Visitor(node).send(path, question.form(do=f"{action}-matching-confirmed"))
    assert {state: await ids(node, state) for state in SYNC} == SYNC | changed
    assert (await ids(node, "retrying", "mail"), await ids(node, "ready", "")) == ([3], [7])


async def test_matching_dead_letters_leave_a_dead_letter_queue_and_refusals_are_counted(node, shell):
    await ask(node, "PUT", "/v1/queues/dead", {})
    await ask(node, "PATCH", JOBS, {"dead_letter_queue": "dead"})
    await fail(node, call("sync"), call("mail"), give_up=True)
    await ask(node, "POST", "/v1/queues/dead/messages", {"body": call("sync")})
    assert len((await shell(node, "message list dead --task sync --state dead --json"))[1].splitlines()) == 1
    path = "/queues/dead?state=dead&task=sync"
    question = await Visitor(node).send(path, {"do": "retry-matching"})
    assert "Retried 1 message." in (await Visitor(node).send(path, question.form(do="retry-matching-confirmed"))).text
    assert await ids(node, "ready") == [3]
    await ask(node, "DELETE", JOBS)
    code, _, errors = await shell(node, "message retry dead --task mail --yes")
    assert (code, "1 failed" in errors) == (1, True)


@pytest.fixture
def small_steps(monkeypatch):
    monkeypatch.setattr(matching, "LIMIT_MAX", 2)
    monkeypatch.setattr(matching, "MATCHES_MAX", 2)


async def test_matching_change_continues_and_skips_messages_sent_after_the_count(node, small_steps, monkeypatch):
    await send(node, "jobs", *[call("sync")] * 5)
    path = f"{PAGE}?task=sync"
    page = await Visitor(node).send(path, {"do": "delete-matching"})
    assert "delete 5 messages?" in page.text
    await send(node, "jobs", call("sync"))
    monkeypatch.setattr(selection_by_filter, "WORK_S", 0)
    for text in ("Deleted 2 messages so far", "Deleted 4 messages so far", "Deleted 5 messages."):
        page = await Visitor(node).send(path, page.form(do="delete-matching-confirmed"))
        assert text in page.text
    assert await ids(node, "all") == [6]
    changes = (await ask(node, "GET", "/v1/audit"))["changes"]
    assert sum(each["times"] for each in changes if each["what"] == "delete matching") == 3


async def test_matching_change_that_is_interrupted_offers_to_continue(node):
    await send(node, "jobs", call("sync"))
    path = f"{PAGE}?task=sync"
    page = await Visitor(node).send(path, {"do": "delete-matching"})
    with failing_after_the_claim(node, ClusterError("unknown", "the leader is lost")):
        page = await Visitor(node).send(path, page.form(do="delete-matching-confirmed"))
    assert (page.status, "the leader is lost" in page.text) == (503, True)
    assert "Deleted 1 message." in (await Visitor(node).send(path, page.form(do="delete-matching-confirmed"))).text


async def test_matching_change_that_is_repeated_with_its_key_spares_newer_messages(node):
    for _ in range(2):
        await send(node, "jobs", call("sync"))
        deleted = await ask(node, "POST", f"{JOBS}/delete-matching", {"state": "all"}, Idempotency_Key="k")
        assert deleted["messages"] == {"ready": 1}
        node.client.pass_time(1)
    assert await ids(node, "all") == [2]


async def test_matching_retry_does_not_repeat_a_message_that_fails_again(node, small_steps):
    await fail(node, *[call("sync")] * 3, delay_ms=HOUR_MS)
    params = {"state": "retrying"}
    first = await ask(node, "POST", f"{JOBS}/retry-matching", params)
    node.client.pass_time(1)
    await ask(node, "POST", f"{JOBS}/nack", {"receipts": await receipts(node, "jobs"), "delay_ms": HOUR_MS})
    second = await ask(node, "POST", f"{JOBS}/retry-matching", params | {"cursor": first["cursor"]})
    assert (first["messages"], second["messages"], second["cursor"]) == ({"retrying": 2}, {"retrying": 1}, None)
    assert (await ask(node, "POST", f"{JOBS}/retry-matching", params | {"cursor": "7"})).status == 400


async def test_retry_of_one_message_ends_its_backoff_but_no_other_delay(node, shell):
    await stage(node)
    assert [(await shell(node, f"message retry jobs {number}"))[0] for number in (2, 5)] == [0, 1]
    assert await ids(node, "ready") == [2, 6]
    for wrong in ("jobs", "jobs 2 --task sync", "jobs 2 --dry-run", "jobs --task= --yes"):
        assert (await shell(node, f"message delete {wrong}"))[0] == 2, wrong


async def test_task_that_is_rare_is_on_the_first_page(node, monkeypatch):
    monkeypatch.setattr(route, "QUERIES_MAX", 1)
    monkeypatch.setattr("trimaran.api.console.queues.queue.SEARCH_S", 60)
    await send(node, "jobs", call("rare"))
    for _ in range(3):
        await send(node, "jobs", *[call("common")] * 500)
    assert "rare ()" in (await Visitor(node).get(f"{PAGE}?task=rare")).text


async def test_task_and_retry_scans_cost_the_same_in_any_backlog(monkeypatch):
    monkeypatch.setattr(browse, "SCAN_COST_MAX", 20)
    client = FakeClient()
    client.store = store = at_level(Counted())
    async with gateway(client) as node:
        await ask(node, "PUT", JOBS, {"delay_ms": HOUR_MS})
        costs = []
        for _ in range(2):
            for _ in range(30):
                client._apply(Send("jobs", 1), encode_block([(call("mail").encode(), b"")]))
            store.reads.clear()
            for query in (
                CountRetries("jobs"),
                BrowseByState("jobs", "delayed", is_retrying=True),
                BrowseByState("jobs", task="sync", dead_only=False),
            ):
                assert answer(store, query)[0].resume is not None
            costs.append(store.reads.total())
        assert costs[0] == costs[1]


def test_worker_groups_join_the_names_of_a_process_and_the_processes_of_a_name():
    def consumer(queue, name, pid, host="a"):
        return {"queue": queue, "consumer": name, "host": host, "pid": pid, "address": "::1", "key": "", "messages": []}

    supervised = [consumer(queue, f"w{pid}", each) for queue in "xy" for pid in (2, 3) for each in (pid, 1)]
    celery = [consumer(queue, f"c-{queue}", 4) for queue in "xy"]
    others = [consumer("x", "", 5), consumer("x", "", 6), consumer("x", "w2", 2, "b"), consumer("x", "", 0, "")]
    workers = group_by_worker([*supervised, *celery, *others])
    assert [each.pids for each in workers] == [[1, 2, 3], [4], [5], [6], [2], []]
    assert workers[0].queues == workers[1].queues == ["x", "y"]


async def test_worker_is_one_row_and_its_key_note_is_for_readers_of_the_audit_log(locked):
    make_granted_key(locked, "A" * 20, "secret", "admin:*")
    make_granted_key(locked, "V" * 20, "secret", "viewer:*")
    admin, viewer = (basic(letter * 20, "secret") for letter in "AV")
    params = {"roles": ["consumer"], "queues": ["*"], "note": "mail workers"}
    key = await ask(locked, "POST", "/v1/keys", params, Authorization=admin)
    for queue in "abcdefgh":
        await ask(locked, "PUT", f"/v1/queues/{queue}", {}, Authorization=admin)
        headers = {"Authorization": basic(key["id"], key["secret"]), "Trimaran_Process": "7@shop-1"}
        await ask(locked, "POST", f"/v1/queues/{queue}/receive", {"consumer": f"w-{queue}"}, **headers)
    for reader in (admin, viewer):
        page = await Visitor(locked, Authorization=reader).get("/consumers")
        assert (page.tags.count("tr"), "mail workers" in page.text) == (2, reader == admin)


async def test_dead_letters_in_a_dead_letter_queue_are_selected_as_dead(node, shell):
    await ask(node, "PUT", "/v1/queues/failed", {})
    await ask(node, "PATCH", JOBS, {"dead_letter_queue": "failed"})
    await fail(node, call("sync", n=1), give_up=True)
    await send(node, "failed", call("sync", n=2))
    _, out, error = await shell(node, "message retry jobs --task sync --yes")
    assert (out, error) == ("retried 0 messages of jobs\n", "The dead letters of jobs are in failed\n")
    _, out, _ = await shell(node, "message delete failed --state dead --yes")
    assert out == "deleted 1 message of failed (1 dead)\n"


async def test_work_that_is_postponed_for_long_is_scheduled_and_not_retrying(node):
    await fail(node, call("sync", n=1), delay_ms=60_000, failed=False)
    await fail(node, call("sync", n=2), delay_ms=60_001, failed=False)
    assert (await ids(node, "retrying"), await ids(node, "scheduled")) == ([1], [2])


async def test_message_that_failed_and_was_then_postponed_is_listed_as_scheduled(node):
    await fail(node, call("sync"), delay_ms=0)
    nack = {"receipts": await receipts(node, "jobs", 1), "delay_ms": HOUR_MS, "failed": False}
    await ask(node, "POST", f"{JOBS}/nack", nack)
    assert "scheduled due" in (await Visitor(node).get(PAGE)).text


async def nack_with_jitter(node, count):
    """Send a batch, and give each of its messages its own retry delay. Returns the ids, by due time."""
    await send(node, "jobs", *(call("sync", n=n) for n in range(count)))
    held = list(enumerate(await receipts(node, "jobs", count), 1))
    random.Random(count).shuffle(held)
    for position, (_, receipt) in enumerate(held):
        await ask(node, "POST", f"{JOBS}/nack", {"receipts": [receipt], "delay_ms": HOUR_MS + 1000 * position})
    return [message_id for message_id, _ in held]


async def test_retry_scans_cover_a_batch_with_many_delays_in_one_query(node):
    by_due_time = await nack_with_jitter(node, 100)
    store = node.client.store
    assert answer(store, CountRetries("jobs"))[0] == RetryCount(100, None)
    page, _ = answer(store, BrowseByState("jobs", "delayed", limit=200, is_retrying=True))
    assert ([each.info.message_id for each in page.messages], page.resume) == (by_due_time, None)
    found, _ = answer(store, FindRetries("jobs", START_MS + HOUR_MS - 1))
    assert found == RetriesFound([(each, 1) for each in by_due_time])


async def test_message_list_with_a_filter_fetches_pages(shell, monkeypatch):
    client = FakeClient()
    async with gateway(client) as node:
        await ask(node, "PUT", JOBS, {})
        by_due_time = await nack_with_jitter(node, 20)
        await send(node, "jobs", *(call("mail" if n % 3 else "rare", n=n) for n in range(30)))
        lines = (await shell(node, "message list jobs --json"))[1].splitlines()
        paths, request = [], Client.request
        monkeypatch.setattr(Client, "request", lambda *args, **named: paths.append(args[2]) or request(*args, **named))
        for flags, expected in (("--state retrying", by_due_time), ("--task rare", range(21, 51, 3))):
            paths.clear()
            output = (await shell(node, f"message list jobs {flags} --json"))[1]
            assert output.splitlines() == [lines[each - 1] for each in expected]
            assert len(paths) == 1


async def test_full_listing_pages_large_and_binary_messages(node):
    await send(node, "jobs", *(letter * 700_000 for letter in "abcde"))
    await ask(node, "POST", f"{JOBS}/messages", {"body_base64": "/wA=", "attributes": {"colour": "red"}})
    pages, cursor = [], "0-0"
    while cursor:
        page = await ask(node, "GET", f"{JOBS}/browse?full=true&order=oldest&cursor={cursor}")
        pages.append([each["message"] for each in page["messages"]])
        cursor = page["cursor"]
    assert [len(page) for page in pages] == [2, 2, 2]
    assert [each for page in pages for each in page] == (await ask(node, "GET", f"{JOBS}/messages"))["messages"]
    assert all("message" not in each for each in (await ask(node, "GET", f"{JOBS}/browse"))["messages"])


@pytest.mark.parametrize("order", ["oldest", "newest"])
async def test_full_listing_gives_each_message_its_own_body_and_error(node, order):
    await send(node, "jobs", *(f"{n} " * (9000 if n == 40 else n) for n in range(1, 71)))
    for number, receipt in enumerate(await receipts(node, "jobs", 5), 1):
        await ask(node, "POST", f"{JOBS}/nack", {"receipts": [receipt], "delay_ms": HOUR_MS, "reason": f"no {number}"})
    await ask(node, "DELETE", f"{JOBS}/messages/21")
    page = await ask(node, "GET", f"{JOBS}/browse?full=true&order={order}&limit=200")
    listed = sorted((each["message"] for each in page["messages"]), key=lambda each: each["message_id"])
    assert listed == (await ask(node, "GET", f"{JOBS}/messages"))["messages"]
    assert [each.get("last_error") for each in listed[:6]] == ["no 1", "no 2", "no 3", "no 4", "no 5", None]
