"""The outbox when relays, the database and nodes fail."""

import asyncio
import itertools
import os
import random
import signal
import sys
from contextlib import ExitStack
from subprocess import PIPE, Popen
from threading import Event

import pytest
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from tests.outbox.postgres import PgBouncer
from tests.outbox.shop import TRIMARAN, bodies, only_postgres, only_sqlite, started, until
from tests.processes.nodes import Cluster
from trimaran import AsyncClient
from trimaran.outbox import DatabaseError, Relay
from trimaran.outbox.relay import open_database
from trimaran.outbox.sqlalchemy import Outbox
from trimaran.outbox.store import ClaimLost, Store

pytestmark = pytest.mark.slow


@only_postgres
@pytest.mark.processes
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "suspended"])
async def test_outbox_sends_each_row_once_if_the_relay_is_interrupted_at_any_step(shop, client, number):
    orders = await client.queue("orders").create(body_bytes_max=1024)
    command = (sys.executable, "-m", "tests.outbox.interrupted_relay", shop.url, client.url)
    with Popen(command, stdin=PIPE, stdout=PIPE, bufsize=0) as relays:  # noqa: ASYNC220

        async def ask(line):
            relays.stdin.write(f"{line}\n".encode())
            return (await asyncio.to_thread(relays.stdout.readline)).decode().strip()

        for step in itertools.count():
            shop.send(["1", "2"])
            shop.send(["x" * 1025, "blocked"], group="a")
            shop.send(["3"])
            if (result := await ask(f"{step} {number}")) == "0":
                break
            assert result in ("-9", "suspended")
            shop.send(["4"])
            shop.expire_claims()
            await Relay(shop.engine, client.url).drain()
            if result == "suspended":
                assert await ask("continue") == "0"
            assert (await bodies(client), shop.count(), len(shop.errors())) == (["1", "2", "3", "4"], 2, 1), step
            await orders.purge()
            shop.sql("DELETE FROM trimaran_outbox")
    assert step > 40


async def test_outbox_lost_claim_changes_nothing(shop):
    shop.send(["sloop"])
    store = Store(open_database(shop.url))
    lost, _ = await store.claim("queues/orders")
    batch = await store.open_batch(lost, [1])
    assert await store.claim("queues/orders") is None
    shop.expire_claims()
    claim, left_open = await store.claim("queues/orders")
    assert left_open == batch
    for change in (store.renew(lost), store.open_batch(lost, []), store.park(lost, 1, "x"), store.suspend(lost, "x")):
        with pytest.raises(ClaimLost):
            await change
    await store.delete(lost, [1])
    await store.release(lost)
    assert (shop.count(), shop.errors(), shop.sql("SELECT token FROM trimaran_outbox_claim")) == (1, [], [claim.token])
    await store.close()


async def send_without_deleting(shop, client):
    database = open_database(shop.url)
    execute = database.execute
    database.execute = lambda sql, parameters: execute(sql.replace("DELETE", "FAIL"), parameters)
    with pytest.raises(DatabaseError):
        await Relay(database, client.url).drain()
    shop.expire_claims()


@only_postgres
async def test_outbox_sends_new_rows_that_reuse_the_ids_of_an_open_batch(shop, client):
    shop.send(["old"])
    await send_without_deleting(shop, client)
    shop.sql("TRUNCATE trimaran_outbox RESTART IDENTITY")
    shop.send(["new"])
    await Relay(shop.url, client.url).drain()
    assert await bodies(client) == ["old", "new"]


@only_sqlite
async def test_outbox_deletes_a_batch_that_was_sent_in_another_encoding(shop, client):
    shop.send(["a"])
    await send_without_deleting(shop, client)
    shop.sql("UPDATE trimaran_outbox SET message = :message", message='{"body": "\\u0061"}')
    await Relay(shop.url, client.url).drain()
    assert (await bodies(client), shop.count()) == (["a"], 0)


@only_postgres
async def test_outbox_sends_no_duplicate_if_postgres_crashes_right_after_a_delete(shop, postgres, client):
    """Behind a pooler, a relay does not notice a crash between two statements, and closes its batch afterwards."""
    shop.send(["a", "b"])
    database = open_database(shop.url)
    execute, writer = database.execute, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'"
    (writer_pid,) = shop.sql(writer)

    def crash_after_delete(sql, parameters):
        if not sql.startswith("DELETE FROM trimaran_outbox WHERE"):
            return execute(sql, parameters)
        os.kill(writer_pid, signal.SIGSTOP)  # or it might flush a commit that did not wait for the disk
        try:
            return execute(sql, parameters)
        finally:
            os.kill(writer_pid, signal.SIGKILL)
            postgres.crash()
            postgres.start()
            database.close()
            shop.engine.dispose()

    database.execute = crash_after_delete
    assert await Relay(database, client.url).drain() == 2
    assert shop.sql(writer) != [writer_pid]
    await Relay(shop.url, client.url).drain()
    assert await bodies(client) == ["a", "b"]


def write_orders(shop, seed, stop):
    """Number each customer's orders under a row lock, and roll some of them back."""
    rng = random.Random(seed)
    while not stop.wait(0.02):
        customer = rng.randrange(4)
        try:
            with shop.engine.connect() as connection:
                update = f"UPDATE customers SET orders = orders + 1 WHERE id = {customer} RETURNING orders"
                Outbox(connection).send("orders", f"{customer} {connection.scalar(text(update))}", group=str(customer))
                connection.commit() if rng.random() < 0.8 else connection.rollback()
        except DBAPIError:
            continue


@only_postgres
@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.needs("pgbouncer")
async def test_outbox_matches_the_database_after_crashes_of_relays_postgres_and_nodes(shop, postgres, tmp_path):
    shop.sql("CREATE TABLE customers AS SELECT generate_series(0, 3) AS id, 0 AS orders")

    async def progress():
        query = "SELECT sum(orders) - (SELECT count(*) FROM trimaran_outbox) FROM customers"
        (relayed,) = shop.sql(query)
        await until(lambda: shop.sql(query)[0] > relayed + 30, "rows are relayed")

    async with Cluster(tmp_path) as cluster, AsyncClient(",".join(n.url for n in cluster.nodes.values())) as client:
        await client.queue("orders").create(fifo=True)
        with PgBouncer(postgres) as pooler, ExitStack() as stack:
            command = (*TRIMARAN, "outbox", "relay", "--database", pooler.url(shop.engine.url.database))
            relays = [stack.enter_context(started(*command, "--url", ",".join(client.nodes.urls))) for _ in range(3)]
            stack.callback((stop := Event()).set)
            writers = asyncio.gather(*(asyncio.to_thread(write_orders, shop, seed, stop) for seed in range(3)))
            await progress()
            cluster.nodes[await cluster.leader()].kill()
            relays[0].kill()
            await progress()
            relays[1].send_signal(signal.SIGSTOP)
            postgres.crash()
            postgres.start()
            await progress()
            relays[1].send_signal(signal.SIGCONT)
            for node in cluster.nodes.values():
                node.kill()
            backlog = shop.count()
            await until(lambda: shop.count() > backlog + 50, "commits continue without a cluster")
            for node in cluster.nodes.values():
                node.start()
            await progress()
            stop.set()
            await writers
            await shop.until_rows(0)
        received = [body.split() for body in await bodies(client)]
    for customer, orders in enumerate(shop.sql("SELECT orders FROM customers ORDER BY id")):
        assert [int(number) for each, number in received if each == str(customer)] == list(range(1, orders + 1))
