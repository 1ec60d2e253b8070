"""A case for each button of the console's POST forms. `test_every_form.py` runs them, and finds missing ones."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from tests.api.fake_client import Gateway
from tests.api.push_endpoint import report
from tests.api.validated_requests import ask, receipts, send
from tests.api.wires import OTHER
from tests.console.test_workflows import start_failing

JOBS, MAILS, DEAD, HOOKS = (f"/queues/{name}" for name in ("jobs", "mails", "mails-dead", "hooks"))
DELAYED = f"{JOBS}/messages/4"
PUSH, KEY = f"{HOOKS}/push", f"/keys/{OTHER}"
REDRIVE, WORKFLOW = "/dead-letters/mails-dead", "/queues/images/workflows/w"
URL = "http://127.0.0.1:9/hook"
"""A push target's address. No pusher runs."""
ALL = {"*": ""}
"""Stands for ticking every box of a form."""


class Change(NamedTuple):
    """A colleague's API request. `field` of the resource `seen_at` must keep its new value; None means all of it."""

    method: str
    path: str
    document: Any = None
    field: str | None = None
    seen_at: str = ""


class Case(NamedTuple):
    """The buttons to press, from the page `path` on. Each is a text, or a text with the values to enter.

    `changes` happen before the last button is pressed, one in each run. So does `arrival`, which returns the paths of
    the messages that must stay untouched. A text in their place says why the form needs none.
    """

    path: str
    presses: list[str | tuple[str, dict[str, str]]]
    changes: list[Change] | str
    arrival: Callable[[Gateway], Awaitable[list[str]]] | str = "it does not select messages"
    prepare: Callable[[Gateway], Awaitable[object]] | None = None
    has_effect: bool = True
    has_keys: bool = True


async def call(node: Gateway, method: str, path: str, document: Any = None) -> Any:
    answer = await ask(node, method, f"/v1{path}", document)
    assert answer.status < 300, (method, path, answer.document)
    return answer


async def fail(node: Gateway, queue: str, count: int, **options: Any) -> None:
    await call(node, "POST", f"/queues/{queue}/nack", {"receipts": await receipts(node, queue, count), **options})


async def populate(node: Gateway) -> None:
    """Create `jobs` with a retrying, a leased, a ready and a scheduled message, and two dead letters of `mails`."""
    for path in (JOBS, DEAD, HOOKS, "/topics/news"):
        await call(node, "PUT", path, {})
    await call(node, "PUT", MAILS, {"attempts_max": 1, "dead_letter_queue": "mails-dead"})
    await call(node, "PUT", "/schedules/nightly", {"every_ms": 3_600_000, "queue": "jobs", "message": {"body": "x"}})
    await send(node, "jobs", "retrying", "leased", "ready")
    await call(node, "POST", f"{JOBS}/messages", {"body": "scheduled", "delay_ms": 600_000})
    await fail(node, "jobs", 1, delay_ms=600_000)
    (node.held,) = await receipts(node, "jobs", 1, consumer="worker", lease_ms=600_000)
    await send(node, "mails", "a", "b")
    await fail(node, "mails", 2, reason="Timeout")
    node.client.pass_time(1000)


async def with_local_dead_letters(node: Gateway) -> None:
    """Create a queue that keeps its dead letters. Its first message is leased, and its second is dead."""
    await call(node, "PUT", "/queues/local", {"attempts_max": 1})
    await send(node, "local", "dies later", "dead")
    node.held, last = await receipts(node, "local", 2)
    await call(node, "POST", "/queues/local/nack", {"receipts": [last]})
    node.client.pass_time(1000)


async def older_one_dies(node: Gateway) -> list[str]:
    await call(node, "POST", "/queues/local/nack", {"receipts": [node.held]})
    return ["/queues/local/messages/1"]


async def another_dies(node: Gateway) -> list[str]:
    await send(node, "mails", "c")
    await fail(node, "mails", 1, reason="Timeout")
    return [f"{DEAD}/messages/3"]


async def another_arrives(node: Gateway) -> list[str]:
    await send(node, "jobs", "new")
    return [f"{JOBS}/messages/5"]


def another_fails(queue: str, message_id: int) -> Callable[[Gateway], Awaitable[list[str]]]:
    async def arrival(node: Gateway) -> list[str]:
        await send(node, queue, "new")
        await fail(node, queue, 1, delay_ms=600_000)
        return [f"/queues/{queue}/messages/{message_id}"]

    return arrival


async def leased_again(node: Gateway) -> list[str]:
    await call(node, "POST", f"{JOBS}/nack", {"receipts": [node.held], "delay_ms": 0})
    await receipts(node, "jobs", 2)
    return [f"{JOBS}/messages/2"]


async def with_second_node(node: Gateway) -> None:
    status = node.client.status()
    status.nodes.append(replace(status.nodes[0], name="n2"))
    node.client.status = lambda: status


async def with_target(node: Gateway) -> None:
    await call(node, "PUT", PUSH, {"url": node.endpoint.url})


