"""The manual's samples for moving Celery, with a real Redis, RabbitMQ, Flower and Sentry SDK."""

import configparser
import json
import re
import shlex
import sys
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from secrets import token_hex
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest
from celery import Celery
from kombu import Exchange, Queue
from redis import Redis

import trimaran.kombu  # noqa: F401
from tests.client.pages import read_page
from tests.manual.guides.runner import Programs, blocks, create_queue
from tests.processes.nodes import free_ports
from tests.processes.servers import accepts, running_redis
from tests.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.extended, pytest.mark.processes]
PAGE = "celery.md"
SHOP = """
from celery import Celery

app = Celery("shop", config_source="celeryconfig")
app.conf.accept_content = ["json", "pickle"]

def record(line):
    with open("journal", "a") as journal:
        print(line, file=journal)

@app.task(name="work", bind=True)
def work(self, retries=0):
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    record(self.request.id)
"""
SENTRY = """
import sentry_sdk

class Journal(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) and "exception" in event:
            error = event["exception"]["values"][-1]
            record(f"Sentry: {error['type']} from {error['mechanism']['type']}")

sentry_sdk.init("http://key@{address}/1", transport=Journal)
"""


def localized(text, client):
    return re.sub(r"(ID:SECRET@)?10\.0\.0\.\d:7700", urlsplit(client.url).netloc, text)


@pytest.fixture(autouse=True)
def shop(programs, client, monkeypatch):
    monkeypatch.setenv("TRIMARAN_RETURN_AFTER", "never")  # or the cluster would wait for the killed workers at the end
    (programs.folder / "shop.py").write_text(SHOP)
    (programs.folder / "journal").touch()
    config = programs.folder / "celeryconfig.py"
    config.write_text(localized(config.read_text(), client))


@pytest.fixture
def redis_url(tmp_path):
    with running_redis(tmp_path) as url:
        yield f"{url}/1"


@contextmanager
def application(url, **settings):
    app = Celery(broker=url, set_as_current=False, changes=settings)
    with app.connection() as connection:
        yield Producer(app, connection)


class Producer:
    def __init__(self, app, connection):
        self.app, self.connection = app, connection

    def send(self, task_id, *arguments, **options):
        self.app.send_task("work", arguments, task_id=task_id, connection=self.connection, **options)

    def take_all(self, queue):
        return list(iter(lambda: Queue(queue, channel=self.connection).get(no_ack=True), None))


def start_worker(programs, *flags):
    quiet = ("--without-mingle", "--without-gossip")
    programs.start("-m", "celery", "-A", "shop", "worker", "-P", "solo", *quiet, *flags, C_FORCE_ROOT="1")


def journal(programs, count):
    """Wait until the journal has `count` lines, and return them."""
    path = programs.folder / "journal"
    programs.wait_until(lambda: path.read_text().count("\n") >= count)
    return path.read_text().splitlines()


def get(url):
    with urlopen(url, timeout=WAIT_TIMEOUT_S) as response:
        return response.read().decode()


@pytest.mark.parametrize(
    ("broker", "order", "priorities"),
    [("redis_url", "lowest_first", (9, 3, 0)), ("amqp_url", "highest_first", (0, 3, 9))],
)
def test_backlog_moves_with_its_ids_etas_and_priorities(request, programs, client, broker, order, priorities):
    url = request.getfixturevalue(broker)
    config = programs.folder / "celeryconfig.py"
    config.write_text(config.read_text().replace("lowest_first", order))
    production = client.queue("celery").create()
    production.send("another environment's")
    staging = client.queue("staging-celery").create(attempts_max=7, lease=600)
    staging.send("another producer's", delay=3600)
    settings = staging.info()["settings"]
    queues = [Queue("celery", max_priority=9), Queue("mail.out", Exchange("mail", "topic"), "mail.#")]
    large = token_hex(900_000)

    with application(url, task_queues=queues, broker_transport_options={"confirm_publish": True}) as old:
        old.send("too large", large, compression="zlib")
        for name, priority in zip(("low", "middle", "high"), priorities, strict=True):
            old.send(name, priority=priority)
        old.send("tomorrow", eta=datetime.now(UTC) + timedelta(days=1))
        mail = {"queue": "mail.out", "routing_key": "mail.eu"}
        old.send("pickled", serializer="pickle", compression="zlib", expires=3600, **mail)
        old.send("retried", 1, countdown=0.1, **mail)
        _, script, _, *names = shlex.split(blocks(PAGE, "sh", "Backlog")[0])
        assert programs.run(script, url, *names) == "tasks moved from celery to celery: 4\n"
        programs.run(script, url, "mail.out", "mail.out")
        assert "left in celery: too large: " in programs.errors
        assert [json.loads(message.body)[0] == [large] for message in old.take_all("celery")] == [True]
        assert old.take_all("mail.out") == []

    assert [staging.find(name)[0].get("priority", 0) for name in ("low", "high")] == [0, 9]
    start_worker(programs, "-Q", "celery,mail.out")
    ran = journal(programs, 5)
    assert sorted(ran) == ["high", "low", "middle", "pickled", "retried"]
    assert ran.index("high") < ran.index("middle") < ran.index("low")
    assert [message["state"] for message in staging.find("tomorrow")] == ["delayed"]
    assert (staging.info()["settings"], staging.info()["delayed"], production.info()["ready"]) == (settings, 2, 1)


