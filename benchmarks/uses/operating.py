"""Loads of an operator: the command, the console, and requests about many queues or many messages."""

from collections.abc import Awaitable, Callable
from typing import Literal

from benchmarks.uses.bench import BATCH, Bench, Rounds, call
from benchmarks.uses.messages import MESSAGE, topic_of
from tests.console.html_forms import button
from tests.console.visitor import Page
from tests.processes.deployed import COMMAND
from trimaran.cli.loadgen.connection import Connection

State = Literal["ready", "retrying", "dead"]
HOUR_MS = 3_600_000
VIEWS = 5
"""The number of times that a round loads a page."""
OWNER = {"scope": ["*"], "file_settings": ["lease_ms"]}
ONE_SEND = "import sys, trimaran\nwith trimaran.Client() as client: client.queue(sys.argv[1]).send('rope')"


async def backlog(bench: Bench, count: int, state: State) -> str:
    """Return the name of a new queue that holds `count` messages in this state."""
    holder = queue = await bench.queue(backoff={"base_ms": HOUR_MS, "max_ms": HOUR_MS})  # jitter spreads the retries
    if state == "dead":
        queue = await bench.queue(attempts_max=1, dead_letter_queue=holder)
    await bench.fill(queue, count, MESSAGE)
    left = 0 if state == "ready" else count
    while left:
        received = await bench.request("POST", f"/v1/queues/{queue}/receive", {"max": BATCH})
        receipts = [message["receipt"] for message in received["messages"]]
        await bench.request("POST", f"/v1/queues/{queue}/nack", {"receipts": receipts})
        left -= len(receipts)
    return holder


async def crowd(bench: Bench, count: int) -> list[str]:
    """Return the names of `count` queues, each with an owner and a message. The cases of a cluster share them."""
    names = [f"crowd-{number:06}" for number in range(len(bench.crowd), count)]

    async def create(on: Connection, at: int) -> None:
        await call(on, "PUT", f"/v1/queues/{names[at]}", {})
        await call(on, "PUT", f"/v1/owners/queue:{names[at]}", OWNER)
        await call(on, "POST", f"/v1/queues/{names[at]}/messages", MESSAGE)

    await bench.each(len(names), create)
    bench.crowd += names
    return bench.crowd[:count]


async def _viewing(bench: Bench, view: Callable[[], Awaitable[object]]) -> Rounds:
    while True:
        yield await bench.repeat(VIEWS, lambda *_: view(), 1)


# --- the command ---


async def command_on_queue(bench: Bench, count: int, *argv: str, queues: int = 0) -> Rounds:
    """Run a program `count` times. "QUEUE" among its arguments stands for an empty queue."""
    await crowd(bench, queues and bench.scaled(queues))
    queue = await bench.queue()
    argv = tuple(queue if word == "QUEUE" else word for word in argv)
    while True:
        yield await bench.repeat(count, lambda *_: bench.run(*argv), 1)


async def send_file(bench: Bench, rows: int) -> Rounds:
    file = bench.folder / f"{bench.new_name()}.csv"
    file.write_text(
        "order,customer,item\n" + "".join(f"o{row},c{row % 500},forty metres of rope\n" for row in range(rows))
    )
    flags = ("--file", file, "--format", "csv", "--group-from", "customer", "--key-from", "order")
    while True:
        yield await bench.measure(rows, bench.run(*COMMAND, "send", await bench.queue(), *flags))


async def send_rows(bench: Bench, rows: int) -> Rounds:
    """Send messages like those of `send_file`, in batches over HTTP."""

    async def work(path: str) -> None:
        for first in range(0, rows, BATCH):
            messages = [
                {"body": "m" * 65, "group": f"c{row % 500}", "key": f"o{row}"}
                for row in range(first, min(rows, first + BATCH))
            ]
            await bench.request("POST", path, {"messages": messages})

    while True:
        yield await bench.measure(rows, work(f"/v1/queues/{await bench.queue()}/messages"))


async def list_messages(bench: Bench, count: int, state: State, *flags: str) -> Rounds:
    queue = await backlog(bench, count, state)

    async def work() -> None:
        lines = (await bench.run(*COMMAND, "message", "list", queue, "--json", *flags)).count(b"\n")
        assert lines == count, f"{lines} of {count} messages were listed"

    while True:
        yield await bench.measure(count, work())


async def scan(bench: Bench, count: int, state: State = "ready") -> Rounds:
    """Read all messages of a queue, page by page."""
    queue = await backlog(bench, count, state)

    async def work() -> None:
        after = 0
        while page := (await bench.request("GET", f"/v1/queues/{queue}/messages?limit=1000&after={after}"))["messages"]:
            after = page[-1]["message_id"]

    while True:
        yield await bench.measure(count, work())


async def retry(bench: Bench, count: int, state: str) -> Rounds:
    """Retry all messages of a queue, which all wait for a retry, by selecting those in `state`."""

    async def work(path: str) -> None:
        page = await bench.request("POST", path, {"state": state})
        retried = sum(page["messages"].values())
        while page["cursor"]:
            page = await bench.request(
                "POST", path, {"state": state, "cursor": page["cursor"], "last_id": page["last_id"]}
            )
            retried += sum(page["messages"].values())
        assert retried == count, f"{retried} of {count} messages were retried"

    while True:
        yield await bench.measure(count, work(f"/v1/queues/{await backlog(bench, count, 'retrying')}/retry-matching"))


