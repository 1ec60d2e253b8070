"""A repeated form gives its first result. `test_every_form.py` checks the plain cases for each form."""

import asyncio
import re
from contextlib import asynccontextmanager, suppress

import pytest

from tests.api.fake_client import FakeClient, unknown
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.validated_requests import ask, send
from tests.api.wires import ADMIN, OTHER
from tests.console.html_forms import button
from tests.console.visitor import Visitor, failing_after_the_claim, visited
from tests.waiting import eventually
from trimaran.api.console.framework import submissions
from trimaran.storage.limits import KEY_WINDOW_MIN_MS, KEY_WINDOW_MS
from trimaran.storage.operations.access_keys import CreateAccessKey
from trimaran.storage.operations.responses import StoreResponse
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.workflows.commands import CancelJob

SEND = "/queues/jobs/send"
SECRET = re.compile(r"TRIMARAN_KEY=(\w+):(\S+)")


async def bodies(node):
    found = await ask(node, "GET", "/v1/queues/jobs/browse?state=all")
    paths = [f"/v1/queues/jobs/messages/{each['message_id']}" for each in found["messages"]]
    return sorted([(await ask(node, "GET", path))["body"] for path in paths])


async def is_empty(node):
    return not (await ask(node, "GET", "/v1/queues/jobs"))["ready"]


@asynccontextmanager
async def slow(client, kind):
    """Apply the operations of a kind, but hold back their replies until the block ends. Yields the held ones."""
    submit, release, held = client.submit, asyncio.Event(), []

    async def holding(operation, *more, **named):
        reply = await submit(operation, *more, **named)
        if isinstance(operation.inner, kind):
            held.append(operation)
            await release.wait()
        return reply

    client.submit = holding
    try:
        yield held
    finally:
        client.submit = submit
        release.set()


async def abort(request, node):
    """Close a request's connection, and wait until the gateway has noticed."""
    served = node._server._runner.server
    before = len(served.connections)
    request.cancel()
    with suppress(asyncio.CancelledError):
        await request
    await eventually(lambda: len(served.connections) < before, "the connection closes")


async def test_repeated_form_finishes_although_its_first_connection_was_closed():
    async with visited() as visitor, keyed_gateway(client=visitor.node.client) as other:
        node = visitor.node
        await send(node, "jobs", "a", "b", "c")
        ticked = button(await visitor.get("/queues/jobs"), "Delete selected")
        confirm = button(await ticked.filled(ticked.boxes).press(visitor), "Delete 3")
        async with slow(node.client, CancelJob) as held:
            first = asyncio.create_task(confirm.press(visitor))
            await eventually(lambda: held, "the first message is deleted")
            await abort(first, node)
        await eventually(lambda: is_empty(node), "the rest is deleted")
        assert "Deleted 3" in (await confirm.press(Visitor(other))).text
        assert node.budget.held == 0


async def test_repeated_form_is_handled_again_if_the_first_gateway_stays_silent(monkeypatch):
    monkeypatch.setattr(submissions, "WAIT_S", 0)
    async with visited() as visitor:
        client = visitor.node.client
        form, submit = button(await visitor.get(SEND), "Send", body="one"), client.submit
        async with slow(client, Send) as held:
            first = asyncio.create_task(form.press(visitor))
            await eventually(lambda: held, "the message is sent")
            client.submit = submit
            second = await form.press(visitor)
        assert (second.url, await bodies(visitor.node)) == ((await first).url, ["one"])


async def test_repeated_form_says_so_unless_it_is_a_double_click():
    async with visited() as visitor:
        form = button(await visitor.get(SEND), "Send", body="one")
        assert ["submitted before" in (await form.press(visitor)).text for _ in range(2)] == [False, False]
        visitor.node.client.pass_time(KEY_WINDOW_MIN_MS + 1000)
        page = await form.press(visitor)
        assert ("submitted before" in page.text, "Sent." in page.text) == (True, True)
        assert await bodies(visitor.node) == ["one"]


@pytest.mark.parametrize("earlier", [[], ["one"]], ids=["left open", "reloaded"])
async def test_old_form_comes_back_with_its_values(earlier):
    async with visited() as visitor:
        form = button(await visitor.get(SEND), "Send", body="one")
        if earlier:
            await form.press(visitor)
        visitor.node.client.pass_time(KEY_WINDOW_MS + 1)
        page = await form.press(visitor)
        assert (page.status, await bodies(visitor.node)) == (410, earlier)
        await button(page, "Send").press(visitor)
        assert await bodies(visitor.node) == [*earlier, "one"]


async def test_changed_form_is_a_new_request():
    async with visited() as visitor:
        page = await visitor.get(SEND)
        for body in ("one", "two"):
            assert "Sent." in (await button(page, "Send", body=body).press(visitor)).text
        assert await bodies(visitor.node) == ["one", "two"]