def test_backlog_check_finds_the_tasks_that_need_the_old_transport_options(programs, client, redis_url):
    options = {"priority_steps": list(range(10)), "sep": ":"}
    with application(redis_url, broker_transport_options=options) as old:
        for priority in range(10):
            old.send(str(priority), priority=priority)
    (check,) = re.findall(r"`(SCAN .*?)`", read_page(PAGE))
    script = programs.folder / "move_tasks.py"
    with Redis.from_url(redis_url) as redis:
        for moved, lists in ((1, 9), (9, 0)):
            assert programs.run(script.name, redis_url, "celery", "celery").endswith(f": {moved}\n")
            assert len(redis.execute_command(*check.split())[1]) == lists
            script.write_text(script.read_text().replace("old_options = {}", f"old_options = {options}"))
    assert client.queue("staging-celery").info()["ready"] == 10


def test_rabbitmq_bridge_sets_celery_tasks_aside_from_where_they_can_be_moved(amqp_url, programs, client):
    Programs("migrating.md", programs.folder)
    create_queue("migrating.md", client.url)
    for protocol, compression in ((1, None), (2, "zlib")):
        with application(amqp_url, task_protocol=protocol, broker_transport_options={"confirm_publish": True}) as old:
            old.send(f"protocol {protocol}", queue="mixed", compression=compression)
            old.connection.Producer().publish("no task", routing_key="mixed")
    programs.start("rabbitmq_bridge.py", "mixed", "orders", AMQP_URL=amqp_url)
    programs.wait_until(lambda: client.queue("orders").info()["ready"] >= 2)
    assert [message["body"] for message in client.queue("orders").peek()] == ["no task"] * 2
    assert programs.errors.count("set aside in unmoved.mixed: a Celery task") == 2
    programs.run("move_tasks.py", amqp_url, "unmoved.mixed", "celery")
    start_worker(programs)
    assert journal(programs, 2) == ["protocol 1", "protocol 2"]


def test_flower_and_sentry_report_a_failed_task_and_the_metric_counts_the_backlog(programs, client):
    (programs.folder / "shop.py").write_text(SHOP + SENTRY.replace("{address}", urlsplit(client.url).netloc))
    url = client.url.replace("http", "trimaran")
    with application(url, broker_transport_options={"queue_name_prefix": "staging-"}) as new:
        new.send("failing", "no number")
    (metric,) = re.findall(r"`(trimaran_queue_.*?)`", read_page(PAGE))
    assert f"{metric} 1" in get(f"{client.url}/metrics")

    export, flower, _ = map(shlex.split, blocks(PAGE, "sh", "Monitoring")[0].splitlines())
    (port,) = free_ports(1)
    variables = dict(each.split("=") for each in export[1:]) | {"FLOWER_UNAUTHENTICATED_API": "true"}
    script = str(Path(sys.executable).with_name(flower[0]))
    programs.start(script, *flower[1:], "--address=127.0.0.1", f"--port={port}", **variables)
    client.topic("staging-celeryev").create()
    listeners = "/v1/topics/staging-celeryev/subscriptions"
    programs.wait_until(lambda: accepts(port) and client.request("GET", listeners)["subscriptions"])
    start_worker(programs, "--task-events")
    assert journal(programs, 1) == ["Sentry: TypeError from celery"]
    programs.wait_until(lambda: '"FAILURE"' in get(f"http://127.0.0.1:{port}/api/tasks"))


def test_airflow_settings_reach_the_cluster_without_an_import(programs, client):
    """Airflow is too large for a test dependency, so this passes the settings to Celery as Airflow does."""
    parser = configparser.ConfigParser()
    parser.read_string(localized(blocks("../reference/integration-details.md", "ini")[0], client))
    settings = json.loads(parser["celery"]["extra_celery_config"]) | {
        "broker_url": parser["celery"]["broker_url"],
        "broker_transport_options": dict(parser["celery_broker_transport_options"]),
    }
    programs.run("-c", f"import celery; celery.Celery(config_source={settings}).send_task('work')")
    assert client.queue("airflow-celery").info()["ready"] == 1
