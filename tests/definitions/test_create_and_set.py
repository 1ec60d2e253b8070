"""Every `set` command keeps what it was not given, and no `create` command overwrites anything."""

from typing import NamedTuple

import pytest

from tests.api.keys import make_key
from trimaran.cli.main import VERBS, _app


class Case(NamedTuple):
    """A resource, the arguments that create it with several settings, and those that change one of them."""

    path: str
    name: str
    first: str
    change: str
    changed: set[str]


REGISTRATION = ("x", "--name Shop --type web", "--type cron", {"type"})
CASES = {
    "queues": Case("queues/x", "x", '--lease 1m --set rate={"messages":5,"per":"1m"}', "--lease 2m", {"lease_ms"}),
    "schedules": Case(
        "schedules/x",
        "x",
        "q hello --cron @daily --time-zone europe/oslo --overlap skip --catch-up all",
        "--catch-up none",
        {"catch_up"},
    ),
    "quotas": Case("quotas", "x*", "--queues 5 --stored-bytes 1MiB", "--queues 6", {"queues"}),
    "push": Case("queues/q/push", "q", "URL --concurrency 3 --header X-A:b", "--timeout 1s", {"timeout_ms"}),
    "producers": Case("producers/x", *REGISTRATION),
    "consumers": Case("consumers/x", *REGISTRATION),
    "topics": Case("topics/x", "x", "", "--fifo", set()),
}
WITHOUT_CASE = {("keys", "create"), ("keys", "set"), ("message", "set")}
"""`keys create` takes no name. The other two have their own tests below."""


def groups_with(verb):
    app = _app(False)
    groups = [name for name in app if not name.startswith("-")]
    found = [name for name in groups if VERBS.get(name, {}).get(verb, verb) in app[name]]
    return [name for name in found if (name, verb) not in WITHOUT_CASE]


@pytest.fixture(autouse=True)
async def queue(operator):
    await operator.http("PUT", "queues/q", {})


async def stored(operator, group):
    found = await operator.http("GET", CASES[group].path)
    return found["quotas"][0]["limits"] if group == "quotas" else found.get("settings", found)


async def run(operator, group, verb, arguments, code=0):
    words = arguments.replace("URL", operator.endpoint.url).split()
    return await operator.run(group, verb, CASES[group].name, *words, code=code)


@pytest.mark.parametrize("group", groups_with("create"))
async def test_create_can_be_repeated_and_overwrites_nothing(operator, group):
    case = CASES[group]
    await run(operator, group, "create", case.first)
    before = await stored(operator, group)
    await run(operator, group, "create", case.first)
    await run(operator, group, "create", case.change, code=1)
    assert await stored(operator, group) == before


@pytest.mark.parametrize(
    ("group", "arguments"),
    [
        ("queues", "--set lease=5m"),
        ("schedules", "q other --cron @daily"),
        ("push", "URL/other"),
        ("push", "URL --header X-A:c"),
        ("push", "URL --no-headers"),
    ],
)
async def test_create_compares_bodies_and_credentials_too(operator, group, arguments):
    await run(operator, group, "create", CASES[group].first)
    assert f"trimaran {group} set" in await run(operator, group, "create", arguments, code=1)


@pytest.mark.parametrize("group", groups_with("set"))
async def test_set_changes_only_what_it_is_given(operator, group):
    case = CASES[group]
    await run(operator, group, "create", case.first)
    before = await stored(operator, group)
    await run(operator, group, "set", "lease=2m" if group == "queues" else case.change)
    after = await stored(operator, group)
    different = {name for name in before | after if before.get(name) != after.get(name)}
    assert different - {"changed", "revision"} == case.changed


async def test_set_of_a_message_changes_only_what_it_is_given(operator):
    await operator.send("q", 1, priority=3, delay_ms=60_000)
    await operator.run("message", "set", "q", "1", "--delay", "0")
    assert (await operator.http("GET", "queues/q/messages/1"))["priority"] == 3


async def test_set_of_a_key_changes_only_what_it_is_given(operator, monkeypatch):
    make_key(operator.node, "A" * 20, "secret", "admin")
    monkeypatch.setenv("TRIMARAN_KEY", f"{'A' * 20}:secret")
    key = await operator.run("keys", "create", "--role", "monitor", "--note", "ops", "--json")
    edited = await operator.run("keys", "set", key["id"], "--add-grant", "consumer:q", "--json")
    assert (edited["note"], len(edited["grants"])) == ("ops", 2)


async def test_zero_removes_a_limit_of_a_quota(operator):
    await run(operator, "quotas", "set", "--queues 5 --topics 2")
    await run(operator, "quotas", "set", "--queues 0")
    assert await stored(operator, "quotas") == {"topics": 2}


async def test_schedule_keeps_its_attributes_until_it_is_replaced(operator):
    message = {"body_json": [1], "attributes": {"team": "shop"}, "priority": 2}
    await operator.http("PUT", "topics/t", {})
    await operator.http("PUT", "schedules/x", {"topic": "t", "cron": "@daily", "message": message})
    before = (await stored(operator, "schedules"))["message"]
    await run(operator, "schedules", "set", "q [2] --every 1h")
    after = await stored(operator, "schedules")
    assert (after["queue"], after["every_ms"], after["message"]) == ("q", 3_600_000, before | {"body": "[2]"})
    await run(operator, "schedules", "set", "q plain --every 1h --replace")
    assert (await stored(operator, "schedules"))["message"].get("attributes", {}) == {}
