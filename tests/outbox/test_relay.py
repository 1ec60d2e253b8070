"""The relay's rules: order, parked rows, waiting destinations and lag."""

import asyncio
import json
import time
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from tests.client.test_nodes import other_server
from tests.outbox.shop import Shop, bodies, only_postgres, only_sqlite, running, stored, until
from trimaran import Full, NotFound, TrimaranError, Unavailable
from trimaran.outbox import Relay, sender
from trimaran.outbox.relay import _Destination, open_database
from trimaran.outbox.store import Store
from trimaran.tasks import App

pytestmark = pytest.mark.slow


def numbers(count):
    return [str(number) for number in range(count)]


def insert(shop, **columns):
    """Insert a row as a program in another language would."""
    columns = {"uuid": "u", "destination": "queues/orders", "message": '{"body": "x"}'} | columns
    shop.sql(f"INSERT INTO trimaran_outbox ({', '.join(columns)}) VALUES (:{', :'.join(columns)})", **columns)


@pytest.mark.parametrize("count", [39, 40, 41, 95])
async def test_outbox_keeps_the_order_across_batches_and_turns(shop, client, monkeypatch, count):
    monkeypatch.setattr(sender, "BATCH_ROWS_MAX", 2)
    shop.send(numbers(count))
    assert await Relay(shop.url, client.url).drain() == count
    assert await bodies(client) == numbers(count)


@only_postgres
async def test_outbox_sends_a_row_that_commits_after_one_with_a_higher_id(shop, client):
    async with running(Relay(shop.url, client.url)):
        with shop.transaction() as slow:
            slow.send("orders", "late")
            shop.send(["early"])
            await shop.until_rows(0)
        shop.send(["after the late one"])
        await shop.until_rows(0)
    assert await bodies(client) == ["early", "late", "after the late one"]


async def test_outbox_parked_row_blocks_only_its_group(shop, client):
    await client.queue("orders").create(body_bytes_max=1024)
    await client.queue("mails").create()
    large = "x" * 1025
    shop.send(["a1", large, "a2"], group="a")
    shop.send([large, *numbers(50)])
    shop.send(["b1"], group="b")
    shop.send(["mail"], "mails", group="a")
    await Relay(shop.url, client.url).drain()
    assert (await bodies(client), await bodies(client, "mails")) == (["a1", *numbers(50), "b1"], ["mail"])
    assert ["body_bytes_max" in error for error in shop.errors()] == [True, True]
    assert shop.count() == 3


@pytest.mark.extended
async def test_outbox_parks_malformed_rows_with_their_causes(shop, client):
    cases = [
        ({"message": ""}, "must be JSON objects"),
        ({"message": '{"body": "a"}, {"body": "b"}'}, "must be JSON objects"),
        ({"message": '{"body": "a", "attributes": null}'}, "must be JSON objects"),
        ({"message": '{"body_json": ' + "[" * 10**6 + "]" * 10**6 + "}"}, "must be JSON objects"),
        ({"message": "{}"}, "needs a body"),
        ({"message": '{"body": "a", "col\\u0000our": 1}'}, "unknown field"),
        ({"message": '{"body": "' + "x" * 8 * 2**20 + '"}'}, "more than 8,388,608 bytes"),
        ({"format": 2}, "Upgrade the relay"),
        ({"message_group": "é" * 65}, "group"),
        ({"destination": "orders"}, "queues/NAME"),
        ({"destination": "queues/orders/purge?"}, "queues/NAME"),
        ({"destination": "queues/new", "queue_settings": '{"colour": 1}'}, "colour"),
    ]
    for columns, _ in cases:
        insert(shop, **columns)
    insert(shop, message='{"body_json": 0.10000000000000000001}', uuid="last")
    await Relay(shop.url, client.url).drain()
    for error, (_, cause) in zip(shop.errors(), cases, strict=True):
        assert cause in error
    (message,) = await stored(client)
    assert (message["body"], message["attributes"]) == (
        "0.10000000000000000001",
        {"outbox-id": "last", "content-type": "application/json"},
    )


@pytest.mark.extended
async def test_outbox_fills_a_queue_that_is_smaller_than_a_batch(shop, client):
    await client.queue("orders").create(messages_max=7)
    shop.send(numbers(10))
    with pytest.raises(Full):
        await Relay(shop.url, client.url).drain()
    assert (await bodies(client), shop.errors()) == (numbers(7), [])
    await client.queue("orders").purge()
    await Relay(shop.url, client.url).drain()
    assert await bodies(client) == ["7", "8", "9"]


