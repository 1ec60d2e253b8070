"""Several teams and running programs on one cluster: each file resets and prunes only its own resources."""

import asyncio

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.api.keys import basic, make_key
from tests.aws.callers import Caller
from tests.storage.harness import at_level
from trimaran import AsyncClient
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import QueueSettings
from trimaran.tasks import App
from trimaran.tasks.retries import allow_attempts

pytestmark = pytest.mark.slow

SHOP = 'scope = ["shop-*"]\n[topics.shop-events]\nfifo = true\ntags.team = "shop"\n'
BILLING = 'scope = ["billing-*"]\n[queues.billing-in]\n'
SUBSCRIPTION = '[topics.shop-events.subscriptions.billing]\nqueue = "billing-in"\n'
PATH = "topics/shop-events/subscriptions"


async def subscriptions(operator):
    return [each["subscription"] for each in (await operator.http("GET", PATH))["subscriptions"]]


async def declare(operator, queue, **given):
    app = App(f"http://127.0.0.1:{operator.node.port}", queues={queue: given})
    async with app.create_client() as client:
        await app.create_queue(client.queue(queue))


async def test_subscription_belongs_to_the_team_of_its_queue(operator):
    await operator.apply(SHOP)
    assert "2 to create, 0 to update" in await operator.apply(BILLING + SUBSCRIPTION, "--prune")
    assert await operator.apply(SHOP, "--prune") == "No changes.\n"
    assert "subscriptions" not in await operator.export("--scope", "shop-*")
    assert await operator.export("--scope", "billing-*") == f"{BILLING}{SUBSCRIPTION}".replace("\n[", "\n\n[")
    assert operator.err == ""
    assert "! stops its messages to the queue billing-in" in await operator.apply(BILLING, "--prune", "--yes")
    assert await subscriptions(operator) == []


@pytest.mark.extended
@pytest.mark.parametrize("way", ["by hand", "in the topic's file", "with the topic in both scopes"])
async def test_subscription_between_teams_outlasts_both_prunes(operator, way):
    shop, billing = SHOP, BILLING + "[quotas.billing-in]\nqueues = 5\n"
    await operator.apply(billing)
    await operator.apply(shop)
    if way == "by hand":
        await operator.http("PUT", f"{PATH}/billing", {"queue": "billing-in"})
    elif way == "in the topic's file":
        await operator.apply(shop := shop + SUBSCRIPTION)
    else:
        await operator.apply(billing := billing.replace('"]', '", "shop-events"]') + SUBSCRIPTION)
    for text in (billing, shop, billing):
        assert "No changes." in await operator.apply(text, "--prune", "--yes")


async def test_topic_with_a_subscriber_that_the_key_cannot_see_is_not_pruned(operator, monkeypatch):
    await operator.apply(SHOP)
    await operator.apply(BILLING + SUBSCRIPTION)
    make_key(operator.node, "A" * 20, "secret", "admin")
    make_key(operator.node, "M" * 20, "secret", "manager", "shop-*")
    monkeypatch.setenv("TRIMARAN_KEY", f"{'M' * 20}:secret")
    assert await operator.apply(SHOP, "--prune") == "No changes.\n"
    assert "unsubscribe first" in await operator.apply('scope = ["shop-*"]', "--prune", "--yes", code=2)


async def test_subscription_of_another_team_cannot_be_redirected(operator):
    await operator.apply(SHOP + "[queues.shop-in]\n" + SUBSCRIPTION.replace("billing-in", "shop-in"))
    assert "shop-in of another team has this one" in await operator.apply(BILLING + SUBSCRIPTION, "--yes", code=2)
    assert "write only [topics.shop-events.subscriptions.NAME]" in await operator.apply(
        f"{BILLING}[topics.shop-events]\n{SUBSCRIPTION}", code=2
    )
    assert "neither its topic nor its queue" in await operator.apply(
        BILLING + SUBSCRIPTION.replace("billing-in", "shop-in"), code=2
    )


async def test_subscription_moves_from_the_file_of_its_topic_to_that_of_its_queue(operator):
    for text in (BILLING, SHOP + SUBSCRIPTION, BILLING + SUBSCRIPTION, SHOP + SUBSCRIPTION, SHOP):
        await operator.apply(text, "--prune")
    assert await subscriptions(operator) == ["billing"]
    assert "1 to delete" in await operator.apply(BILLING, "--prune", "--yes")