async def test_form_that_met_an_outage_can_be_repeated_from_the_error_page():
    async with visited() as visitor:
        pause = button(await visitor.get("/queues/jobs"), "Pause queue")
        with failing_after_the_claim(visitor.node, unknown()):
            page = await pause.press(visitor)
        again = button(page, "Try again")
        assert (page.status, again.fields) == (503, pause.fields)
        assert "Queue paused" in (await again.press(visitor)).text


async def test_stored_response_is_unreadable_and_belongs_to_one_access_key():
    async with keyed_gateway() as node:
        for key_id in (ADMIN, OTHER):
            make_key(node, key_id, "secret", "admin")
        ada, bob = (Visitor(node, Authorization=basic(each, "secret")) for each in (ADMIN, OTHER))
        form = button(await ada.get("/access"), "Create", admin="yes")
        first, again, other = [SECRET.search((await form.press(each)).text)[2] for each in (ada, ada, bob)]
        assert first == again != other
        stored = [each.inner.response for each in node.client.asked if isinstance(each.inner, StoreResponse)]
        documents = [each.document for each in stored if each is not None and each.status == 200]
        assert len(documents) == 2
        assert all(each.startswith(b"\x01") and first.encode() not in each for each in documents)


async def test_first_key_reaches_its_creator_and_no_other_visitor():
    client = FakeClient()
    async with keyed_gateway(client=client) as node, keyed_gateway(client=client) as other:
        creator, rival = Visitor(node), Visitor(other)
        form = button(await creator.get("/access"), "Create the first key", note="mine")
        rivals_form = button(await rival.get("/access"), "Create the first key", note="mine")
        async with slow(client, CreateAccessKey) as held:
            first = asyncio.create_task(form.press(creator))
            await eventually(lambda: held, "the key is created")
            await abort(first, node)
        page = await form.press(Visitor(other))
        key_id, secret = SECRET.search(page.text).groups()
        cookie = page.headers["Set-Cookie"].partition(";")[0]
        signed_in = Visitor(node, Cookie=cookie)
        assert f"{key_id} you" in (await signed_in.get("/access")).text
        assert secret in (await form.press(signed_in)).text
        for refused in (rivals_form, form.filled({"note": "changed"})):
            assert (await refused.press(rival)).url.startswith("/console/sign-in")
        assert len((await ask(node, "GET", "/v1/keys", Authorization=basic(key_id, secret)))["keys"]) == 1
        client.pass_time(KEY_WINDOW_MS + 1)
        assert secret not in (await form.press(signed_in)).text + (await form.press(rival)).text


async def test_first_key_is_shown_after_an_unknown_outcome():
    async with keyed_gateway() as node:
        visitor, submit = Visitor(node), node.client.submit
        form = button(await visitor.get("/access"), "Create the first key", note="mine")

        async def loses_the_reply(operation, *more, **named):
            reply = await submit(operation, *more, **named)
            if isinstance(operation.inner, CreateAccessKey):
                raise unknown()
            return reply

        node.client.submit = loses_the_reply
        page = await form.press(visitor)
        node.client.submit = submit
        assert page.status == 503
        assert SECRET.search((await button(page, "Create the first key").press(visitor)).text)


@pytest.mark.parametrize(
    ("path", "referer", "back"),
    [
        ("/queues/jobs/messages/9", "http://node/console/schedules?after=a&done=paused", "/console/schedules?after=a"),
        ("/queues/jobs/messages/9", "http://node/console/queues/jobs/messages/9", "/console/queues/jobs"),
        ("/queues/jobs/messages/9", "http://node//elsewhere.example/console", "/console/queues/jobs"),
        ("/queues/gone/settings", "", "/console/queues"),
        ("/topics/gone", "http://[", "/console/topics"),
    ],
)
async def test_error_page_links_back_and_names_no_route(path, referer, back):
    async with visited() as visitor:
        page = await visitor.get(path, Referer=referer)
        assert (page.status, f'href="{back}">Go back' in page.source, "/v1/" in page.text) == (404, True, False)


async def test_error_page_shows_a_command_without_backticks():
    async with keyed_gateway() as node:
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, OTHER, "secret", "viewer", "mails")
        page = await Visitor(node, Authorization=basic(OTHER, "secret")).get("/queues/jobs")
        assert (page.status, "trimaran keys set" in page.text, "`" in page.text) == (403, True, False)


async def test_form_of_a_read_only_key_writes_nothing():
    async with keyed_gateway() as node:
        await ask(node, "PUT", "/v1/topics/news", {})
        make_key(node, ADMIN, "secret", "admin")
        make_key(node, OTHER, "secret", "viewer")
        viewer, before = Visitor(node, Authorization=basic(OTHER, "secret")), node.client.store.last_index
        page = await button(await viewer.get("/topics/news"), "Test").press(viewer)
        assert (page.status, node.client.store.last_index) == (200, before)
