"""An application's database with an outbox, and helpers that watch its relay."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager

import pytest
from sqlalchemy import MetaData, create_engine, text

from tests.waiting import eventually
from trimaran.outbox.sqlalchemy import Outbox, outbox_table

POSTGRES = pytest.param("postgresql", marks=pytest.mark.needs("postgres"))
only_postgres = pytest.mark.parametrize("database_url", [POSTGRES], indirect=True)
only_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
TRIMARAN = (sys.executable, "-m", "trimaran.cli.main")


class Shop:
    def __init__(self, url):
        self.url, self.engine = url, create_engine(url, pool_pre_ping=True)
        outbox_table(MetaData()).metadata.create_all(self.engine)

    @contextmanager
    def transaction(self, **options):
        with self.engine.begin() as connection:
            yield Outbox(connection, **options)

    def send(self, bodies, queue="orders", **options):
        with self.transaction() as outbox:
            return [outbox.send(queue, body, **options) for body in bodies]

    def sql(self, statement, **parameters):
        with self.engine.begin() as connection:
            result = connection.execute(text(statement), parameters)
            return result.scalars().all() if result.returns_rows else None

    def count(self):
        return self.sql("SELECT count(*) FROM trimaran_outbox")[0]

    def errors(self):
        return self.sql("SELECT error FROM trimaran_outbox WHERE error IS NOT NULL ORDER BY id")

    def expire_claims(self):
        self.sql("UPDATE trimaran_outbox_claim SET claimed_at = '2001-01-01 00:00:00'")

    async def until_rows(self, count):
        await until(lambda: self.count() == count, f"the outbox has {count} rows")


async def until(condition, description):
    return await eventually(lambda: asyncio.to_thread(condition), description)


async def stored(client, queue="orders"):
    found = []
    while page := await client.queue(queue).peek(after=found[-1]["message_id"] if found else 0):
        found += page
    return found


async def bodies(client, queue="orders"):
    return [each["body"] for each in await stored(client, queue)]


@asynccontextmanager
async def running(relay):
    task = asyncio.create_task(relay.run())
    try:
        yield relay
    finally:
        relay.stop()
        await task


@contextmanager
def started(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()
