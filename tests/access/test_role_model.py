"""A key with random grants and edits may do exactly what the manual's table of roles says."""

import asyncio
import re
from contextlib import AsyncExitStack
from functools import partial
from itertools import product
from typing import get_args

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.access import role_model as model
from tests.api.keys import basic, keyed_gateway, make_key
from tests.api.test_access import blank_operation
from trimaran.api.access.rights import AccessKey, Grant
from trimaran.storage.operations.entry import AnyOperation
from trimaran.storage.operations.workflows.commands import PlannedNode
from trimaran.storage.options import Plan
from trimaran.storage.records import KeyGrant
from trimaran.storage.records.push import PushSettings
from trimaran.storage.roles import admits
from trimaran.storage.settings import QueueSettings

ADMIN, KEY, SECRET = "TRIADMINADMINADMIN01", "TRIEDITEDEDITEDEDI01", "secret"
NAMES = ["a", "ab", "b"]
"""Each is the name of a queue, a topic, a schedule and a producer."""
HOOK = "0" * 36
QUEUES = [*NAMES, f"a~sns-{HOOK}"]
BLANK = {kind.__name__: blank_operation(kind) for kind in get_args(AnyOperation)}
PATTERNS = [kind + rest for kind in ("", "queues/", "topics/", "schedules/") for rest in ("a", "b", "a*", "*b", "*")]


def some(choices):
    return st.lists(st.sampled_from(choices), min_size=1, max_size=2, unique=True)


GRANTS = st.lists(st.fixed_dictionaries({"roles": some(model.ROLES), "queues": some(PATTERNS)}), min_size=1, max_size=3)


def only(role, *patterns):
    return [{"roles": [role], "queues": list(patterns)}]


def make(operation, /, **fields):
    return replace(BLANK[operation], **fields)


def cases(grants):
    """Yield operations, each with whether the model allows it."""
    may = partial(model.allows, grants)
    roles = {role for grant in grants for role in grant["roles"]}
    for allowed, operations in model.ON_THE_CLUSTER:
        yield from ((make(each), bool(roles & allowed)) for each in operations.split())
    for (verb, kind), operations in model.ON_ONE_RESOURCE.items():
        for each, name in product(operations.split(), QUEUES if kind == "queue" else NAMES):
            yield make(each, **{"id" if kind == "registration" else kind: name}), may(verb, kind, name)
    yield make("SetOwner", resource="quota:a"), "admin" in roles
    for name, to in product(NAMES, NAMES):
        manages = {kind: may("manage", kind, name) for kind in ("queue", "topic", "schedule")}
        sends, publishes = may("send", "queue", to), may("send", "topic", to)
        yield make("PutQueue", queue=name, settings=QueueSettings(dead_letter_queue=to)), manages["queue"] and sends
        yield make("StartRedrive", queue=name, to=to), manages["queue"] and sends
        yield make("PutHttpSubscription", topic=name, dead_letter_queue=to), manages["topic"] and sends
        yield make("PutSchedule", schedule=name, plan=Plan(to, b"")), manages["schedule"] and sends
        yield make("PutSchedule", schedule=name, plan=Plan("", b"", topic=to)), manages["schedule"] and publishes
        subscribes = sends if manages["topic"] else may("subscribe", "topic", name) and may("manage", "queue", to)
        yield (put := make("PutSubscription", topic=name, queue=to)), subscribes
        yield replace(put, dead_letter_queue="b"), subscribes and may("send", "queue", "b")
        yield make("Keyed", operation=put), subscribes
        steps = [make("Ack", queue=name), make("Send", queue=to)]
        yield make("Transaction", steps=steps), may("receive", "queue", name) and sends
        step = PlannedNode("step", queue=to)
        yield make("ContinueMessage", queue=name, nodes=[step]), may("receive", "queue", name) and sends
        yield make("CancelJob", queue=to, only_from="KEY"), sends  # the rule checks the sender
        yield from ((make(each, queue=to, is_own=True), sends) for each in ("CancelWorkflow", "SendSignal"))
        for kind, is_allowed in (manages | {"push": manages["queue"]}).items():
            yield make("SetOwner", resource=f"{kind}:{name}"), is_allowed
        yield make("SetOwner", resource=f"subscription:{name}:{to}"), may("subscribe", "topic", name)
        yield make("Adopt", resource=f"subscription:{name}:{to}"), may("see", "topic", name)  # the rule checks more
        yield make("Adopt", resource=f"schedule:{name}"), may("read", "schedule", name)


def test_role_model_covers_every_operation():
    assert {type(operation).__name__ for operation, _ in cases([])} == set(BLANK)


