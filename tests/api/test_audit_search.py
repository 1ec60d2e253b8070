"""The audit log can be filtered and paged in the API, the command and the console."""

from __future__ import annotations

import asyncio
import html
import json
import re
from urllib.parse import urlencode

import pytest
from msgspec.structs import replace

from tests.api.fake_client import START_MS, Gateway, gateway
from tests.api.validated_requests import ask
from tests.console.visitor import Visitor
from trimaran.api.native.admin.audit_search import AuditFilter, Cursor, find_page
from trimaran.cli.main import run
from trimaran.cluster.audit import KEPT, ChangeRecord, Detail

PURGE = ChangeRecord(START_MS, "n1", "TRIOPS", "10.0.0.7", "purge queue", "orders", 200, key_note="On call")
RECORDS = [
    PURGE,
    replace(PURGE, what="SQS PurgeQueue", on="mails", key="TRISHOP", key_note="", status=403, refusal="AccessDenied"),
    replace(PURGE, what="change queue", on="<b>", details=(Detail("lease_ms", "5000", "7000"),), holder="sso:ann"),
    replace(PURGE, what="cancel message", on="jobs/7", status=499),
]


def with_records(node: Gateway, records: list[ChangeRecord]) -> None:
    async def audit_records(limit: int, *, timeout_ms: int) -> tuple[list[ChangeRecord], list[str]]:
        return records, []

    node.client.audit_records = audit_records


async def command(node: Gateway, capsys: pytest.CaptureFixture[str], *flags: str) -> list[str]:
    capsys.readouterr()
    assert await asyncio.to_thread(run, ["audit", "--json", "--url", f"http://127.0.0.1:{node.port}", *flags]) == 0
    return [each["on"] for each in json.loads(capsys.readouterr().out)["changes"]]


def resources(source: str) -> list[str]:
    return [html.unescape(each) for each in re.findall(r'<td class="body">[^<]*<b class="name">([^<]*)', source)]


async def test_audit_filters_are_the_same_everywhere(capsys: pytest.CaptureFixture[str]) -> None:
    async with gateway() as node:
        with_records(node, RECORDS)
        for filters, expected in (
            ({"action": "purge queue"}, ["orders", "mails"]),
            ({"action": "delete message"}, ["jobs/7"]),
            ({"action": "purge", "outcome": "done"}, ["orders"]),
            ({"outcome": "refused"}, ["mails"]),
            ({"outcome": "unknown"}, ["jobs/7"]),
            ({"key": "trishop"}, ["mails"]),
            ({"key": "on call", "resource": "ORD"}, ["orders"]),
            ({"key": "ann"}, ["<b>"]),
            ({"contains": "lease_ms"}, ["<b>"]),
            ({"contains": "purge queue orders"}, ["orders"]),
            ({"resource": '"><i>&'}, []),
        ):
            query = urlencode(filters)
            assert [each["on"] for each in (await ask(node, "GET", f"/v1/audit?{query}"))["changes"]] == expected
            assert await command(node, capsys, *(f"--{name}={text}" for name, text in filters.items())) == expected
            page = await Visitor(node).get(f"/changes?{query}")
            assert (resources(page.source), "i" in page.tags) == (expected, False)
            assert page.form(**{name: text for name, text in filters.items() if name != "outcome"})


@pytest.mark.parametrize("field", ["start", "outcome"])
async def test_audit_refuses_an_invalid_parameter(field: str) -> None:
    async with gateway() as node:
        response = await ask(node, "GET", f"/v1/audit?{field}=x")
        assert (response.status, response["field"]) == (400, field)


def test_audit_pages_have_each_record_once_while_records_arrive() -> None:
    """Records share their second, some are identical, and the gateways of a node append them out of order."""
    logs = [
        replace(PURGE, node=node, at_ms=START_MS - 1000 * second, on=on)
        for node in ("n2", "n1")
        for second, on in ((0, "a"), (1, "b"), (0, "a"), (0, "c"), (0, "a"), (2, "d"))
    ]
    expected = find_page(logs, AuditFilter(), None, 100).records
    for limit in range(1, len(logs)):
        records = list(logs)
        page = find_page(records, AuditFilter(), None, limit)
        found = page.records
        while page.next is not None:
            records.insert(0, replace(PURGE, on="a"))
            page = find_page(records, AuditFilter(), Cursor.parse(str(page.next)), limit)
            found += page.records
        assert found == expected


def test_audit_page_continues_with_other_nodes_if_its_first_record_is_gone() -> None:
    others = [replace(PURGE, node="n2"), replace(PURGE, node="n2", at_ms=1)]
    newest = replace(PURGE, on="newest")
    start = find_page([newest, PURGE, *others], AuditFilter(), None, 1).next
    assert find_page([newest, *others], AuditFilter(), start, 9).records == others


async def test_audit_command_and_console_page_through_several_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    records = [replace(PURGE, node=f"n{at % 2}", at_ms=START_MS - at, on=f"q{at}") for at in range(KEPT + 100)]
    async with gateway() as node:
        with_records(node, records)
        assert await command(node, capsys, "--max", "1050") == [each.on for each in records[:1050]]
        shown = []
        query = "resource=q1"
        while query:
            page = await Visitor(node).get(f"/changes?{html.unescape(query)}")
            shown += resources(page.source)
            query = "".join(re.findall(r'rel="next" href="\?([^"]*)', page.source))
        assert shown == [each.on for each in records if "q1" in each.on]
        assert "First page" in page.text