@only_sqlite
async def test_outbox_parks_a_row_that_exceeds_the_whole_queue(shop, client):
    await client.queue("orders").create(bytes_max=5000)
    shop.send(["a" * 5001, "b" * 3000, "c" * 3000])
    with pytest.raises(Full):
        await Relay(shop.url, client.url).drain()
    assert (await bodies(client), shop.count()) == (["b" * 3000], 2)
    assert ["bytes_max is 5000" in error for error in shop.errors()] == [True]


async def test_outbox_missing_queue_delays_no_other_and_shows_as_lag(shop, client, caplog):
    insert(shop, message="", created_at="1991-01-01 00:00:00", error="parked")
    insert(shop, destination="queues/missing", created_at="2021-01-01 00:00:00")
    shop.send(["sloop"])
    async with running(Relay(shop.url, client.url)) as relay:
        await shop.until_rows(2)
        await until(lambda: "no such queue" in caplog.text and relay.lag, "the relay reports the queue")
        since_2021_s = time.time() - datetime(2021, 1, 1, tzinfo=UTC).timestamp()
        assert relay.lag == (pytest.approx(since_2021_s, abs=24 * 3600), 1)
        await client.queue("missing").create()
        await shop.until_rows(1)
    assert (await bodies(client), await bodies(client, "missing")) == (["sloop"], ["x"])


@only_sqlite
async def test_outbox_hanging_destination_keeps_its_claim_and_delays_no_other(shop, monkeypatch):
    monkeypatch.setattr(sender, "RENEW_S", 0.01)
    has_arrived, may_respond = asyncio.Event(), asyncio.Event()

    async def node(request):
        if "slow" in request.path:
            has_arrived.set()
            await may_respond.wait()
        return web.json_response({"messages": [{"message_id": 1}]})

    shop.send(["x"], "slow")
    async with other_server(node) as url, running(Relay(shop.url, url)):
        await has_arrived.wait()
        shop.send(["x"])
        await shop.until_rows(1)
        token = shop.sql("SELECT token FROM trimaran_outbox_claim WHERE destination = 'queues/slow'")
        shop.expire_claims()
        renewed = "SELECT token FROM trimaran_outbox_claim WHERE destination = 'queues/slow' AND claimed_at > '2002-01'"
        await until(lambda: shop.sql(renewed), "the claim is renewed")
        assert shop.sql(renewed) == token, "it was not claimed again after a timeout"
        assert await Relay(shop.url, url).drain() == 0
        may_respond.set()
        await shop.until_rows(0)


@only_sqlite
@pytest.mark.parametrize(
    ("status", "body"),
    [(200, ""), (200, "{}"), (200, "<html>"), (302, ""), (400, "no"), (403, ""), (500, ""), (507, "")],
)
async def test_outbox_keeps_a_batch_and_its_key_unless_a_node_confirms_or_rejects_it(shop, status, body):
    requests = []

    async def proxy(request):
        requests.append((request.headers["Idempotency-Key"], await request.read()))
        return web.Response(status=status, text=body)

    async with other_server(proxy) as url:
        for _ in range(2):
            shop.send(["a", "b"])
            with pytest.raises(TrimaranError):
                await Relay(shop.url, url).drain()
    assert requests == [requests[0]] * 2
    assert (shop.count(), shop.errors()) == (4, [])


@only_sqlite
async def test_outbox_relay_without_a_node_yields_to_another(shop, client):
    shop.send(["sloop"])
    with pytest.raises(Unavailable):
        await Relay(shop.url, "http://127.0.0.1:1").drain()
    assert await Relay(shop.url, client.url).drain() == 1


async def test_outbox_follows_an_operators_correction_of_a_destination(shop, client):
    shop.send(["sloop"], "boats")
    with pytest.raises(NotFound):
        await Relay(shop.url, client.url).drain()
    shop.sql("UPDATE trimaran_outbox SET destination = 'queues/orders'")
    await client.queue("boats").create()
    shop.send(["yawl"], "boats")
    await Relay(shop.url, client.url).drain()
    assert (await bodies(client), await bodies(client, "boats")) == (["sloop"], ["yawl"])


@only_sqlite
async def test_outbox_polling_behind_a_parked_row_only_reads(shop, client):
    insert(shop, message_group="a", error="parked")
    shop.send(["blocked"], group="a")
    read_only = open_database(shop.url.replace("sqlite:///", "sqlite:///file:") + "?mode=ro&uri=true")
    assert await Relay(read_only, client.url).drain() == 0


