"""`/v1/problems`, `trimaran doctor`, `/readyz`, the metrics and the console report the same problems."""

import asyncio
import html
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.api.fake_client import START_MS, Gateway, gateway
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, send
from tests.waiting import eventually
from trimaran.api.native.overview import queue_table
from trimaran.api.native.overview.batches import BATCH_ITEMS
from trimaran.api.native.overview.queue_table import Queues
from trimaran.api.native.problems import report as problems
from trimaran.api.native.problems.report import queue_problems
from trimaran.api.native.problems.stuck import StuckWork
from trimaran.api.push.stored_targets import SLOWED
from trimaran.cli.main import run
from trimaran.cluster.diagnosis.problems import Finding
from trimaran.storage.operations.queues import ListQueues, QueueInfo
from trimaran.storage.records.push import Health
from trimaran.storage.settings import WARNING_AGE_MS, QueueSettings, Rate

NOW_MS = START_MS + WARNING_AGE_MS


def queue(name: str, settings: QueueSettings | None = None, **counts: int) -> QueueInfo:
    value = dict.fromkeys(("ready", "leased", "delayed", "bytes", "dead", "oldest_ms"), 0) | counts
    return QueueInfo(name, settings or QueueSettings(), START_MS, **value)


@pytest.mark.parametrize(
    ("queues", "value"),
    [
        ([], []),
        ([queue("a", ready=3, oldest_ms=START_MS)], []),
        ([queue("a", ready=3, oldest_ms=START_MS - 1)], [("queue-waits", "no consumer is receiving")]),
        (
            [queue("a", QueueSettings(concurrency_max=2), ready=3, leased=2, oldest_ms=1)],
            [("queue-waits", "concurrency_max of 2 is reached")],
        ),
        (
            [queue("a", QueueSettings(concurrency_max=3), ready=3, leased=2, oldest_ms=1)],
            [("queue-waits", "do not keep up")],
        ),
        ([queue("a", QueueSettings(rate=Rate(1)), ready=3, oldest_ms=1)], [("queue-waits", "limit deliveries (rate)")]),
        (
            [queue("a", QueueSettings(single_active=True), ready=3, leased=1, oldest_ms=1)],
            [("queue-waits", "limit deliveries (single_active)")],
        ),
        ([queue("a", ready=3, leased=2, oldest_ms=START_MS - 1)], [("queue-waits", "do not keep up")]),
        ([queue("a", dead=1)], [("dead-letters", "a holds 1 dead letter that")]),
        (
            [queue("a", QueueSettings(dead_letter_queue="d")), queue("d", ready=2, oldest_ms=1)],
            [("dead-letters", "d holds 2 dead letters from a")],
        ),
        ([queue("a", QueueSettings(dead_letter_queue="d"))], [("no-dead-letter-queue", "does not exist")]),
        ([queue("a", QueueSettings(messages_max=3), delayed=2)], []),
        ([queue("a", QueueSettings(messages_max=3), delayed=2, leased=1)], [("queue-full", "messages_max of 3")]),
        ([queue("a", QueueSettings(bytes_max=3), delayed=1, bytes=3)], [("queue-full", "bytes_max of 3")]),
        ([queue("a", QueueSettings(messages_max=3, overflow="drop_oldest"), delayed=3)], []),
        ([queue("a", QueueSettings(messages_max=3, count_only_ready=True), delayed=3)], []),
    ],
)
async def test_queue_problems_are_found(queues: list[QueueInfo], value: list[tuple[str, str]]) -> None:
    found, _ = await queue_problems(Queues(queues), NOW_MS, StuckWork())
    assert [
        each for one in queues for each in problems.problems_of(Queues(queues), one.queue, NOW_MS, StuckWork())
    ] == found
    assert [each.code for each in found] == [code for code, _ in value]
    assert all(words in each.what for each, (_, words) in zip(found, value, strict=True))
    assert all(each.remedy.endswith(".") and each.queue == queues[-1].queue for each in found)


@pytest.mark.parametrize(
    ("health", "expected"),
    [
        (Health("failing", "502"), ["push-failing"]),
        (Health("active", SLOWED), ["queue-waits", "push-slowed"]),
    ],
)
def test_backlog_of_a_push_target_is_reported_once(health: Health, expected: list[str]) -> None:
    target = SimpleNamespace(queue="a", health=health)
    found = problems.problems_of(Queues([queue("a", ready=3, oldest_ms=1)]), "a", NOW_MS, StuckWork(), [target])
    assert [each.code for each in found] == expected
    assert "push target" in found[0].what