async def redrive(bench: Bench, count: int) -> Rounds:
    while True:
        queue = await backlog(bench, count, "dead")
        yield await bench.measure(count, bench.run(*COMMAND, "redrive", "start", queue, "--wait"))


async def redrive_dry_run(bench: Bench, count: int) -> Rounds:
    queue = await backlog(bench, count, "dead")
    while True:
        yield await bench.measure(count, bench.run(*COMMAND, "redrive", "start", queue, "--dry-run"))


async def dead_letter(bench: Bench, count: int) -> Rounds:
    """Send messages and move them to a dead-letter queue, in batches."""
    while True:
        yield await bench.measure(count, backlog(bench, count, "dead"))


async def apply(bench: Bench, queues: int) -> Rounds:
    while True:
        name = bench.new_name()
        file = bench.folder / f"{name}.toml"
        tables = "".join(f'[queues.{name}-{number}]\nlease = "2m"\n' for number in range(queues))
        file.write_text(f'scope = ["{name}-*"]\n{tables}')
        yield await bench.measure(queues, bench.run(*COMMAND, "apply", file, "--yes"))


async def create_queues(bench: Bench, queues: int) -> Rounds:
    """Create queues and record their owners, one at a time."""

    async def create(on: Connection, _: int) -> None:
        name = bench.new_name()
        await call(on, "PUT", f"/v1/queues/{name}", {"lease_ms": 120_000})
        await call(on, "PUT", f"/v1/owners/queue:{name}", OWNER)

    while True:
        yield await bench.repeat(queues, create, 1)


# --- among many queues ---


async def preview_topic_deletion(bench: Bench, subscriptions: int, *, only_lists: bool = False) -> Rounds:
    topic = await topic_of(bench, [{"queue": name} for name in await crowd(bench, subscriptions)])
    method, rest = ("GET", "/subscriptions") if only_lists else ("DELETE", "?dry_run=true")
    async for cost in _viewing(bench, lambda: bench.request(method, f"/v1/topics/{topic}{rest}")):
        yield cost


async def record_owners(bench: Bench, queues: int, *, of_last: bool) -> Rounds:
    names = sorted(await crowd(bench, queues), reverse=of_last)[: max(1, queues // 20)]
    while True:
        yield await bench.repeat(
            bench.scaled(200), lambda on, at: call(on, "PUT", f"/v1/owners/queue:{names[at % len(names)]}", OWNER), 8
        )


async def delete_among_workflows(bench: Bench, queues: int) -> Rounds:
    """Create a queue, preview its deletion and delete it, while each of many other queues has a workflow."""
    names = await crowd(bench, queues)
    flow = {"nodes": [{"message": MESSAGE}]}
    await bench.each(queues, lambda on, at: call(on, "POST", f"/v1/queues/{names[at]}/workflows/{names[at]}", flow))

    async def work(on: Connection, _: int) -> None:
        path = f"/v1/queues/{bench.new_name()}"
        await call(on, "PUT", path, {})
        await call(on, "DELETE", f"{path}?dry_run=true")
        await call(on, "DELETE", path)

    while True:
        yield await bench.repeat(bench.scaled(20), work, 1)


async def list_queues(bench: Bench, queues: int) -> Rounds:
    await crowd(bench, queues)

    async def view() -> None:
        after = ""
        while page := (await bench.request("GET", f"/v1/queues?after={after}"))["queues"]:
            after = page[-1]["queue"]

    async for cost in _viewing(bench, view):
        yield cost


async def page_among_queues(bench: Bench, queues: int, path: str) -> Rounds:
    await crowd(bench, queues)
    async for cost in _viewing(bench, lambda: bench.page(path)):
        yield cost


# --- the console ---


async def dead_letters_page(bench: Bench, count: int) -> Rounds:
    queue = await backlog(bench, count, "dead")
    async for cost in _viewing(bench, lambda: bench.page(f"/console/dead-letters/{queue}")):
        yield cost


async def search_inside(bench: Bench, queues: int, *, in_console: bool) -> Rounds:
    """Search all queues for a text that no name and no message contains."""
    names = await crowd(bench, queues)

    async def search(on: Connection, at: int) -> None:
        await call(on, "GET", f"/v1/search?text=anchor&queue={names[at]}")

    while True:
        work = bench.page("/console/search?text=anchor") if in_console else bench.each(queues, search, 1)
        yield await bench.measure(1, work)


async def send_form(bench: Bench, count: int, *, is_submitted: bool) -> Rounds:
    """Open the form, send a message with it or with the API, and load the message's page."""
    queue = await bench.queue()
    path = f"/console/queues/{queue}"

    async def work(*_: object) -> None:
        form = Page(200, {}, await bench.page(f"{path}/send"), f"{path}/send")
        if is_submitted:
            fields = button(form, "Send", body="rope").fields
            headers = {"Sec-Fetch-Site": "same-origin"}
            async with bench.cluster.http.post(f"{bench.url}{path}/send", data=fields, headers=headers) as response:
                assert "/messages/" in response.url.path, await response.text()
                await response.read()
        else:
            [sent] = (await bench.request("POST", f"/v1/queues/{queue}/messages", {"body": "rope"}))["messages"]
            await bench.page(f"{path}/messages/{sent['message_id']}")

    while True:
        yield await bench.repeat(count, work, 1)