async def test_outbox_relay_waits_for_the_migration(database_url, client, caplog):
    async with running(Relay(database_url, client.url)) as relay:
        await until(lambda: "add outbox_table(metadata)" in caplog.text, "the relay names the remedy")
        assert relay.lag is None
        shop = Shop(database_url)
        shop.send(["sloop"])
        await shop.until_rows(0)
    shop.engine.dispose()


async def test_outbox_starts_a_workflow_with_its_last_part_and_parks_only_a_rejected_one(shop, client, monkeypatch):
    monkeypatch.setattr("trimaran.tasks.workflows.plan.PART_NODES_MAX", 2)
    app = App(queues={"small": {"body_bytes_max": 1024}})
    echo = app.task(name="echo", queue="small")(lambda text: text)

    def commit():
        with shop.transaction() as outbox:
            for texts in (["a", "x" * 1024, "a"], ["b"] * 3):
                outbox.enqueue(app.group(map(echo.bind, texts)).then(echo.using(queue="last")))

    async def state():
        await Relay(shop.url, client.url).drain(["last"])
        await client.advance_time(3600)
        listed = (await client.request("GET", "/v1/queues/last/workflows"))["workflows"]
        return shop.count(), [each["status"] for each in listed], len(await bodies(client, "small"))

    await asyncio.to_thread(commit)
    assert await state() == (2, ["running", "uploading"], 3)
    await client.queue("small").create(body_bytes_max=2048)
    shop.sql("UPDATE trimaran_outbox SET error = NULL")
    assert await state() == (0, ["running", "running"], 6)


@pytest.mark.parametrize(
    ("count", "error", "backoff_s"),
    [(1, NotFound(404, {}), 2), (1000, NotFound(404, {}), 20), (1000, Unavailable("down", "not_done"), 2)],
)
async def test_outbox_backs_off_further_if_many_destinations_are_rejected(tmp_path, count, error, backoff_s):
    relay = Relay(f"sqlite:///{tmp_path}/unused.db", "http://127.0.0.1:1")
    destination = _Destination(AsyncMock(sent=0, destination=0, take_turn=AsyncMock(side_effect=error)))
    relay._destinations = dict.fromkeys(range(count), destination)
    for _ in range(12):
        relay._turns[0] = None
        await relay._serve(destination)
    assert destination.backoff_s == backoff_s


@pytest.mark.parametrize(("ids", "discarded"), [([1, 4], [1, 2, 4]), ([2, 4], [4]), (None, [1, 2, 4])])
async def test_outbox_discards_all_parts_of_a_workflow_but_not_the_rest_of_a_group(shop, ids, discarded):
    for kind in ("workflows", "queues"):
        for group, error in (("a", "rejected"), ("a", None), ("b", None)):
            insert(shop, destination=f"{kind}/orders", message_group=group, error=error)
    store = Store(open_database(shop.url))
    assert await store.discard(ids) == discarded
    await store.close()
    assert shop.count() == 6 - len(discarded)


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["queues/videos", "quotas/videos"])
async def test_outbox_full_queue_holds_back_only_the_workflows_that_use_it(shop, client, monkeypatch, limit):
    monkeypatch.setattr(sender, "TURN_BATCHES", 2)
    app = App()
    echo = app.task(name="echo")(lambda value: value)
    videos = await client.queue("videos").create()
    await videos.send("x" * 100_000)
    await client.request("PUT", f"/v1/{limit}", {"messages_max": 1} if "queues" in limit else {"stored_bytes": 100_000})

    def commit():
        with shop.transaction() as outbox:
            for number, queue in enumerate(["videos", "orders"] * 3 + ["orders"] * 2):
                outbox.enqueue(app.chain(echo.using(queue=queue).bind(number), echo))

    async def started(queue):
        return [json.loads(body)["arguments"]["value"] for body in await bodies(client, queue)]

    await asyncio.to_thread(commit)
    with pytest.raises(Full):
        await Relay(shop.url, client.url).drain()
    assert (await started("orders"), shop.count(), shop.errors()) == ([1, 3, 5, 6, 7], 3, [])
    assert "videos" in shop.sql("SELECT error FROM trimaran_outbox_claim")[0]
    await videos.delete()
    assert await Relay(shop.url, client.url).drain() == 3
    assert await started("videos") == [0, 2, 4]
