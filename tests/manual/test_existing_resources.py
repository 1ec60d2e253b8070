"""The samples of the manual and the examples keep the settings and messages of resources that already exist."""

import asyncio
import json
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial

import pytest
import yaml

from examples import fair_tenants, order_saga, topic_with_filters
from examples.notifications import worker
from examples.notifications.outbox import Outbox
from examples.orders import shop
from tests.client.pages import NODES
from tests.manual.existing import assert_keeps_existing
from tests.manual.pages import ROOT, code_blocks
from tests.manual.test_command_lines import PAGES, command_lines
from tests.waiting import eventually
from trimaran import AsyncClient, Client, NotFound
from trimaran.cli.main import run

pytestmark = pytest.mark.slow

CATALOGUES = {"cli.md", "errors.md", "http-api.md"}
"""These list every command and route, including those whose purpose is to replace or delete."""
_CURL = re.compile(r"curl\b.*(?:-X|--request) ?(PUT|PATCH)\b(?:'[^']*'|.)*")
_CALL = re.compile(r"""request\(\s*["'](PUT|PATCH)["'],\s*["']([^"']*)["'](?:,\s*(\{.*?\}))?,?\s*\)""", re.DOTALL)
_CREATE = re.compile(r"""\.(queue|topic)\(("[\w.-]+")[^()]*\)\.create(\([^()]*\))""")
_REMEDY = re.compile(r'"remedy":"[^"]*"')
"""An error in a sample's output may recommend a PUT, which the sample does not make."""


def steps(markdown: str) -> Iterator[Callable[[Client], object]]:
    """Yield the commands and calls, in any language, with which a page creates or configures something."""
    for block in code_blocks(markdown):
        text = _REMEDY.sub("", block.text.replace("\\\n", " "))
        for match in _CURL.finditer(text):
            body = next((json.loads(word) for word in shlex.split(match[0]) if word.startswith("{")), None)
            path = re.search(r"/v1/[\w./-]+", match[0])[0]
            if "/messages/" not in path:  # a change of one message configures nothing
                yield partial(_request, match[1], path, body, "If-None-Match: *" in match[0])
        for method, path, body in _CALL.findall(text):
            yield partial(_request, method, path, yaml.safe_load(body), False)  # YAML reads unquoted keys too
        for kind, name, arguments in _CREATE.findall(text if block.language == "python" else ""):
            yield partial(_evaluate, f"client.{kind}({name}).create{arguments}")
        if re.search(r"(?is)\bput\b.{0,80}/v1/queues|/v1/queues.{0,80}\bput\b", _CALL.sub("", _CURL.sub("", text))):
            yield lambda _, text=text: pytest.fail(f"steps() cannot run the PUT in this sample:\n{text}")
        for arguments in command_lines(f"```{block.language}\n{block.text}```"):
            if arguments[:2] in (["queues", "create"], ["queues", "set"], ["topics", "create"]):
                yield partial(_command, arguments)


def _request(method, path, body, only_new, client):
    if body and "queue" in body:  # the destination of a schedule or a subscription
        client.queue(body["queue"]).create()
    with suppress(NotFound):
        if only_new and client.request("GET", path):
            return
    client.request(method, path, body)


def _evaluate(code, client):
    eval(code, {"client": client})


def _command(arguments, client):
    if arguments[1] == "set":
        client.queue(arguments[2]).create()
    assert not run(arguments)


def check_page(client, markdown):
    assert_keeps_existing(client, lambda: [step(client) for step in steps(markdown)])


@pytest.mark.parametrize(
    "page",
    [str(page.relative_to(ROOT)) for page in PAGES if page.name not in CATALOGUES and any(steps(page.read_text()))],
)
def test_page_keeps_existing_resources(trimaran_client, page):
    check_page(trimaran_client, (ROOT / page).read_text())


@pytest.mark.parametrize(
    "sample",
    [
        "curl -X PUT localhost:7700/v1/queues/a \\\n  --json '{}'",
        'await client.request("PUT", "/v1/queues/a", { attempts_max: 5 });',
        'requests.put(f"{url}/v1/queues/a", json={})',
    ],
    ids=["curl", "client", "unknown"],
)
def test_check_rejects_a_sample_that_resets_a_queue(trimaran_client, sample):
    with pytest.raises((AssertionError, pytest.fail.Exception), match=r"changes /v1/queues/a|cannot run"):
        check_page(trimaran_client, f"```\n{sample}\n```")


@pytest.mark.parametrize(
    ("page", "heading"), [("README.md", None), ("docs/use/sqs.md", None), ("docs/use/sqs.md", "Publish with SNS")]
)
def test_first_program_keeps_existing_resources(trimaran_client, page, heading):
    blocks = code_blocks((ROOT / page).read_text())
    program = next(block.text for block in blocks if block.language == "python" and heading in (None, block.heading))
    program = program.replace(NODES, trimaran_client.url).replace("http://127.0.0.1:7700", trimaran_client.url)
    assert_keeps_existing(trimaran_client, lambda: exec(program, {}))


def test_readme_with_boto3_needs_no_aws_settings(trimaran_client, monkeypatch, capsys):
    for name in ("AWS_DEFAULT_REGION", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name, raising=False)
    blocks = code_blocks((ROOT / "README.md").read_text())
    (program,) = (block.text for block in blocks if "import boto3" in block.text)
    exec(program.replace("http://127.0.0.1:7700", trimaran_client.url), {})
    assert "ahoy" in capsys.readouterr().out.splitlines()
    assert trimaran_client.queue("mails").info()["counts"]["acked"] == 1


def test_examples_keep_existing_resources_and_can_be_repeated(trimaran_client):
    def run_examples():
        topic_with_filters.main()
        shop, seen = asyncio.run(order_saga.run(3))
        assert (shop.shipped, seen["ended"]) == ({1, 2, 3}, 3)

    assert_keeps_existing(trimaran_client, run_examples)


def test_fair_tenants_example_takes_only_its_own_messages(trimaran_client):
    existing = trimaran_client.queue("tenants").create()
    existing.send("other", group="other")
    assert sorted(asyncio.run(fair_tenants.run(1, quiet=1, workers=1))) == ["noisy", "quiet 1"]
    assert not existing.info()["settings"]["fair"]


@pytest.mark.parametrize("name", ["notifications", "payment-results"])
async def test_example_dead_letters_another_producers_message(trimaran_client, tmp_path, name):
    async with AsyncClient() as client:
        queue = await client.queue(name).create()
        await queue.send({"order": "other-1", "paid": True})
        if name == "notifications":
            await queue.send(dict.fromkeys(("id", "user", "text"), "a"))
            store = Outbox(tmp_path / "data")
            task = asyncio.create_task(worker.work(store))
        else:
            store = shop.Orders(tmp_path / "data")
            task = asyncio.create_task(shop.record_results(client.queue(name, shop.Result), store))

        async def is_done():
            return task.done() or not (await queue.info())["backlog"]

        with closing(store._db):
            await eventually(is_done, "the messages are settled")
            task.cancel()
            await asyncio.wait({task})
        assert [each["state"] for each in await queue.peek()] == ["dead"]
