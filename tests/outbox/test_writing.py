"""The application's side of the outbox, with SQLAlchemy."""

import asyncio
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta

import pytest
from opentelemetry import trace
from sqlalchemy import ForeignKey, __version__, create_engine, event, make_url
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship, scoped_session, sessionmaker

from tests.client.odd_values import PLAIN, has_only, values
from tests.outbox.shop import bodies, only_postgres, only_sqlite, stored
from trimaran.api.gateway.message_format import ATTRIBUTES_MAX
from trimaran.outbox import AsyncOutboxJob, OutboxJob, Relay, rows
from trimaran.outbox.sqlalchemy import AsyncOutbox, Outbox
from trimaran.storage import limits
from trimaran.tasks import App
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
app = App("http://127.0.0.1:1", queues={"tasks": {"attempts_max": 7}})


@app.task
def double(number: int) -> int:
    return 2 * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


class Base(DeclarativeBase):
    pass


class Boat(Base):
    __tablename__ = "boats"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(default="")


class Survey(Base):
    __tablename__ = "surveys"
    id: Mapped[int] = mapped_column(primary_key=True)
    job: Mapped[str]
    boat_id: Mapped[int] = mapped_column(ForeignKey("boats.id"))
    boat: Mapped[Boat] = relationship(backref="surveys")


@pytest.mark.extended
async def test_outbox_sends_only_what_commits(shop, client):
    with Session(shop.engine) as session:
        outbox = Outbox(session)
        outbox.send("orders", "rolled back")
        session.rollback()
        outbox.send("orders", "first")
        savepoint = session.begin_nested()
        outbox.send("orders", "rolled back to the savepoint")
        savepoint.rollback()
        outbox.send("orders", "second")
        assert await Relay(shop.url, client.url).drain() == 0
        session.commit()
    assert await Relay(shop.url, client.url).drain() == 2
    assert await bodies(client) == ["first", "second"]
    assert (shop.count(), shop.sql("SELECT destination FROM trimaran_outbox_claim")) == (0, [])


@only_sqlite
async def test_outbox_message_carries_the_span_of_its_insert(shop, client):
    def span(number):
        return trace.use_span(trace.NonRecordingSpan(trace.SpanContext(number, 7, False)))

    with Session(shop.engine) as session, session.begin():
        Outbox(session).send("orders", "x")
        with span(1):
            for count in (rows.ATTRIBUTES_MAX - 1, rows.ATTRIBUTES_MAX):
                Outbox(session).send("orders", "x", attributes={f"a{number}": 1 for number in range(count)})
    with span(2):
        assert await Relay(shop.url, client.url).drain() == 3
    parents = [message["attributes"].get("traceparent") for message in await client.queue("orders").peek()]
    assert parents == [None, f"00-{1:032x}-{7:016x}-00", None]


@pytest.mark.extended
async def test_outbox_messages_arrive_like_those_of_the_client(shop, client):
    attributes = {"text": "\0é:%s", "bytes": b"\xff", "none": b"", "int": 2**63 - 1, "float": 0.1, "bool": False}
    cases = [(body, {}) for body in ("", b"", "\0", b"\0", "\0" * MIB, b"\xff" * MIB, "⛵'\\", {"id": 7}, None)]
    cases += [("x", {"attributes": attributes, "group": "é" * 64, "key": "k" * 200, "priority": 9, "dedup_id": "d"})]
    cases += [("x", {"attributes": {f"a{number}": number for number in range(rows.ATTRIBUTES_MAX)}})]
    await client.queue("orders").create(body_bytes_max=MIB)
    direct = await client.queue("direct").create(body_bytes_max=MIB)
    ids = []
    for body, options in cases:
        await direct.send(body, **options)
        ids += shop.send([body], **options)
    await Relay(shop.url, client.url).drain()
    assert shop.errors() == []
    relayed, expected = await stored(client), await stored(client, "direct")
    assert [each["attributes"].pop("outbox-id") for each in relayed] == ids
    assert [each | {"timestamp": 0} for each in relayed] == [each | {"timestamp": 0} for each in expected]


@only_sqlite
async def test_outbox_delay_counts_from_the_insert(shop, client):
    await client.queue("orders").create(delay=900)
    for delay in (0, 600, timedelta(days=1)):
        shop.send(["x"], delay=delay)
    await client.advance_time(3600)
    await Relay(shop.url, client.url).drain()
    assert [each["state"] for each in await stored(client)] == ["ready", "ready", "delayed"]


@only_sqlite
async def test_outbox_publishes_with_routing_keys(shop, client):
    await (await client.topic("orders").create()).subscribe(client.queue("orders"), pattern="boats.*")
    with shop.transaction() as outbox:
        outbox.publish("orders", "sloop", routing_key="boats.new")
        outbox.publish("orders", "van", routing_key="cars.new")
    assert await Relay(shop.url, client.url).drain() == 2
    assert await bodies(client) == ["sloop"]