async def test_teams_that_subscribe_to_each_other_fill_an_empty_cluster(operator):
    text = 'scope = "{0}*"\n[queues.{0}]\n[topics.{0}]\n[topics.{1}.subscriptions.s]\nqueue = "{0}"\n'
    one, other = text.format("a", "b"), text.format("b", "a")
    assert ":4: topics.b.subscriptions.s: there is no such topic" in await operator.apply(one, code=2)
    assert "exist: topics.b.subscriptions.s" in await operator.apply(one, "--skip-missing")
    await operator.apply(other)
    assert "1 to create" in await operator.apply(one)


async def test_table_with_only_subtables_refers_to_its_resource(operator):
    await operator.apply(text := '[queues.a]\nretention = "30d"\n\n[topics.t]\nfifo = true\ntags = { a = "b" }\n')
    parts = f'[queues.a.push]\nurl = "{operator.endpoint.url}"\n[topics.t.subscriptions.s]\nqueue = "a"\n'
    assert "2 to create, 0 to update, 0 to delete" in await operator.apply(parts, "--prune")
    assert await operator.diff(text + parts) == "No changes.\n"
    assert '- retention = "30d"' in await operator.diff(parts + "[queues.a]", code=5)


async def test_resource_of_another_file_is_not_pruned_until_it_is_taken_over(operator):
    await operator.apply('scope = "*-audit"\n[queues.shop-audit]\nlease = "1m"')
    assert "kept for programs or other files: queues.shop-audit" in await operator.apply(SHOP, "--prune")
    assert "! belongs to the file with the scope *-audit" in await operator.apply(
        SHOP + "[queues.shop-audit]", "--strict", code=2
    )
    for text in (await operator.export(), SHOP + '[queues.shop-audit]\nlease = "1m"'):
        assert "--take-over: queues.shop-audit" in await operator.apply(text)
        assert "No changes." in await operator.apply(SHOP, "--prune")
    await operator.apply(text.replace("1m", "2m"), "--take-over", "--strict")
    assert "1 to delete" in await operator.apply(SHOP.replace('"]', '", "cart-*"]'), "--prune", "--yes")


async def test_resources_of_aws_clients_are_not_pruned_until_a_file_defines_them(operator):
    sqs, sns = Caller(operator.node, in_json=True), Caller(operator.node, in_json=False, service="sns")
    await sqs("CreateQueue", QueueName="jobs")
    topic = (await sns("CreateTopic", Name="news"))["TopicArn"]
    await sns("Subscribe", TopicArn=topic, Protocol="sqs", Endpoint="arn:aws:sqs:us-east-1:000000000000:jobs")
    assert await operator.export("--without-programs") == ""
    assert operator.err.count("of programs (1)") == 3
    assert "0 to delete" in await operator.apply("[queues.mine]", "--prune", "--yes")
    everything = await operator.export("--all")
    output = await operator.apply(everything)
    assert "No changes." in output
    assert "can prune them: queues.jobs, topics.news" in output
    assert await operator.export("--without-programs") == everything
    assert "No changes." in await operator.diff('scope = ["jobs", "news"]', "--prune")
    assert "3 to delete" in await operator.apply("[queues.mine]", "--prune", "--yes")


async def test_resources_of_the_python_client_and_those_that_they_need_are_pruned_only_with_all(operator):
    await operator.apply("[queues.kept]\n[queues.hooks]\n[topics.t]")
    async with AsyncClient(f"http://127.0.0.1:{operator.node.port}") as client:
        await client.queue("kept").create(attempts_max=3)
        await client.queue("hooks").set_push_target(operator.endpoint.url)
        await client.topic("t").subscribe(await client.queue("mails").create())
        await client.topic("own").create()
        await client.schedule("digest").create(client.queue("kept"), "", every=3600)
        await client.request("PUT", "/v1/queues/raw", {})
    assert "No changes." in await operator.apply("[queues.kept]", "--prune", "--yes")
    assert "1 to update, 8 to delete" in await operator.apply("[queues.kept]", "--prune", "--all", "--yes")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("scope", "queue", "is_same_file"),
    [
        (["a*", "b*"], "a1", True),
        (["a*", "b*", "unused", "new"], "a1", True),
        (["a*", "b*", "new"], "a1", False),
        (["a*"], "a1", False),
        (["a*", "b*"], "a3", False),
        (["a*", "b*", "unused", "new"], "a3", False),
    ],
)
async def test_file_is_recognised_after_an_edit_of_its_scope(operator, scope, queue, is_same_file):
    await operator.apply(
        'scope = ["a*", "b*", "unused"]\nqueues = { a1 = {}, a2 = {}, b = {} }\nquotas."a*".queues = 9'
    )
    await operator.apply(text := f"scope = {scope}\n[queues.{queue}]\nfair = true", "--yes")
    assert ("3 to delete" if is_same_file else "No changes.") in await operator.apply(text, "--prune", "--yes")