@pytest.mark.parametrize(
    ("policy", "denies"),
    [
        ('{"Statement": [{"Effect": "Allow"}, {"Effect": "Deny"}]}', True),
        ('{"Statement": {"Effect": "Deny"}}', True),
        ('{"Statement": [{"Effect": "Allow", "Sid": "Deny"}]}', False),
        ('{"Statement": ["Deny", null]}', False),
        ('["Deny"]', False),
        ("Deny", False),
        ("", False),
        pytest.param('{"a":' * 2000, False, id="deeply nested"),
    ],
)
def test_policy_counts_as_a_denial_only_with_a_deny_statement(policy: str, denies: bool) -> None:
    assert Queues([queue("a", QueueSettings(sqs={"Policy": policy}))]).denials == ({"a": "other"} if denies else {})


@pytest.mark.slow
async def test_policy_with_a_deny_is_noted_by_doctor_until_it_is_removed(capsys: pytest.CaptureFixture[str]) -> None:
    async with gateway() as node:

        async def codes() -> list[str]:
            return [problem["code"] for problem in (await ask(node, "GET", "/v1/problems"))["problems"]]

        async def is_gone() -> bool:
            return not await codes()

        policy = '{"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "sqs:SendMessage"}]}'
        await ask(node, "PUT", "/v1/queues/jobs", {"sqs": {"Policy": policy}})
        assert await codes() == ["policy-not-enforced"]
        assert await asyncio.to_thread(run, ["doctor", "--url", f"http://127.0.0.1:{node.port}"]) == 0
        assert "Policy of jobs has a Deny" in capsys.readouterr().out
        await ask(node, "PUT", "/v1/queues/jobs", {})
        await eventually(is_gone, "the note is gone")


@pytest.mark.slow
async def test_problems_agree_in_api_doctor_metrics_and_console(capsys: pytest.CaptureFixture[str]) -> None:
    async with gateway() as node:
        url = f"http://127.0.0.1:{node.port}"
        assert (await ask(node, "GET", "/v1/problems")).document == {"problems": [], "more": {}}
        assert await asyncio.to_thread(run, ["doctor", "--url", url]) == 0
        assert "No problems found" in capsys.readouterr().out

        node.client.found = [
            Finding("node-silent", "warning", "n3 does not answer", "Start it.", node="n3", since_ms=START_MS)
        ]
        await ask(node, "PUT", "/v1/queues/jobs", {"messages_max": 1})
        await send(node, "jobs", "x")
        answer = await ask(node, "GET", "/v1/problems")
        codes = ["queue-full", "node-silent", "queue-waits"]
        assert sorted(problem["code"] for problem in answer["problems"]) == sorted(codes)
        assert answer["problems"][0]["code"] == "queue-full", "the worst comes first"

        ready = await ask(node, "GET", "/readyz?verbose")
        assert [problem["code"] for problem in ready["problems"]] == ["node-silent"], (
            "it needs no key, so it names no queue"
        )
        async with node.http.get("/metrics") as scraped:
            text = await scraped.text()
        assert all(f'trimaran_problems{{code="{code}"' in text for code in codes)
        assert await asyncio.to_thread(run, ["doctor", "--url", url]) == 1
        output = capsys.readouterr().out
        assert all(problem["what"] in output and problem["remedy"] in output for problem in answer["problems"])
        async with node.http.get("/console") as page:
            shown = html.unescape(await page.text())
        places = [shown.index(problem["what"]) for problem in answer["problems"]]
        assert places == sorted(places)
        assert all(problem["remedy"] in shown for problem in answer["problems"])

        far = await ask(node, "GET", "/readyz?verbose=1", X_Forwarded_For="192.0.2.1")
        assert [problem["code"] for problem in far["problems"]] == ["node-silent"]
        assert "n3" in str(ready.document)
        assert "n3" not in str(far.document), "remote callers see no names"


async def test_problems_are_reported_without_a_leader_or_a_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    async with gateway() as node:
        node.client.has_leader = False
        assert (await ask(node, "GET", "/v1/problems")).document == {"problems": [], "more": {}}

        async def silent(*_: object, **__: object) -> Any:
            raise problems.ClusterError("not_done", "the replica is silent")

        monkeypatch.setattr(node.client, "read_local", silent)
        (value,) = (await ask(node, "GET", "/v1/problems"))["problems"]
        assert (value["code"], value["severity"]) == ("queues-unknown", "warning")
        monkeypatch.setattr(node.client, "metrics", silent)
        async with node.http.get("/metrics") as scraped:
            assert 'trimaran_problems{code="queues-unknown"' in await scraped.text()


