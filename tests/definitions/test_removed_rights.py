"""An edit of a key names the resources that still use a removed right, with commands that end them."""

import re
import shlex

import pytest

from tests.api.keys import basic, make_granted_key, make_key
from tests.api.validated_requests import ask
from tests.console.visitor import Visitor
from trimaran.api.native.admin import removed_rights

ADMIN, TEAM, OTHER, SECRET = "TRIADMINADMINADMIN01", "TRITEAMTEAMTEAMTEA01", "TRIOTHEROTHEROTHER01", "secret"
GRANTS = ("manager:billing-*,legacy", "subscriber:events", "producer:mails")
SCHEDULE = {"queue": "mails", "every_ms": 1000, "paused": True, "message": {"body": "pay"}}
SUBSCRIPTION = "trimaran topics unsubscribe events billing"
FEEDS_MAILS = [
    "trimaran topics unsubscribe billing-news mails",
    "trimaran schedules delete billing-remind",
    "trimaran queues set billing-orders dead_letter_queue=null",
]


async def call(operator, key_id, method, path, body=None):
    return await ask(operator.node, method, f"/v1/{path}", body, Authorization=basic(key_id, SECRET))


@pytest.fixture
async def site(operator, monkeypatch):
    """A team has set up one resource of each kind. Other teams have similar ones."""
    for path in ("topics/events", "queues/mails", "queues/shop"):
        await operator.http("PUT", path, {})
    await operator.http("PUT", "topics/events/subscriptions/shop", {"queue": "shop"})
    await operator.http("PUT", "schedules/shop-remind", SCHEDULE)
    make_key(operator.node, ADMIN, SECRET, "admin")
    make_granted_key(operator.node, TEAM, SECRET, *GRANTS)
    for path, body in (
        ("queues/billing-orders", {"dead_letter_queue": "mails"}),
        ("topics/events/subscriptions/billing", {"queue": "billing-orders"}),
        ("topics/billing-news", {}),
        ("topics/billing-news/subscriptions/mails", {"queue": "mails"}),
        ("schedules/billing-remind", SCHEDULE),
        ("queues/legacy", {}),
        ("queues/legacy/push", {"url": operator.endpoint.url}),
    ):
        assert (await call(operator, TEAM, "PUT", path, body)).status == 201, path
    monkeypatch.setenv("TRIMARAN_KEY", f"{ADMIN}:{SECRET}")
    return operator


def commands(text):
    return re.findall(r": (trimaran [^\n<]*)", text)


@pytest.mark.parametrize(
    ("grant", "expected"),
    [
        ("subscriber:events", [SUBSCRIPTION]),
        ("producer:mails", FEEDS_MAILS),
        ("manager:legacy", ["trimaran push delete legacy"]),
        ("manager:billing-*", []),
    ],
)
async def test_key_edit_names_what_still_uses_the_right_with_commands_that_end_it(site, grant, expected):
    assert commands(await site.run("keys", "set", TEAM, "--remove-grant", grant)) == expected
    for command in expected:
        await site.run(*shlex.split(command)[1:])
    assert commands(await site.run("keys", "set", TEAM, "--add-grant", grant)) == []
    assert commands(await site.run("keys", "set", TEAM, "--remove-grant", grant)) == []


async def test_key_edit_names_the_schedule_of_a_key_that_no_longer_manages_it(site):
    flags = ("--remove-grant", "producer:mails", "--remove-grant", "manager:billing-*")
    assert commands(await site.run("keys", "set", TEAM, *flags)) == ["trimaran schedules delete billing-remind"]


async def test_key_edit_counts_the_resources_beyond_the_limit(site, monkeypatch):
    monkeypatch.setattr(removed_rights, "WARNINGS_MAX", 1)
    printed = await site.run("keys", "set", TEAM, "--remove-grant", "producer:mails")
    assert (commands(printed), "2 more resources" in printed) == (FEEDS_MAILS[:1], True)


async def test_key_edit_in_the_console_names_them_too(site):
    visitor = Visitor(site.node, Authorization=basic(ADMIN, SECRET))
    form = {"grants": "manager:billing-*,legacy\nproducer:mails", "revision": "0", "do": "save"}
    page = await visitor.send(f"/access/{TEAM}", form)
    assert "Key saved" in page.text
    assert SUBSCRIPTION in page.text


async def test_paused_schedule_is_named_too_because_its_key_can_resume_it(site):
    path = "schedules/billing-remind"
    assert (await call(site, TEAM, "PATCH", path, {"paused": True})).status == 204
    output = await site.run("keys", "set", TEAM, "--remove-grant", "producer:mails")
    assert "trimaran schedules delete billing-remind" in commands(output)
    assert (await call(site, TEAM, "PATCH", path, {"paused": False})).status == 204
