"""`trimaran outbox`, the relay of `trimaran work`, and the manual's samples for SQLAlchemy."""

import asyncio
import io
import json
import os
import re
import sys
from contextlib import suppress
from urllib.request import urlopen

import pytest
from alembic import command as alembic
from alembic.config import Config
from sqlalchemy import MetaData, create_engine

from tests.client.pages import read_page
from tests.client.test_fastapi_and_keda import ask
from tests.outbox.shop import TRIMARAN, Shop, bodies, only_postgres, only_sqlite, running, started, until
from tests.processes.nodes import free_ports
from trimaran.cli.main import run
from trimaran.outbox import AsyncOutboxJob, Relay
from trimaran.outbox.sqlalchemy import outbox_table

pytestmark = pytest.mark.slow

MODULE, USE, WEB = re.findall(r"```python\n(.*?)```", read_page("outbox.md"), re.DOTALL)[:3]
(OUTPUT,) = re.findall(r"```text\n(.*?)```", read_page("outbox.md"), re.DOTALL)
ALEMBIC_ENV = """
from alembic import context
context.configure(**context.config.attributes)
context.run_migrations()
"""


def get(port, path):
    with suppress(OSError), urlopen(f"http://127.0.0.1:{port}{path}", timeout=20) as response:
        return response.read().decode()
    return ""


@pytest.mark.extended
async def test_outbox_commands_show_retry_and_discard_parked_rows(shop, client, capsys):
    async def outbox(line):
        code = await asyncio.to_thread(run, ["outbox", *line.split(), "--database", shop.url])
        return code, capsys.readouterr().out

    assert await outbox("status") == (0, "The outbox is empty.\n")
    await client.queue("orders").create(body_bytes_max=1024)
    shop.send(["a" * 1025, "a2"], group="\x1b[2J")
    shop.send(["b" * 1025, "b2"], group="b")
    shop.send(["x"], "unknown")
    with pytest.raises(Exception, match="no such queue"):
        await Relay(shop.url, client.url).drain()
    status = json.loads((await outbox("status --json"))[1])
    orders, unknown = status["destinations"]
    assert (orders["waiting"], orders["parked"], orders["error"], unknown["waiting"]) == (2, 2, None, 1)
    assert "no such queue" in unknown["error"]
    assert [(row["id"], row["group"]) for row in status["parked"]] == [(1, "\x1b[2J"), (3, "b")]
    assert "\\x1b[2J" in (await outbox("status"))[1]
    assert [(await outbox(line))[0] for line in ("discard 3", "discard --yes", "retry 1 --all")] == [2, 2, 2]
    assert await outbox("discard 3 4 --yes") == (1, "Rows discarded: 1\n"), "row 4 is not parked"
    await client.queue("orders").create(body_bytes_max=2048)
    assert await outbox("retry --all --json") == (0, '{"retried": [1]}\n')
    await Relay(shop.url, client.url).drain(["orders"])
    assert await bodies(client) == ["a" * 1025, "a2", "b2"]


@only_postgres
async def test_outbox_reports_other_schemas_and_row_level_security(shop, client, capsys, caplog):
    async def status(url, *flags):
        assert await asyncio.to_thread(run, ["outbox", "status", "--database", url, *flags]) == 0
        return capsys.readouterr().out

    async def unreachable(url):
        tables = json.loads(await status(url, "--json"))["unreachable_tables"]
        return {each["table"].removesuffix(".trimaran_outbox"): each["rows"] for each in tables}

    shop.sql('CREATE SCHEMA "a:B"; CREATE SCHEMA idle; CREATE TABLE idle.trimaran_outbox (LIKE trimaran_outbox)')
    tenant = Shop(f'{shop.url}?options=-csearch_path="a:B"')
    tenant.send(["tenant"])
    tenant.engine.dispose()
    assert await unreachable(shop.url) == {'"a:B"': 1}
    assert "empty" not in await status(shop.url)
    assert "ALTER ROLE" in await status(shop.url)
    shop.sql('CREATE ROLE tenant_relay LOGIN SUPERUSER; ALTER ROLE tenant_relay SET search_path = "a:B"')
    assert await Relay(str(shop.engine.url.set(username="tenant_relay")), client.url).drain() == 1
    assert await status(shop.url) == "The outbox is empty.\n"

    shop.send(["hidden", "visible"])
    shop.sql("""
        CREATE ROLE limited LOGIN; GRANT ALL ON trimaran_outbox, trimaran_outbox_claim TO limited;
        ALTER TABLE trimaran_outbox ENABLE ROW LEVEL SECURITY; CREATE POLICY later ON trimaran_outbox USING (id > 1)""")
    limited = str(shop.engine.url.set(username="limited"))
    assert await unreachable(limited) == {'"a:B"': None, "idle": None, "public": None}
    async with running(Relay(limited, client.url)):
        await until(lambda: "idle.trimaran_outbox, public.trimaran_outbox" in caplog.text, "the relay warns")
        await shop.until_rows(1)
    assert await bodies(client) == ["tenant", "visible"]