async def test_known_file_takes_over_only_the_resources_that_it_defines(operator):
    await operator.apply('scope = "a*"\n[queues.a1]\n[queues.a2]')
    await operator.apply(text := 'scope = ["a*", "b*"]\n[queues.b]\n')
    assert "No changes." in await operator.apply(text + "[queues.a1]", "--prune", "--take-over")


async def test_owner_of_a_quota_is_recorded_only_by_an_admin(operator):
    await operator.http("PUT", "quotas/a*", {"queues": 1})
    for letter, role, status in (("A", "admin", 204), ("M", "manager", 403)):
        make_key(operator.node, letter * 20, "secret", role)
        headers = {"Authorization": basic(letter * 20, "secret")}
        response = await operator.node.http.put("/v1/owners/quota:a*", json={"scope": ["*"]}, headers=headers)
        assert response.status == status


async def test_settings_of_programs_outlast_a_file_that_omits_them(operator):
    text = '\n[queues.a]\nlease = "2m"\ntags = { team = "shop" }\n\n[topics.t]\n'
    await declare(operator, "a")
    assert "attempts_max" not in (await operator.apply(text)).partition("Not in the file")[0]
    await declare(operator, "a", concurrency_max=1)
    await Caller(operator.node, in_json=True)("TagQueue", QueueUrl="http://any/1/a", Tags={"cost": "7"})
    sns = Caller(operator.node, in_json=False, service="sns")
    await sns("TagResource", ResourceArn="arn:aws:sns:us-east-1:000000000000:t", Tags=[{"Key": "k", "Value": ""}])
    await operator.http("PATCH", "queues/a", {"fair": True})
    assert "0 to create, 1 to update" in await operator.apply(text)
    assert "programs have set them: queues.a.attempts_max, queues.a.backoff, " in operator.err
    stored = (await operator.http("GET", "queues/a"))["settings"]
    assert [stored[name] for name in ("attempts_max", "concurrency_max", "fair")] == [5, 1, False]
    assert stored["tags"] == {"cost": "7", "team": "shop"}
    assert (await operator.http("GET", "topics/t"))["labels"] == {"tag:k": "="}
    assert await operator.export("--without-programs") == text
    assert "- concurrency_max = 1" in await operator.apply(text.replace("lease", "concurrency_max = 0\nlease"))


async def test_setting_that_a_file_and_a_worker_both_give_belongs_to_the_file(operator):
    await operator.apply(text := "\n[queues.a]\nconcurrency_max = 1\n")
    await declare(operator, "a", concurrency_max=1)
    assert await operator.export("--without-programs") == text
    assert "- concurrency_max = 1" in await operator.apply("[queues.a]")


async def test_file_still_owns_an_attempts_max_that_a_worker_has_raised(operator):
    await operator.apply(text := "\n[queues.a]\nattempts_max = 3\n")
    async with AsyncClient(f"http://127.0.0.1:{operator.node.port}") as client:
        await allow_attempts(client.queue("a"), 10)
    assert await operator.export() == text
    assert "- attempts_max = 3" in await operator.apply("[queues.a]")


async def test_own_labels_of_a_program_block_no_change_of_a_file(operator):
    labels = {"labels": {"team": "x", "tag:k": "="}}
    await operator.node.http.put("/v1/topics/t", json=labels, headers={"Trimaran-Owner": "program"})
    of_earlier_release = QueueSettings(retention_ms=0, sqs={"Mine": "x"})
    await operator.node.client.submit(PutQueue("a", of_earlier_release, by_program=True), timeout_ms=1000)
    assert "2 to update" in await operator.apply('topics.t.tags.a = "b"\nqueues.a.fair = true')
    assert "queues.a.sqs.Mine, topics.t.sns.team, topics.t.tags.k" in operator.err
    assert (await operator.http("GET", "topics/t"))["labels"] == {"team": "x", "tag:k": "=", "tag:a": "=b"}


