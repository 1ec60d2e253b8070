"""Push targets in the console."""

import re

import pytest
from standardwebhooks import Webhook

from tests import programs
from tests.api.keys import basic
from tests.api.push_endpoint import SNS_QUEUE, TOPIC, pushing, report, subscribe
from tests.api.validated_requests import ask
from tests.console.browser import AXE
from tests.console.test_browser import faults
from tests.console.visitor import Visitor, links, visited

JOBS, PUSH, SNS = "/queues/jobs", "/queues/jobs/push", f"/queues/{SNS_QUEUE}"
MARKUP = '"></textarea><marquee>'


@pytest.fixture
async def visitor():
    async with pushing() as (node, endpoint):
        await ask(node, "PUT", f"/v1{JOBS}", {"history_ms": 60_000})
        found = Visitor(node)
        found.endpoint = endpoint
        yield found


async def press(visitor, do, path=PUSH, **typed):
    return await visitor.send(path, (await visitor.get(path)).form(do=do) | {"format": "body"} | typed)


def secrets(page):
    return re.findall(r"whsec_\S+", page.text)


@pytest.mark.slow
async def test_push_target_is_set_tested_rotated_and_deleted(visitor):
    endpoint = visitor.endpoint
    created = await press(visitor, "save", url=endpoint.url.replace("//", "//ada:hush@"), headers="X-Key: hush\r\n")
    rotated = await press(visitor, "rotate", overlap_ms="3600000")
    saved = await press(visitor, "save", timeout_ms="1m", concurrency="3")
    assert (saved.form(do="save")["concurrency"], secrets(saved)) == ("3", [])
    assert (await ask(visitor.node, "GET", f"/v1{PUSH}"))["timeout_ms"] == 60_000
    assert "hush" not in created.source + saved.source
    assert "was delivered: HTTP 204" in (await press(visitor, "test", body="[1]")).text
    ((body, headers),) = endpoint.requests
    assert [Webhook(each).verify(body, headers) for each in secrets(created) + secrets(rotated)] == [[1], [1]]
    assert (headers["x-key"], headers["authorization"]) == ("hush", basic("ada", "hush"))
    assert "X-Key" not in (await press(visitor, "save", no_headers="yes")).text
    endpoint.status = 500
    assert "was not delivered: HTTP 500" in (await press(visitor, "test")).text
    deletion = await visitor.get(f"{JOBS}/delete")
    assert ("requests to http://127.0.0.1" in deletion.text, "hush" in deletion.source) == (True, False)
    assert "has no push target" in (await press(visitor, "delete")).text


async def test_push_form_that_is_submitted_twice_shows_the_same_secret(visitor):
    for do in ("save", "rotate"):
        form = (await visitor.get(PUSH)).form(do=do) | {
            "url": visitor.endpoint.url,
            "format": "body",
            "overlap_ms": "0",
        }
        first, second = await visitor.send(PUSH, form), await visitor.send(PUSH, form)
        assert secrets(first) == secrets(second) != [], second.text


@pytest.mark.parametrize("field", ["url", "headers", "timeout_ms", "concurrency"])
async def test_push_form_that_is_refused_keeps_the_input_as_text(visitor, field):
    page = await press(visitor, "save", **{"url": visitor.endpoint.url, field: MARKUP})
    assert (page.status, "marquee" in page.tags) == (400, False)
    assert page.invalid == [field]
    assert MARKUP in page.form(do="save").get(field, page.text)


@pytest.mark.parametrize("timeout", ["0", "1d"])
async def test_push_timeout_out_of_range_gives_the_limits_with_units(visitor, timeout):
    page = await press(visitor, "save", url=visitor.endpoint.url, timeout_ms=timeout)
    assert page.status == 400
    assert re.search(r"ust be from \d+ ?[a-z]+ to \d+ ?[a-z]+", page.text)


async def test_push_that_is_off_names_the_setting_instead_of_offering_a_form():
    async with visited() as visitor:
        page = await visitor.get(PUSH)
    assert "--push-allow" in page.text
    assert "Start pushing" not in page.text


async def test_push_health_is_shown_to_viewers_but_the_target_only_to_managers(visitor):
    assert "push:" not in (await visitor.get(JOBS)).text
    await press(visitor, "save", url=visitor.endpoint.url + MARKUP)
    await report(visitor.node, "jobs", "probing", MARKUP)
    admin = await ask(visitor.node, "POST", "/v1/keys", {"roles": ["admin"]})
    for role, status in (("viewer", 403), ("manager", 200)):
        key = await ask(
            visitor.node, "POST", "/v1/keys", {"roles": [role]}, Authorization=basic(admin["id"], admin["secret"])
        )
        user = Visitor(visitor.node, Authorization=basic(key["id"], key["secret"]))
        queue, push = await user.get(JOBS), await user.get(PUSH)
        assert "push: probing" in queue.text
        assert f"is failing: {MARKUP}" in queue.text
        assert "marquee" not in queue.tags + push.tags
        assert (PUSH in links(queue)) == (visitor.endpoint.url in queue.source + push.source) == (role == "manager")
        assert push.status == (await user.send(PUSH, {"do": "resume"})).status == status


