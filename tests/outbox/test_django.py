"""The outbox with Django. It runs in subprocesses, because Django can be set up only once."""

import asyncio
import json
import os
import re
from pathlib import Path

import pytest
from sqlalchemy import MetaData, inspect, make_url

from tests.client.pages import read_page
from tests.client.test_django import run_python
from tests.outbox.shop import TRIMARAN, Shop, bodies, only_postgres, only_sqlite, started, until
from tests.outbox.test_commands import get
from tests.processes.nodes import free_ports
from trimaran.outbox.sqlalchemy import outbox_table

pytestmark = pytest.mark.extended

SETTINGS, USE = re.findall(r"```python\n(.*?)```", read_page("outbox.md"), re.DOTALL)[3:]
MIGRATE = "import django.core.management; django.setup(); django.core.management.call_command('migrate', verbosity=0)\n"


def project(database_url, url="http://127.0.0.1:1"):
    parts = make_url(database_url)
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": parts.database}
    if parts.host:
        database |= {"ENGINE": "django.db.backends.postgresql", "HOST": parts.host, "PORT": parts.port, "USER": "shop"}
    return os.environ | {
        "DJANGO_SETTINGS_MODULE": "shop.settings",
        "PYTHONPATH": str(Path(__file__).with_name("django_project")),
        "SHOP_DATABASE": json.dumps(database),
        "SHOP_SETTINGS": SETTINGS,
        "SHOP_URL": url,
    }


def test_outbox_django_test_cases_pass(database_url):
    assert "Ran 10 tests" in run_python(project(database_url), "-m", "django", "test", "shop.cases").stderr


@only_postgres
@pytest.mark.processes
@pytest.mark.parametrize("command", ["work trimaran.django:default", "outbox relay --django"])
async def test_outbox_django_commit_without_a_cluster_is_relayed_later(database_url, client, command):
    result_id = run_python(project(database_url), "-c", f"{MIGRATE}{USE}print(result.id)").stdout.strip()
    shop = Shop(database_url)
    for table in outbox_table(MetaData()).metadata.tables.values():
        columns = {(each["name"], each["nullable"]) for each in inspect(shop.engine).get_columns(table.name)}
        assert columns == {(each.name, each.nullable) for each in table.columns}
    with started(*TRIMARAN, *command.split(), env=project(database_url, client.url)) as process:
        await shop.until_rows(0)
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        assert shop.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
        shop.send(["after a lost connection"])
        shop.expire_claims()
        await shop.until_rows(0)
        queue, key = result_id.split(":")
        if command.startswith("work"):
            assert "Ahoy, Ann!" in (await client.queue(queue).wait_for(key=key, timeout=60))["note"]
        else:
            assert len(await client.queue(queue).find(key)) == 1
        process.terminate()
        assert await asyncio.to_thread(process.wait, 60) == 0
    assert await bodies(client) == ['{"id":7}', "after a lost connection"]
    shop.engine.dispose()


@pytest.fixture
def billing(shop, client, tmp_path):
    """The environment of a project with an old row in a second database, and further databases without an outbox."""
    second = Shop(f"sqlite:///{tmp_path}/billing.db")
    second.send(["invoice"])
    second.sql("UPDATE trimaran_outbox SET created_at = '2001-01-01 00:00:00'")
    second.engine.dispose()
    sqlite = {"ENGINE": "django.db.backends.sqlite3"}
    more = {"dummy": {}, "gone": sqlite | {"NAME": f"{tmp_path}/no/db"}, "billing": sqlite | {"NAME": second.url[10:]}}
    return project(shop.url, client.url) | {"SHOP_SETTINGS": f"{SETTINGS}DATABASES |= {more}"}


@only_sqlite
def test_outbox_django_status_names_the_other_databases_with_rows(billing):
    status = (*TRIMARAN[1:], "outbox", "status", "--django")
    gone, found = json.loads(run_python(billing, *status, "--json").stdout)["other_databases"]
    assert (gone["alias"], "unable to open" in gone["error"]) == ("gone", True)
    assert found == {"alias": "billing", "rows": 1, "error": None}
    assert re.search(r"(?s)billing +1.*--using ALIAS", run_python(billing, *status).stdout)


@only_sqlite
@pytest.mark.processes
@pytest.mark.parametrize(
    "command", ["work trimaran.django:default", pytest.param("outbox relay --django", marks=pytest.mark.extended)]
)
async def test_outbox_django_reports_the_lag_of_a_database_without_a_relay(billing, client, tmp_path, command):
    (port,), path = free_ports(1), tmp_path / "log"
    arguments = (*TRIMARAN, *command.split(), "--http", f"127.0.0.1:{port}")

    def lag_s():
        found = re.search(r"\ntrimaran_outbox_lag_seconds (\S+)", get(port, "/metrics"))
        return float(found[1]) if found else 0

    with path.open("w") as log, started(*arguments, env=billing, stderr=log) as process:
        await until(lambda: lag_s() > 1e8, "the lag is reported")
        process.terminate()
        assert await asyncio.to_thread(process.wait, 60) == 0
    assert (re.findall(r"database '(\w+)' has lag", path.read_text()), await bodies(client)) == (["billing"], [])