async def with_disabled_target(node: Gateway) -> None:
    await with_target(node)
    await report(node, "hooks", "disabled", "HTTP 410")


async def with_waiting_push(node: Gateway) -> None:
    await send(node, "hooks", "a")
    await fail(node, "hooks", 1, delay_ms=600_000)
    await with_target(node)


async def with_redrive(node: Gateway) -> None:
    await call(node, "POST", f"{DEAD}/redrive", {})


async def with_finished_redrive(node: Gateway) -> None:
    await with_redrive(node)
    node.client.pass_time(1000)


async def arrives_in_mails(node: Gateway) -> list[str]:
    await send(node, "mails", "new")
    return [f"{MAILS}/messages/5"]


def doing(method: str, path: str, document: Any = None) -> Callable[[Gateway], Awaitable[object]]:
    return lambda node: call(node, method, path, document)


LEASE = Change("PATCH", JOBS, {"lease_ms": 77_000}, "settings.lease_ms")
ATTEMPTS = Change("PATCH", JOBS, {"attempts_max": 17}, "settings.attempts_max")
PRIORITY = Change("PATCH", DELAYED, {"priority": 7}, "priority")
DELAY = Change("PATCH", DELAYED, {"delay_ms": 7_200_000}, "due")
CONCURRENCY = Change("PUT", PUSH, {"concurrency": 17}, "concurrency")
TIMEOUT = Change("PUT", PUSH, {"timeout_ms": 17_000}, "timeout_ms")
RETRIED = Change("POST", f"{DEAD}/messages/1/retry", seen_at=f"{MAILS}/messages/3")
RETRIED_HERE = Change(
    "POST", "/queues/local/messages/2/retry", seen_at="/queues/local/browse?state=ready", field="messages"
)
POSTPONED = Change("PATCH", f"{JOBS}/messages/1", {"delay_ms": 7_200_000}, "due")
SCHEDULE = Change(
    "PUT", "/schedules/nightly", {"every_ms": 60_000, "queue": "jobs", "message": {"body": "x"}}, "every_ms"
)
ONE_MESSAGE = "it names one message"
MEMBERS = "the leader checks a change against the members that it has then"
REVIEW = ("Review changes", {"lease_ms": "45s"})
LOCAL_DEAD = "/queues/local?state=dead"