async def test_export_can_omit_a_pause_that_no_file_has_asked_for(operator):
    await operator.apply("[queues.a]\n[queues.b]\npaused = true")
    await operator.http("POST", "queues/a/pause")
    assert await operator.export("--without-programs") == "\n[queues.a]\n\n[queues.b]\npaused = true\n"
    assert (await operator.export()).count("paused") == 2
    assert "pauses 1 resource." in operator.err


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("owners/queue:a", {"scope": ["*"]}, 204),
        ("owners/queue:b", {"scope": ["*"]}, 404),
        ("owners/subscription:a", {"scope": ["*"]}, 400),
        ("owners/quota:a", {"scope": ["*"]}, 404),
        ("owners/queue:a", {"scope": []}, 400),
        ("owners/queue:a", {"scope": ["a b"]}, 400),
        ("owners/queue:a", {"scope": ["*"], "file_settings": ["x" * 96 * 1024]}, 400),
    ],
)
async def test_owner_route_checks_its_input(operator, path, body, status):
    await operator.http("PUT", "queues/a", {})
    assert (await operator.node.http.put(f"/v1/{path}", json=body)).status == status
    assert len((await operator.http("GET", "owners?after=" + "%C3%A9" * 300 * (status == 400)))["owners"]) == (
        status == 204
    )


TEAMS = ("a", "b")
FILES = st.fixed_dictionaries(
    {
        "queues": st.dictionaries(
            st.sampled_from(["1", "2", "tasks"]), st.sampled_from(["", 'lease = "1m"', "fair = true"])
        ),
        "topic": st.sampled_from([None, "", 'tags.x = "1"', 'tags.x = "1"']),
        "subscriptions": st.dictionaries(st.sampled_from(TEAMS), st.sampled_from(["#", "x"])),
        "is_wide": st.booleans(),
    }
)
EDITS = st.lists(st.tuples(st.sampled_from(TEAMS), FILES | st.sampled_from([1, 2])), min_size=3, max_size=8)


def file_of(team, queues, topic, subscriptions, is_wide):
    """With `is_wide`, the scope also has the topics of all teams, as an error of release 0.3.0 advised."""
    scope = [f"{team}-*", *(f"{each}-events" for each in TEAMS if is_wide)]
    tables = [f"[queues.{team}-{name}]\n{line}" for name, line in queues.items()]
    tables += [] if topic is None else [f"[topics.{team}-events]\n{topic}"]
    tables += [
        f'[topics.{other}-events.subscriptions.{team}]\nqueue = "{team}-{min(queues)}"\npattern = "{pattern}"'
        for other, pattern in subscriptions.items()
        if queues
    ]
    return "\n".join([f"scope = {scope}", *tables])


async def resources(operator):
    """Return everything in the cluster, by its team and its name. A subscription is named after its team."""
    found = {
        (each["queue"][0], each["queue"]): each["settings"] for each in (await operator.http("GET", "queues"))["queues"]
    }
    for topic in (await operator.http("GET", "topics"))["topics"]:
        found[topic["topic"][0], topic["topic"]] = topic.get("labels")
        for each in (await operator.http("GET", f"topics/{topic['topic']}/subscriptions"))["subscriptions"]:
            found[each["subscription"][0], each["topic"], each["subscription"]] = each
    return found


@pytest.mark.extended
async def test_no_team_changes_the_resources_of_another_and_a_second_run_changes_nothing(operator):
    loop, outcomes = asyncio.get_running_loop(), set()

    async def play(edits):
        operator.node.client.store = at_level(MemoryStore())
        for team in TEAMS:
            await operator.apply(file_of(team, {}, "", {}, is_wide=False))
        await operator.http("PUT", "queues/a-1", {})
        await operator.http("PUT", "topics/b-events/subscriptions/a-by-hand", {"queue": "a-1"})
        for team, edit in edits:
            if isinstance(edit, int):
                await declare(operator, f"{team}-tasks", concurrency_max=edit)
                continue
            before = await resources(operator)
            owners = {each["resource"]: each for each in (await operator.http("GET", "owners"))["owners"]}
            await operator.apply(text := file_of(team, **edit), "--prune", "--yes", code=None)
            after = await resources(operator)
            outcomes.add(operator.code)
            if operator.code:
                assert (operator.code, after) == (2, before), operator.err
                continue
            assert {name: each for name, each in before.items() if name[0] != team}.items() <= after.items()
            tasks, owner = (team, f"{team}-tasks"), owners.get(f"queue:{team}-tasks")
            if owner and ("tasks" in edit["queues"] or not owner["scope"]):
                assert after[tasks]["concurrency_max"] == before[tasks]["concurrency_max"]
                assert after[tasks]["attempts_max"] == before[tasks]["attempts_max"]
            index = operator.node.client.store.last_index
            assert "No changes." in await operator.apply(text, "--prune")
            assert operator.node.client.store.last_index == index

    @settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
    @given(EDITS)
    def check(edits):
        asyncio.run_coroutine_threadsafe(play(edits), loop).result()

    await asyncio.to_thread(check)
    assert 0 in outcomes
