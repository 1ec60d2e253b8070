"""`trimaran push` against a gateway in the same process."""

import asyncio
import io
import json
import re

import pytest
from standardwebhooks import Webhook

from tests.api.fake_client import gateway
from tests.api.push_endpoint import SNS_QUEUE, SUBSCRIPTION, TOPIC, pushing, report, subscribe
from tests.api.validated_requests import ask
from trimaran.api.openapi.examples import PUSH_SECRET
from trimaran.cli.main import run

pytestmark = pytest.mark.slow


@pytest.fixture
async def trimaran(monkeypatch, capsys):
    async def command(*tokens, code=0):
        capsys.readouterr()
        found, output = await asyncio.to_thread(run, tokens), capsys.readouterr()
        assert found == code, output
        return json.loads(output.out) if "--json" in tokens else output.out + output.err

    async with pushing() as (command.node, command.endpoint):
        monkeypatch.setenv("TRIMARAN_URL", f"http://127.0.0.1:{command.node.port}")
        monkeypatch.setenv("COLUMNS", "200")
        await command("queues", "create", "mails")
        yield command


async def test_push_target_is_set_tested_rotated_and_deleted(trimaran):
    endpoint = trimaran.endpoint
    assert "There are no push targets yet" in await trimaran("push")
    printed = await trimaran("push", "set", "mails", endpoint.url, "--concurrency", "3", "--header", "X-At: 9:30")
    printed += await trimaran("push", "rotate-secret", "mails", "--overlap", "1h")
    assert (await trimaran("push", "test", "mails", "--body", '{"a": 1}')).startswith("delivered: HTTP 204")
    assert [Webhook(each).verify(*endpoint.requests[0]) for each in re.findall(r"whsec_\S+", printed)] == [{"a": 1}] * 2
    assert endpoint.requests[0][1]["x-at"] == "9:30"
    assert "no longer sign" in await trimaran("push", "rotate-secret", "mails", "--overlap", "0")
    assert "whsec_" not in await trimaran("push", "set", "mails", "--timeout", "1m", "--format", "message")
    shown = await trimaran("push", "show", "mails", "--json")
    assert shown == shown | {"concurrency": 3, "timeout_ms": 60_000, "format": "message", "header_names": ["X-At"]}
    assert await trimaran("push", "list", "--json") == {"push_targets": [shown]}
    assert (await trimaran("push")).split()[-4:] == ["mails", endpoint.url, "active", "-"]
    assert (await trimaran("push", "set", "mails", "--no-headers", "--json"))["header_names"] == []
    endpoint.status = 500
    assert (await trimaran("push", "test", "mails", "--json", code=1))["status"] == 500
    assert await trimaran("push", "delete", "mails", "--json") == {"queue": "mails", "deleted": True}
    assert "trimaran push set mails URL" in await trimaran("push", "show", "mails", code=1)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_push_credentials_are_read_from_files_and_never_printed(trimaran, encoding, tmp_path, monkeypatch):
    (file := tmp_path / "headers").write_bytes("#Old: 1\r\n\r\nAuthorization : Bearer hush \r\n".encode(encoding))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{PUSH_SECRET}\r\n".encode(encoding))))
    flags = ("--headers-file", str(file), "--secret-file", "-")
    printed = await trimaran("push", "set", "mails", trimaran.endpoint.url, *flags)
    assert not re.search("hush|whsec_|Old", printed + await trimaran("push", "show", "mails"))
    await trimaran("push", "test", "mails")
    ((body, headers),) = trimaran.endpoint.requests
    assert Webhook(PUSH_SECRET).verify(body, headers) == {"type": "trimaran.test"}
    assert headers["authorization"] == "Bearer hush"


@pytest.mark.parametrize(
    ("flags", "code", "error"),
    [
        ((), 2, "--url names a node"),
        (("--header", "Bearer hush"), 2, "header 1 does not have the form"),
        (("--header", "A: hush", "--header", "a: 2"), 2, "header 2 has the name"),
        (("--header", "A: hush", "--no-headers"), 2, "cannot be combined"),
        (("--headers-file", "/dev/null"), 2, "has no headers"),
        (("--secret-file", "/dev/null"), 2, "must hold only the secret"),
        (("--secret-file", "-", "--headers-file", "-"), 2, "only one of"),
        (("--concurrency", "0"), 1, "--concurrency"),
        (("--concurrency", "1"), 1, "trimaran push set mails https://"),
        (("--header", "Host: hush"), 1, "--no-headers"),
    ],
)
async def test_push_errors_name_flags_and_quote_no_credentials(trimaran, flags, code, error):
    printed = await trimaran("push", "set", "mails", *flags, code=code)
    assert error in printed
    assert "hush" not in printed


async def test_push_queue_of_an_sns_subscription_is_operated(trimaran):
    await subscribe(trimaran.node, trimaran.endpoint)
    assert f"trimaran push resume {SNS_QUEUE}" in await trimaran("push", "show", SNS_QUEUE)
    assert (await trimaran("push", "resume", SNS_QUEUE, "--json"))["state"] == "active"
    assert "HTTP 500" in await trimaran("redrive", "reasons", SNS_QUEUE)
    await trimaran("queues", "pause", SNS_QUEUE)
    assert await trimaran("queues", "purge", SNS_QUEUE, "--yes", "--json") == {"purged": 1}
    assert "trimaran topics unsubscribe" in await trimaran("push", "delete", SNS_QUEUE, code=1)
    await trimaran("topics", "unsubscribe", TOPIC, SUBSCRIPTION)
    assert await trimaran("push", "--json") == {"push_targets": []}


async def test_push_target_that_delivers_nothing_is_explained(trimaran):
    await trimaran("push", "set", "mails", trimaran.endpoint.url)
    await trimaran("send", "mails", "x")
    assert "nothing blocks it" in await trimaran("message", "why", "mails", "1")
    async with gateway(trimaran.node.client) as without_push:
        assert "push is off" in await trimaran("push", "show", "mails", "--url", f"127.0.0.1:{without_push.port}")
    await report(trimaran.node, "mails", "disabled", "HTTP 410")
    assert "push disabled: HTTP 410" in await trimaran("message", "why", "mails", "1")


async def test_retry_now_reports_the_number_of_messages(trimaran):
    await trimaran("send", "mails", "x")
    (message,) = (await ask(trimaran.node, "POST", "/v1/queues/mails/receive", {}))["messages"]
    await ask(trimaran.node, "POST", "/v1/queues/mails/nack", {"receipts": [message["receipt"]], "delay_ms": 600_000})
    assert await trimaran("queues", "retry-now", "mails") == "messages of mails retried: 1\n"
    assert await trimaran("queues", "retry-now", "mails", "--json") == {"retried": 0}
