"""The relay's statements must not read a whole backlog, whichever statistics PostgreSQL has about the table."""

import pytest

from tests.outbox.shop import only_postgres
from trimaran.outbox.relay import open_database
from trimaran.outbox.store import Store

pytestmark = pytest.mark.extended

BACKLOG = 20_000


def rows_read(plan):
    own = (plan["Actual Rows"] + plan.get("Rows Removed by Filter", 0)) * plan["Actual Loops"]
    return max([own, *map(rows_read, plan.get("Plans", ()))])


@only_postgres
@pytest.mark.parametrize("analyzed_at", [None, 0, 3, BACKLOG])
async def test_outbox_statements_read_only_the_rows_that_they_need(shop, analyzed_at):
    def fill(count):
        for name in "ab":
            rows = f"SELECT n, n, 'queues/{name}', repeat('x', 200) FROM generate_series(1, {count}) AS n"
            shop.sql(f"INSERT INTO trimaran_outbox (uuid, message_group, destination, message) {rows}")

    shop.sql("ALTER TABLE trimaran_outbox SET (autovacuum_enabled = false)")
    if analyzed_at is not None:
        fill(analyzed_at)
        shop.sql("ANALYZE trimaran_outbox")
    fill(BACKLOG - (analyzed_at or 0))
    database, read = open_database(shop.url), {}
    execute = database.execute

    def explained(sql, parameters):
        read[sql, str(parameters)] = rows_read(
            execute(f"EXPLAIN (ANALYZE, FORMAT JSON) {sql}", parameters)[0][0][0]["Plan"]
        )
        return execute(sql, parameters)

    store = Store(database)
    claim, _ = await store.claim("queues/b")
    database.execute = explained
    assert await store.destinations() == ["queues/a", "queues/b"]
    await store.lag()
    await store.sendable("queues/b", 1)
    ids = [row_id for row_id, _ in await store.sendable("queues/b", 1000)][:20]
    shop.sql("UPDATE trimaran_outbox SET error = 'parked' WHERE id > 25000")
    assert len(await store.sendable("queues/b", 1000)) == 1000
    assert len(await store.read("queues/b", ids)) == 20
    await store.delete(claim, ids)
    await store.close()
    assert {statement: count for statement, count in read.items() if count > 1000} == {}