@settings(max_examples=1000)
@given(GRANTS)
@example(only("admin", "*"))
def test_operations_are_authorized_as_in_the_table_of_roles(grants):
    grant = Grant(AccessKey(KEY, SECRET, tuple(KeyGrant((*each["roles"],), (*each["queues"],)) for each in grants)))
    for operation, is_allowed in cases(grants):
        assert (grant.missing(operation) is None) == is_allowed, operation
    may = partial(model.allows, grants)
    on_topic = [make("PutSubscription", topic="a"), make("DeleteSubscription", topic="a")]
    for queue in QUEUES:  # the queues that an operation reaches without naming them
        changes = may("manage", "topic", "a") or may("manage", "queue", queue)
        for operation, reaches in (
            *(
                (make(each), may("send", "queue", queue))
                for each in ("StartRedrive", "PreviewRedrive", "RetryDeadLetter", "ChangeInBulk")
            ),
            (make("StartRedrive", undo=1), may("receive", "queue", queue)),
            *((each, changes) for each in (*on_topic, make("SetOwner", resource="subscription:a:s"))),
        ):
            assert admits(grant.bound(operation).patterns, queue) == reaches, (operation, queue)


# --- through the API --------------------------------------------------------------------------------------------------

SCHEDULE = {"queue": "b", "paused": True, "every_ms": 60_000, "message": {"body": "a"}}
DECLARATIONS = [
    ("see", "queue", "PUT", "/v1/queues/{}", {}),
    ("see", "topic", "PUT", "/v1/topics/{}", {}),
    ("read", "schedule", "PUT", "/v1/schedules/{}", SCHEDULE),
    ("see", "registration", "PUT", "/v1/producers/{}", {}),
]
REQUESTS = [
    ("read", "queue", "GET", "/v1/queues/{}/messages?limit=1", None),
    ("send", "queue", "POST", "/v1/queues/{}/messages", {"body": "a"}),
    ("receive", "queue", "POST", "/v1/queues/{}/receive", {}),
    ("manage", "queue", "POST", "/v1/queues/{}/resume", None),
    ("send", "topic", "POST", "/v1/topics/{}/messages", {"body": "a"}),
    ("subscribe", "topic", "DELETE", "/v1/topics/{}/subscriptions/none", None),
    ("manage", "topic", "POST", "/v1/topics/{}/check", {}),
    ("manage", "schedule", "PATCH", "/v1/schedules/{}", {"paused": True}),
]
LISTINGS = [
    ("see", "queue", "/v1/queues", '"queue":"(.*?)"', QUEUES),
    ("see", "queue", "/v1/push-targets", '"queue":"(.*?)"', QUEUES[-1:]),
    ("see", "queue", "/metrics", 'queue="(.*?)"', QUEUES),
    ("read", "queue", "/v1/search?text=1", '"queue":"(.*?)"', QUEUES),
    ("see", "topic", "/v1/topics", '"topic":"(.*?)"', NAMES),
    ("read", "schedule", "/v1/schedules", '"schedule":"(.*?)"', NAMES),
    ("see", "registration", "/v1/producers", '"id":"(.*?)"', NAMES),
    *(("see", kind, "/v1/owners", f'"{kind}:([ab]+)"', NAMES) for kind in ("queue", "topic", "schedule")),
]


@pytest.fixture(scope="module")
def call():
    """A function that sends a request to a gateway with all the resources, and returns the status and the text."""

    async def request(key, method, path, content=None):
        headers = {"Authorization": basic(key, SECRET), "Trimaran-Owner": "program"}
        async with node.http.request(method, path, json=content, headers=headers) as response:
            return response.status, await response.text()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        stack = AsyncExitStack()
        node = runner.run(stack.enter_async_context(keyed_gateway()))
        make_key(node, ADMIN, SECRET, "admin")
        make_key(node, KEY, SECRET, "monitor")
        for (_, _, method, path, content), name in product(DECLARATIONS, NAMES):
            assert runner.run(request(ADMIN, method, path.format(name), content))[0] == 201
        node.client._apply(make("PutHttpSubscription", topic="a", name=HOOK, settings=PushSettings(b"x"), instead_of=0))
        for name in QUEUES:
            assert runner.run(request(ADMIN, "POST", f"/v1/queues/{name}/messages", {"body": "a"}))[0] == 201
        yield lambda *arguments: runner.run(request(*arguments))
        runner.run(stack.aclose())


@settings(max_examples=60)
@given(st.lists(GRANTS, min_size=1, max_size=3))
@example([only("manager", "*"), only("consumer", "a"), only("manager", "queues/a", "topics/ab", "schedules/b")])
@example([only("viewer", "topics/a"), only("viewer", "queues/*")])
def test_edited_key_is_authorized_by_its_latest_grants(call, edits):
    for grants in edits:
        assert call(ADMIN, "PATCH", f"/v1/keys/{KEY}", {"grants": grants})[0] == 200
        for verb, kind, method, path, content in DECLARATIONS + REQUESTS:
            for name in QUEUES if kind == "queue" and method != "PUT" else NAMES:
                status, text = call(KEY, method, path.format(name), content)
                expected = (200, 201, 204, 404) if model.allows(grants, verb, kind, name) else (403,)
                assert status in expected, (method, path, name, text)
        for verb, kind, path, expression, names in LISTINGS:
            found = set(re.findall(expression, call(KEY, "GET", path)[1]))
            assert found == {name for name in names if model.allows(grants, verb, kind, name)}, path