async def test_push_statuses_are_shown_on_the_message_page(visitor):
    async def receive():
        return (await ask(visitor.node, "POST", f"/v1{JOBS}/receive", {"consumer": "push"}))["messages"][0]["receipt"]

    await ask(visitor.node, "POST", f"/v1{JOBS}/messages", {"body": "x"})
    for nack in ({"reason": "HTTP 500", "delay_ms": 0}, {"reason": "HTTP 429", "failed": False}):
        await ask(visitor.node, "POST", f"/v1{JOBS}/nack", nack | {"receipts": [await receive()]})
    receipt = await receive()
    await ask(visitor.node, "POST", f"/v1{JOBS}/ack", {"receipts": [receipt], "notes": {receipt: "HTTP 204"}})
    assert sorted(re.findall(r"HTTP (\d+)", (await visitor.get(f"{JOBS}/messages/1")).text)) == ["204", "429", "500"]


async def test_push_that_is_throttled_at_once_is_not_attributed_to_another_consumer(visitor):
    await ask(visitor.node, "POST", f"/v1{JOBS}/messages", {"body": "x"})
    (message,) = (await ask(visitor.node, "POST", f"/v1{JOBS}/receive", {"consumer": "push"}))["messages"]
    nack = {"receipts": [message["receipt"]], "reason": "HTTP 429", "failed": False}
    await ask(visitor.node, "POST", f"/v1{JOBS}/nack", nack)
    assert "Nacked: HTTP 429" in (await visitor.get(f"{JOBS}/messages/1")).text


@pytest.mark.extended
async def test_push_queue_of_an_sns_subscription_offers_only_what_works(visitor):
    await subscribe(visitor.node, visitor.endpoint)
    for path in links(await visitor.get(SNS)) | links(push := await visitor.get(f"{SNS}/push")):
        assert (await visitor.get(path)).status == 200, path
    assert {form["do"] for form in push.forms if "do" in form} == {"pause", "resume"}
    settings = (await visitor.get(f"{SNS}/settings")).source
    assert f"{SNS}/delete" not in settings
    assert re.search(r'name="delete_unused_after_ms"[^>]* disabled', settings)
    assert "active Messages are posted" in (await press(visitor, "resume", f"{SNS}/push")).text
    assert "Queue paused" in (await press(visitor, "pause", SNS)).text
    assert "Redrive started" in (await press(visitor, "start", f"/dead-letters/{SNS_QUEUE}")).text
    visitor.node.client.pass_time(1000)
    assert (await ask(visitor.node, "GET", f"/v1{SNS}"))["ready"] == 1
    assert "Sent." in (await press(visitor, "send", f"{SNS}/send", body="x")).text
    assert "Queue purged" in (await press(visitor, "purge", f"{SNS}/purge", name=SNS_QUEUE)).text


@pytest.mark.parametrize("query", ["containing=news", f"state=dead&source={SNS_QUEUE}"], ids=["search", "source"])
async def test_push_queue_of_an_sns_subscription_is_searched(visitor, query):
    await subscribe(visitor.node, visitor.endpoint)
    assert f"{SNS}/messages/1" in links(await visitor.get(f"{SNS}?{query}"))


async def test_push_pages_fit_the_viewport_and_are_accessible(chromium, visitor):
    if not AXE.exists():
        programs.report_missing("axe-core")
    await subscribe(visitor.node, visitor.endpoint)
    url, found = f"http://127.0.0.1:{visitor.node.port}/console", {}
    async with chromium.tab() as tab:
        await tab.go(url + PUSH)
        await tab.run("document.getElementById('url').focus()")
        await tab.press(*visitor.endpoint.url, "Enter")
        await tab.until("document.readyState === 'complete' && document.body.innerText.includes('whsec_')")
        await tab.run("refresh()")
        assert "whsec_" in await tab.run("document.body.innerText"), "a live update keeps the secret"
        found[PUSH] = await faults(tab)
        for path in (
            "",
            "/queues",
            SNS,
            f"{SNS}/push",
            f"{SNS}/messages/1",
            f"/dead-letters/{SNS_QUEUE}",
            "/dead-letters",
            f"/topics/{TOPIC}",
        ):
            await tab.go(url + path)
            found[path.replace(TOPIC, "t")] = await faults(tab)
    assert {path: wrong for path, wrong in found.items() if wrong} == {}


async def test_push_trial_that_is_repeated_is_sent_again(visitor):
    await press(visitor, "save", url=visitor.endpoint.url)
    form = (await visitor.get(PUSH)).form(do="test")
    await visitor.send(PUSH, form)
    visitor.endpoint.status = 500
    assert "was not delivered" in (await visitor.send(PUSH, form)).text


async def test_push_form_does_not_show_a_secret_that_was_replaced(visitor):
    await press(visitor, "save", url=visitor.endpoint.url)
    form = (await visitor.get(PUSH)).form(do="rotate") | {"overlap_ms": "0"}
    assert secrets(await visitor.send(PUSH, form))
    visitor.node.client.pass_time(10_000)
    late = await visitor.send(PUSH, form)
    assert (len(secrets(late)), "submitted before" in late.text) == (1, True)
    await ask(visitor.node, "POST", f"/v1{PUSH}/rotate-secret", {})
    page = await visitor.send(PUSH, form)
    assert (page.status, secrets(page)) == (409, [])


async def test_trial_asks_before_it_discards_a_url_that_was_just_typed(chromium, visitor):
    await press(visitor, "save", url=visitor.endpoint.url)
    async with chromium.tab() as tab:
        await tab.go(f"http://127.0.0.1:{visitor.node.port}/console{PUSH}")
        await tab.run("document.getElementById('url').focus()")
        await tab.command("Input.insertText", text="x")
        trial = "document.querySelector('button[value=test]').click()"
        assert await tab.run(f"window.confirm = () => !(window.wasAsked = true); {trial}; window.wasAsked")
        assert await tab.run("document.getElementById('url').value") != visitor.endpoint.url
    assert visitor.endpoint.requests == []