@pytest.mark.parametrize(
    ("arguments", "code", "cause"),
    [
        ("", 2, "--database URL"),
        ("--django", 2, "DJANGO_SETTINGS_MODULE"),
        ("--django --database sqlite://", 2, "not both"),
        ("--database shop:hunter2@db", 2, "URL is not valid"),
        ("--database mysql://shop:hunter2@127.0.0.1:1/shop", 2, "does not support mysql"),
        ("--database postgres://shop:hunter2@127.0.0.1:1/shop", 1, "Connection refused"),
        (
            "--database postgresql+asyncpg://shop:hunter2@127.0.0.1:1/shop?ssl=require&command_timeout=5",
            1,
            "Connection refused",
        ),
        ("--database sqlite://", 1, "has no outbox"),
    ],
)
def test_outbox_commands_explain_a_wrong_database_without_its_password(capsys, arguments, code, cause):
    assert run(["outbox", "status", *arguments.split()]) == code
    error = capsys.readouterr().err
    assert (cause in error, "hunter2" in error) == (True, False), error


@only_postgres
@pytest.mark.processes
async def test_outbox_relay_command_sends_the_manuals_sql_row_and_serves_metrics(shop, client):
    (port,), (insert,) = free_ports(1), re.findall(r"```sql\n(.*?)```", read_page("python-details.md"), re.DOTALL)
    shop.sql(insert)
    shop.sql(insert.replace("queues/", ""))
    environment = os.environ | {"TRIMARAN_OUTBOX": shop.url, "TRIMARAN_URL": client.url}
    with started(*TRIMARAN, "outbox", "relay", "--http", f"127.0.0.1:{port}", env=environment) as relay:
        await until(lambda: "\ntrimaran_outbox_parked_rows 1.0\n" in get(port, "/metrics"), "the row is reported")
        await shop.until_rows(1)
        assert get(port, "/readyz") == "ok\n"
        relay.terminate()
        assert await asyncio.to_thread(relay.wait, 60) == 0
    assert await bodies(client) == ['{"id": 7}']


@pytest.fixture
def project(tmp_path, client, monkeypatch):
    """The manual's `shop.py`, in the current directory."""
    (tmp_path / "shop.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIMARAN_URL", client.url)
    monkeypatch.setitem(sys.modules, "shop", module := type(sys)("shop"))
    exec(MODULE, vars(module))
    yield module
    module.engine.dispose()


@pytest.mark.extended
@pytest.mark.processes
async def test_outbox_docs_samples_run_with_the_relay_of_a_worker(project, client, capsys):
    (port,) = free_ports(1)
    with started(*TRIMARAN, "work", "shop:app", "--http", f"127.0.0.1:{port}") as worker:
        await asyncio.to_thread(exec, USE, {})
        assert capsys.readouterr().out.splitlines()[-2:] == OUTPUT.splitlines()
        exec(WEB, variables := {})
        _, response = await ask(variables["web"], "POST", "/orders/3")
        await variables["sessions"].kw["bind"].dispose()
        assert await AsyncOutboxJob.of(project.confirm, response["job"]).result(60) == "confirmed 3"
        await until(lambda: "\ntrimaran_outbox_lag_seconds " in get(port, "/metrics"), "the worker reports the lag")
        worker.terminate()
        assert await asyncio.to_thread(worker.wait, 60) == 0
    assert await bodies(client) == ['{"id":7}']
    await project.app.close()


@pytest.mark.extended
@only_sqlite
@pytest.mark.processes
async def test_outbox_is_left_alone_by_a_worker_with_no_relay(project, shop):
    shop.send(["sloop"])
    with started(*TRIMARAN, "work", "shop:app", "--no-relay") as worker:
        assert await (await project.confirm.aenqueue(1)).result(60) == "confirmed 1"
        worker.terminate()
        await asyncio.to_thread(worker.wait, 60)
    assert shop.count() == 1
    await project.app.close()


@pytest.mark.extended
async def test_outbox_tables_from_alembic_work_and_never_reuse_an_id(database_url, client, tmp_path):
    config, engine = Config(tmp_path / "alembic.ini", stdout=io.StringIO()), create_engine(database_url)
    alembic.init(config, str(tmp_path / "migrations"))
    config.set_main_option("script_location", str(tmp_path / "migrations"))
    config.set_main_option("prepend_sys_path", "")
    (tmp_path / "migrations/env.py").write_text(ALEMBIC_ENV)
    with engine.begin() as connection:
        config.attributes.update(connection=connection, target_metadata=outbox_table(MetaData()).metadata)
        alembic.revision(config, autogenerate=True)
        alembic.upgrade(config, "head")
        alembic.check(config)
    shop = Shop(database_url)
    for row_id in (1, 2):
        shop.send(["sloop"])
        assert shop.sql("SELECT id FROM trimaran_outbox") == [row_id]
        assert await Relay(engine, client.url).drain() == 1
    engine.dispose()
    shop.engine.dispose()