async def test_problems_are_limited_to_the_keys_queues() -> None:
    async with keyed_gateway() as node:
        make_key(node, "TRIADMINADMINADMIN01", "secret", "admin")
        make_key(node, "TRISHOPSHOPSHOPSHOP1", "secret", "producer", "shop-*")
        admin, shop = basic("TRIADMINADMINADMIN01", "secret"), basic("TRISHOPSHOPSHOPSHOP1", "secret")
        for name in ("shop-a", "other"):
            await ask(node, "PUT", f"/v1/queues/{name}", {"messages_max": 1}, Authorization=admin)
            await ask(node, "POST", f"/v1/queues/{name}/messages", {"body": "x"}, Authorization=admin)
        for key, seen in ((admin, {"shop-a", "other"}), (shop, {"shop-a"})):
            value = await ask(node, "GET", "/v1/problems", Authorization=key)
            assert {problem["queue"] for problem in value["problems"]} == seen


async def test_problems_beyond_the_limit_per_code_are_counted(
    node: Gateway, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(problems, "PER_CODE_MAX", 2)
    alike = [Finding("node-silent", "warning", f"n{number}", "", since_ms=1) for number in range(5)]
    node.client.found = [*alike, Finding("node-copying", "note", "n9", "")]
    answer = await ask(node, "GET", "/v1/problems")
    assert [problem["what"] for problem in answer["problems"]] == ["n0", "n1", "n9"]
    assert answer["more"] == {"node-silent": 3}
    assert await asyncio.to_thread(run, ["doctor", "--url", f"http://127.0.0.1:{node.port}"]) == 1
    assert "and 3 more: node-silent" in capsys.readouterr().out


async def test_ranking_many_problems_yields_to_the_event_loop(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    count, at_once = 4 * BATCH_ITEMS, list[int]()

    def many() -> Iterator[Finding]:
        for number in range(count):
            asyncio.get_running_loop().call_soon(at_once.clear)
            at_once.append(number)
            assert len(at_once) <= BATCH_ITEMS
            yield Finding("queue-waits", "warning", str(number), "", since_ms=count - number)

    monkeypatch.setattr(problems, "queue_problems", AsyncMock(return_value=(many(), 0)))
    answer = await ask(node, "GET", "/v1/problems")
    assert answer["problems"][0]["what"] == str(count - 1), "the one that has lasted longest"
    assert answer["more"] == {"queue-waits": count - problems.PER_CODE_MAX}


async def test_queue_table_is_cached(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_table, "REUSE_FACTOR", 1_000_000)
    assert (await ask(node, "GET", "/v1/search?text=jobs"))["queues"] == ["jobs"]
    await ask(node, "PUT", "/v1/queues/jobs-2", {})
    assert (await ask(node, "GET", "/v1/search?text=jobs"))["queues"] == ["jobs"], "the cached table"


async def test_slow_queue_table_is_refreshed_in_the_background(node: Gateway, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await ask(node, "GET", "/v1/search?text=jobs"))["queues"] == ["jobs"]
    monkeypatch.setattr(queue_table, "SLOW_S", 0)
    read, may_answer = node.client.read_local, asyncio.Event()

    async def slow(query: Any, *, timeout_ms: int) -> Any:
        if isinstance(query, ListQueues):
            await may_answer.wait()
        return await read(query, timeout_ms=timeout_ms)

    monkeypatch.setattr(node.client, "read_local", slow)
    await ask(node, "PUT", "/v1/queues/jobs-2", {})
    assert (await ask(node, "GET", "/v1/search?text=jobs"))["queues"] == ["jobs"], "the cached table"
    may_answer.set()
    while (await ask(node, "GET", "/v1/search?text=jobs"))["queues"] != ["jobs", "jobs-2"]:
        pass  # until it was read


@pytest.mark.slow
async def test_checking_many_queues_yields_to_the_event_loop() -> None:
    queues = [QueueInfo(f"q{number}", QueueSettings(), START_MS, 0, 0, 0, 0, dead=1) for number in range(10_000)]
    looking, turns = asyncio.ensure_future(queue_problems(Queues(queues), NOW_MS, StuckWork())), 0
    while not looking.done():
        turns += 1
        await asyncio.sleep(0)
    assert len(looking.result()[0]) == len(queues)
    assert turns >= 100