@only_sqlite
@pytest.mark.parametrize(("dedup", "copies"), [(False, 2), (True, 1)])
async def test_outbox_dedup_absorbs_a_restored_row(shop, client, dedup, copies):
    await client.queue("orders").create(dedup_window=3600)
    with shop.transaction(dedup=dedup) as outbox:
        outbox.send("orders", "sloop")
    shop.sql("CREATE TABLE backup AS SELECT * FROM trimaran_outbox")
    await Relay(shop.url, client.url).drain()
    shop.sql("INSERT INTO trimaran_outbox SELECT * FROM backup")
    await Relay(shop.url, client.url).drain()
    assert await bodies(client) == ["sloop"] * copies


@only_sqlite
@pytest.mark.parametrize(
    ("arguments", "kind", "cause"),
    [
        ({"queue": "../keys"}, ValueError, "not a valid name"),
        ({"queue": ""}, ValueError, "not a valid name"),
        ({"queue": None}, TypeError, "name of the queue"),
        ({"body": "é" * (MIB // 2) + "x"}, ValueError, "1,048,577 bytes"),
        ({"body": "\ud800"}, TypeError, "nothing was inserted"),
        ({"body": object()}, TypeError, "not JSON serializable"),
        ({"priority": 10}, ValueError, "priority"),
        ({"delay": -1}, ValueError, "delay"),
        ({"delay": 1, "at": datetime.now(UTC)}, ValueError, "either delay or at"),
        ({"group": ""}, ValueError, "1 to 128 bytes"),
        ({"group": 7}, ValueError, "group"),
        ({"group": "a\0"}, ValueError, "NUL"),
        ({"unique": True}, ValueError, "needs a key"),
        ({"attributes": {"a": float("nan")}}, ValueError, "finite"),
        ({"attributes": {"a": None}}, ValueError, "attribute 'a'"),
        ({"attributes": dict.fromkeys(map(str, range(64)), 1)}, ValueError, "63"),
        ({"idempotency_key": "k"}, TypeError, "idempotency_key"),
    ],
)
def test_outbox_rejects_a_bad_message_before_the_insert(shop, arguments, kind, cause):
    with shop.transaction() as outbox, pytest.raises(kind, match=cause):
        outbox.send(**{"queue": "orders", "body": "x"} | arguments)
    assert shop.count() == 0


def test_outbox_limits_are_those_of_the_cluster():
    assert (ATTRIBUTES_MAX - 1, limits.HOLD_MS_MAX) == (rows.ATTRIBUTES_MAX, rows.HOLD_MS_MAX)
    assert list(rows.TEXT_BYTES_MAX.values()) == [limits.GROUP_BYTES_MAX, limits.KEY_BYTES_MAX, limits.DEDUP_BYTES_MAX]


def test_outbox_refuses_a_session_whose_insert_would_not_run():
    for kind, session in ((Outbox, AsyncSession()), (AsyncOutbox, Session()), (Outbox, create_engine("sqlite://"))):
        with pytest.raises(TypeError, match=f"not {type(session).__name__}"):
            kind(session)


@only_sqlite
def test_outbox_runs_tasks_and_workflows_that_were_committed_without_a_cluster(shop):
    with shop.transaction() as outbox:
        job = outbox.enqueue(double.bind(7))
        chain = outbox.enqueue(app.chain(double.bind(1), double))
        group = outbox.enqueue(app.group(map(double.bind, range(3))).then(total))
        keyed = outbox.enqueue(double.using(key="own").bind(5))
        repeats = [outbox.enqueue(double.using(dedup_id="once").bind(6)) for _ in range(2)]
    with InMemoryCluster(app) as client:
        with pytest.raises(TimeoutError, match="check that its transaction has committed"):
            job.result(timeout=0)
        asyncio.run(Relay(shop.engine, client.url).drain())
        assert [each.result(timeout=60) for each in (job, chain, group)] == [14, 4, 6]
        assert OutboxJob.of(double, job.id).relayed(0).status() == "succeeded"
        assert app.workflow(group.id).result(timeout=0) == 6
        assert int(client.queue("tasks").wait_for(key="own", timeout=60)["note"]) == 10
        for handle in (keyed, *repeats):
            with pytest.raises(ValueError, match="its own key or dedup_id"):
                handle.result(timeout=0)


@only_sqlite
def test_outbox_row_stays_in_the_relays_schema_if_the_session_translates_schemas(shop):
    with Session(shop.engine.execution_options(schema_translate_map={None: "tenant"})) as session, session.begin():
        Outbox(session).send("orders", "sloop")
        Outbox(session.connection()).send("orders", "yawl")
    assert shop.count() == 2


async def test_outbox_creates_a_task_queue_with_the_settings_of_its_application(shop, client):
    with shop.transaction() as outbox:
        outbox.enqueue(double.bind(7))
    await Relay(shop.url, client.url).drain()
    info = await client.queue("tasks").info()
    assert (info["ready"], info["settings"]["attempts_max"]) == (1, 7)


async def test_outbox_works_with_asynchronous_drivers(shop):
    driver = "sqlite+aiosqlite" if shop.url.startswith("sqlite") else "postgresql+asyncpg"
    engine = create_async_engine(make_url(shop.url).set(drivername=driver))
    async with InMemoryCluster(app) as client, AsyncSession(engine) as session:
        await (await client.topic("events").create()).subscribe(await client.queue("orders").create())
        outbox = AsyncOutbox(session)
        await outbox.send("orders", "rolled back")
        await session.rollback()
        await outbox.send("orders", "sent")
        await outbox.publish("events", "published")
        job, chain = await outbox.enqueue(double.bind(4)), await outbox.enqueue(app.chain(double.bind(3), double))
        await session.commit()
        results = AsyncOutboxJob.of(double, job.id).result(60), chain.result(60)
        assert await asyncio.gather(*results, Relay(engine, client.url).drain()) == [8, 12, 4]
        assert await bodies(client) == ["sent", "published"]
    with pytest.raises(ValueError, match="a database URL or an engine, not AsyncSession"):
        Relay(session)
    await engine.dispose()


@only_postgres
async def test_outbox_relay_leaves_the_applications_engine_transactional(shop, client):
    engine = create_engine(make_url(shop.url).set(drivername="postgresql+psycopg2"), pool_size=1, max_overflow=0)
    shop.send(["sloop"])
    assert await Relay(engine, client.url).drain() == 1
    with engine.connect() as connection:
        Outbox(connection).send("orders", "rolled back")
    engine.dispose()
    assert shop.count() == 0


@only_sqlite
async def test_outbox_flushes_the_session_before_its_insert(shop):
    Base.metadata.create_all(shop.engine)
    session = scoped_session(sessionmaker(shop.engine))
    event.listen(session, "before_flush", lambda *_: Outbox(session).send("orders", "in a flush event"))
    session.add(Boat())
    with session.no_autoflush:
        Outbox(session).send("orders", "first")
    Outbox(session).send("orders", "last")
    session.commit()
    session.remove()
    sent = shop.sql("SELECT message ->> 'body' FROM trimaran_outbox ORDER BY id")
    assert sent == ["first", "in a flush event", "last"]
    engine = create_async_engine(make_url(shop.url).set(drivername="sqlite+aiosqlite"))
    session = async_scoped_session(async_sessionmaker(engine), lambda: 0)
    session.add(boat := Boat())
    await AsyncOutbox(session).send("orders", "asynchronous")
    flushed_id = boat.id
    await session.remove()
    await engine.dispose()
    assert flushed_id == 2


@pytest.mark.skipif(not __version__.startswith("2.0."), reason="later versions flush before every statement")
def test_outbox_locks_changed_rows_without_flushing_an_unfinished_object(shop):
    Base.metadata.create_all(shop.engine)
    with Session(shop.engine, expire_on_commit=False) as session:
        changed, deleted, surveyed = boats = [Boat(), Boat(), Boat()]
        session.add_all(boats)
        session.commit()
        session.delete(deleted)
        changed.name = "Ann"
        session.add(survey := Survey(boat=surveyed))
        survey.job = Outbox(session).enqueue(double.bind(7)).id
        if shop.engine.name == "postgresql":
            assert shop.sql("SELECT id FROM boats FOR NO KEY UPDATE SKIP LOCKED") == [surveyed.id]
        Outbox(session).send("orders", "the survey is complete")
        assert survey.id == 1
        session.commit()
    assert (shop.sql("SELECT job FROM surveys"), shop.count()) == ([survey.job], 2)


def test_outbox_inserts_all_parts_of_a_workflow_or_none_in_autocommit_mode(shop, monkeypatch):
    monkeypatch.setattr("trimaran.tasks.workflows.plan.PART_NODES_MAX", 2)
    shop.sql("CREATE UNIQUE INDEX one_part ON trimaran_outbox (message_group)")
    with shop.engine.connect() as connection, pytest.raises(IntegrityError):
        Outbox(connection.execution_options(isolation_level="AUTOCOMMIT")).enqueue(app.group([double.bind(1)] * 3))
    assert shop.count() == 0


@only_sqlite
def test_outbox_refuses_a_database_that_no_relay_supports(shop, monkeypatch):
    with monkeypatch.context() as patch, shop.transaction() as outbox:
        patch.setattr(shop.engine.dialect, "name", "mysql")
        with pytest.raises(ValueError, match="does not support mysql"):
            outbox.send("orders", "sloop")
    assert not shop.sql("SELECT id FROM trimaran_outbox")


@only_sqlite
async def test_outbox_value_arrives_as_it_was_sent_or_the_insert_fails(shop):
    app, sent = App(), values()
    echo = app.task(name="echo")(lambda value: value)
    plain = [{"value": value} for value in sent if has_only(value, PLAIN)]
    async with InMemoryCluster(app) as client:
        orders = await client.queue("orders").create()
        with shop.transaction() as outbox:
            jobs = [outbox.enqueue(echo.bind(value)) for value in sent]
            for value in sent:
                with nullcontext() if has_only(value, PLAIN) else pytest.raises(TypeError):
                    outbox.send("orders", {"value": value})
        await Relay(shop.url, client.url).drain()
        assert repr([each.body for each in await orders.receive_batch(len(sent))]) == repr(plain)
        assert repr([await AsyncOutboxJob.of(echo, job.id).result(30) for job in jobs]) == repr(sent)