CASES = {
    "create a queue": Case(
        "/queues", [("Create", {"queue": "new"})], [Change("PUT", "/queues/new", {"lease_ms": 77_000})]
    ),
    "pause a queue": Case(JOBS, ["Pause queue"], [LEASE]),
    "resume a queue": Case(JOBS, ["Resume queue"], [LEASE], prepare=doing("POST", f"{JOBS}/pause")),
    "retry all now": Case(
        f"{JOBS}?state=retrying", ["Retry all now", "Retry 1"], [DELAY, POSTPONED], another_fails("jobs", 3)
    ),
    "retry selected": Case(DEAD, [("Retry selected", ALL), "Retry 2"], [RETRIED], another_dies),
    "delete selected": Case(DEAD, [("Delete selected", ALL), "Delete 2"], [RETRIED], another_dies),
    "delete selected in place": Case(
        LOCAL_DEAD, [("Delete selected", ALL), "Delete 1"], [RETRIED_HERE], older_one_dies, with_local_dead_letters
    ),
    "retry found": Case(f"{DEAD}?contains=a", [("Retry selected", ALL), "Retry 2"], [RETRIED], another_dies),
    "retry matching": Case(
        LOCAL_DEAD, ["Retry all that match", "Retry 1"], [RETRIED_HERE], older_one_dies, with_local_dead_letters
    ),
    "delete matching": Case(
        LOCAL_DEAD, ["Delete all that match", "Delete 1"], [RETRIED_HERE], older_one_dies, with_local_dead_letters
    ),
    "release in a queue": Case(f"{JOBS}/consumers", ["Release this message"], [LEASE], leased_again),
    "release among all": Case("/consumers", ["Release this message"], [LEASE], leased_again),
    "release a message": Case(f"{JOBS}/messages/2", ["Release this message"], [LEASE], leased_again),
    "save settings": Case(f"{JOBS}/settings", [REVIEW, "Save"], [LEASE, ATTEMPTS]),
    "undo settings": Case(f"{JOBS}/settings", [REVIEW, "Save", "Undo"], [LEASE, ATTEMPTS]),
    "keep editing": Case(f"{JOBS}/settings", [REVIEW, "Keep editing"], [LEASE], has_effect=False),
    "purge": Case(f"{JOBS}/purge", [("Purge", {"name": "jobs"})], [LEASE], another_arrives),
    "delete a queue": Case(
        f"{JOBS}/delete",
        [("Delete", {"name": "jobs"})],
        [Change("PUT", "/topics/news/subscriptions/all", {"queue": "jobs"}, "queue", JOBS)],
        another_arrives,
    ),
    "start pushing": Case(
        PUSH,
        [("Start pushing", {"url": URL})],
        [Change("PUT", PUSH, {"url": f"{URL}s"}, "url")],
        "a target is meant to get later messages too",
    ),
    "save a target": Case(PUSH, [("Save", {"concurrency": "3"})], [CONCURRENCY, TIMEOUT], prepare=with_target),
    "rotate a secret": Case(PUSH, ["Rotate"], [CONCURRENCY], prepare=with_target),
    "try a target": Case(PUSH, ["Send a trial request"], [CONCURRENCY], prepare=with_target),
    "resume a target": Case(PUSH, ["Resume push"], [CONCURRENCY], prepare=with_disabled_target),
    "retry pushes": Case(
        PUSH, ["Retry all now", "Retry 1"], [CONCURRENCY], another_fails("hooks", 2), with_waiting_push
    ),
    "delete a target": Case(
        PUSH,
        ["Delete the target"],
        "a target is deleted whatever its settings are",
        prepare=with_target,
    ),
    "send": Case(f"{JOBS}/send", [("Send", {"body": "new"})], [LEASE]),
    "replace a message": Case(
        f"{DEAD}/send?like=1",
        [("Send", {"body": "new", "instead": "yes"})],
        [RETRIED._replace(seen_at=f"{MAILS}/browse?state=ready", field="messages")],
        another_dies,
    ),
    "retry a message": Case(f"{DEAD}/messages/1", ["Retry"], [RETRIED], ONE_MESSAGE),
    "deliver now": Case(DELAYED, ["Deliver now"], [DELAY, PRIORITY], ONE_MESSAGE),
    "delay a message": Case(DELAYED, ["Delay"], [DELAY, PRIORITY], ONE_MESSAGE),
    "set a priority": Case(DELAYED, [("Set priority", {"priority": "3"})], [DELAY, PRIORITY], ONE_MESSAGE),
    "delete a message": Case(f"{DEAD}/messages/1", ["Delete this message"], [RETRIED], ONE_MESSAGE),
    "retry a step": Case(
        WORKFLOW,
        ["Retry"],
        [Change("POST", "/queues/fetch-dead/messages/1/retry", None, "messages", "/queues/fetch/browse?state=ready")],
        ONE_MESSAGE,
        start_failing,
    ),
    "send a signal": Case(
        WORKFLOW,
        [("Send the signal", {"signal": "approval", "value": "true"})],
        [Change("POST", f"{WORKFLOW}/signals/approval", {"value": False}, "signals", WORKFLOW)],
        prepare=start_failing,
    ),
    "cancel a workflow": Case(WORKFLOW, ["Cancel this workflow"], "a workflow cannot be edited", prepare=start_failing),
    "redrive": Case(REDRIVE, ["Redrive all"], [RETRIED], another_dies),
    "redrive in place": Case(
        "/dead-letters/local", ["Redrive all"], [RETRIED_HERE], older_one_dies, with_local_dead_letters
    ),
    "stop a redrive": Case(REDRIVE, ["Stop"], [RETRIED], another_dies, with_redrive),
    "undo a redrive": Case(
        REDRIVE,
        ["Undo"],
        [Change("DELETE", f"{MAILS}/messages/3", None, "status")],
        arrives_in_mails,
        with_finished_redrive,
    ),
    "pause a schedule": Case("/schedules", ["Pause"], [SCHEDULE]),
    "resume a schedule": Case("/schedules", ["Pause", "Resume"], [SCHEDULE]),
    "test routing": Case("/topics/news", ["Test"], "it only reads", has_effect=False),
    "scrub": Case("/cluster", ["Scrub now"], "it only checks the data"),
    "add a node": Case("/cluster", [("Add", {"member": "n2", "address": "127.0.0.1:9"})], MEMBERS),
    "remove a node": Case(
        "/cluster", [("Remove permanently", {"member": "n2"}), "Confirm"], MEMBERS, prepare=with_second_node
    ),
    "create the first key": Case(
        "/access", [("Create the first key", {"note": "me"})], "test_repeated_forms.py has a rival", has_keys=False
    ),
    "create a key": Case("/access", [("Create", {"viewer": "yes", "queues": "jobs"})], "a new key has a new id"),
    "revoke a key": Case(f"/access/{OTHER}/revoke", ["Revoke this key"], "a key is revoked whatever it grants"),
    "edit a key": Case(
        f"/access/{OTHER}",
        [("Save", {"note": "mine"})],
        [
            Change("PATCH", KEY, {"note": "theirs"}, "note"),
            Change("PATCH", KEY, {"grants": [{"roles": ["viewer"], "queues": ["jobs"]}]}, "grants"),
        ],
    ),
}

ELSEWHERE = {
    ("/console/sign-in", "sign_in.html"): "a repetition only starts another session: test_access.py",
    ("/console/sign-out", "frame.html"): "a repetition finds no session: test_access.py",
    ("/console/sign-in/{issuer}", "key_choice.html"): "it needs a provider: test_single_sign_on.py",
    ("", "error.html"): "it repeats another form: test_repeated_forms.py",
}
"""The routes and templates whose form changes no resource, and therefore has no case."""
