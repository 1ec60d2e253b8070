"""What an application declares takes effect, or is reported with a command that works."""

import logging
import re
import shlex
import sys
from types import ModuleType

import pytest

from tests.client.pages import read_page
from trimaran import AccessDenied, Client, Conflict, NotFound
from trimaran.cli.main import run
from trimaran.client.declarations import create_command, differences, set_command
from trimaran.client.options import NESTED_DEFAULTS, encode_settings
from trimaran.tasks import App, TaskFailed, Worker, Workflow
from trimaran.testing import InMemoryCluster

APP_KEY = ["producer:orders*", "consumer:orders*"]
DEAD_LETTERS = {"orders": {"dead_letter_queue": "orders-dead"}}


def shop(**options):
    app = App(**options)
    app.runs = []

    @app.task(queue="orders", attempts=1)
    def ship(order: int) -> int:
        app.runs.append(order)
        return 1 // order

    return app, ship


@pytest.fixture
def file(tmp_path):
    def write(text):
        (tmp_path / "queues.toml").write_text(text)
        return tmp_path / "queues.toml"

    return write


@pytest.fixture
def warnings(caplog):
    return lambda: [
        text for name, level, text in caplog.record_tuples if (name, level) == ("trimaran", logging.WARNING)
    ]


@pytest.fixture
def operator(monkeypatch, capsys):
    """Run a command with the cluster's admin key, and return its output."""

    def command(client, line, code=0):
        program, *words = shlex.split(line)
        assert program == "trimaran"
        capsys.readouterr()
        with monkeypatch.context() as patch:
            if client is not None:
                patch.setenv("TRIMARAN_URL", client.url)
                patch.setenv("TRIMARAN_KEY", client._harness.keys.admin or "TEST:unused")
            found = run(words)
        output = capsys.readouterr()
        assert found == code, output
        return output.err if code in (1, 2) else output.out

    return command


@pytest.fixture
def needs(operator, monkeypatch):
    def command(app, flags="", code=0):
        monkeypatch.setattr(sys, "path", list(sys.path))
        monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
        module.__spec__, module.app = sys.__spec__, app
        return operator(None, f"trimaran needs shop:app {flags}", code)

    return command


def grants_of(printed):
    return printed.split()[1::2]


@pytest.mark.parametrize("declared", [{}, {"orders-dead": {"retention": 30 * 86400}}])
def test_dead_letter_queue_is_created_and_not_consumed(declared):
    app, ship = shop(queues=DEAD_LETTERS | declared)
    with InMemoryCluster(app) as client:
        job = ship.enqueue(0)
        client.run_until_idle()
        dead = client.queue("orders-dead").info()
        assert (app.runs, dead["ready"], job.status()) == ([0], 1, "failed")
        assert not differences(dead["settings"], encode_settings(declared.get("orders-dead", {})))


def test_dead_letter_queue_of_a_fifo_queue_is_fifo(warnings):
    app, _ = shop(queues={"orders": {"fifo": True, "dead_letter_queue": "orders-dead"}})
    with InMemoryCluster(app) as client:
        assert (client.queue("orders-dead").info()["settings"]["fifo"], warnings()) == (True, [])


@pytest.mark.parametrize("named_by", ["task", "default", "flag"])
def test_dead_letter_queue_is_consumed_if_it_is_named(named_by):
    app, _ = shop(queues=DEAD_LETTERS, queue="orders-dead" if named_by == "default" else "tasks")
    if named_by == "task":
        app.task(queue="orders-dead", name="report")(lambda: None)
    assert "orders-dead" in Worker(app, queues=["orders-dead"] if named_by == "flag" else [])._queues


def test_settings_that_the_key_cannot_apply_cause_one_warning_with_a_command(file, warnings, operator):
    declared = {"lease": 1.5, "retention": 3600, "tags": {"team": "it's ours"}}
    app, _ = shop(queues={"orders": declared})
    definitions = file("[queues.orders]\nretention = '1h'\ntags = { owner = 'operations' }")
    with InMemoryCluster(app, grants=APP_KEY, definitions=definitions) as client:
        client.run_until_idle()
        (warning,) = warnings()
        command = warning.partition("run: ")[2]
        assert "retention" not in command
        operator(client, command)
        settings = client.queue("orders").info()["settings"]
    assert not differences(settings, encode_settings(declared))
    assert settings["tags"]["owner"] == "operations"


@pytest.mark.parametrize(
    ("queue", "setting", "value"), [("orders", "concurrency_max", 1), ("orders-dead", "retention", 3600)]
)
def test_worker_runs_with_the_stored_settings_and_diff_names_them(
    queue, setting, value, file, needs, operator, warnings
):
    app, ship = shop(queues=DEAD_LETTERS)
    definitions = file(needs(app))
    app.queues[queue] = app.queues.get(queue, {}) | {setting: value}
    with InMemoryCluster(app, grants=APP_KEY, definitions=definitions) as client:
        assert ship.enqueue(1).result(timeout=60) == 1
        (warning,) = warnings()
        assert f"trimaran queues set {queue} {setting}=" in warning
        assert setting in operator(client, f"trimaran diff {file(needs(app))}", code=5)


@pytest.mark.parametrize("grants", [APP_KEY, ["manager:*"]])
@pytest.mark.parametrize("fifo", [True, False])
def test_another_fifo_stops_the_start(fifo, grants, file):
    app, _ = shop(queues={"orders": {"fifo": fifo}})
    definitions = file(f"[queues.orders]\nfifo = {str(not fifo).lower()}")
    with pytest.raises(Conflict, match="fifo"), InMemoryCluster(app, grants=grants, definitions=definitions):
        pass


def test_missing_queue_stops_the_start_with_a_command_that_creates_it(operator):
    app, _ = shop(queues={"orders": {"concurrency_max": 1}})
    app.task(queue="orders", name="retried", attempts=12, timeout=3600)(lambda: None)
    with pytest.raises(NotFound) as missing, InMemoryCluster(app, grants=APP_KEY):
        pass
    with InMemoryCluster() as client:
        operator(client, re.search(r"`(trimaran queues create.*?)`", str(missing.value))[1])
        created = client.queue("orders").info()["settings"]
    with InMemoryCluster(app) as client:
        assert created == client.queue("orders").info()["settings"]


def test_missing_dead_letter_queue_causes_one_warning(file, warnings):
    app, ship = shop(queues=DEAD_LETTERS)
    definitions = file("[queues.orders]\ndead_letter_queue = 'orders-dead'\n[queues.orders-dead]")
    with InMemoryCluster(app, worker=False, grants=APP_KEY, definitions=definitions) as client:
        client.queue("orders-dead").delete()
        job = ship.enqueue(1)
        client.run_until_idle()
        assert job.result(timeout=60) == 1
    assert sum("trimaran queues create orders-dead" in each for each in warnings()) == 1


def test_too_few_attempts_cause_one_warning_with_a_command_that_allows_them(file, operator, warnings):
    app, ship = shop()
    app.task(queue="orders", name="retried", attempts=12)(lambda: None)
    with InMemoryCluster(app, grants=APP_KEY, definitions=file("[queues.orders]\nattempts_max = 3")) as client:
        assert ship.enqueue(1).result(timeout=60) == 1
        (warning,) = warnings()
        operator(client, warning.partition("run: ")[2])
        settings = client.queue("orders").info()["settings"]
    assert (settings["attempts_max"], settings["tags"]) == (12, {"default-task-attempts": "3 of 12"})


@pytest.mark.parametrize("grants", [APP_KEY, ["manager:orders*"], ["producer:*", "consumer:*"]])
def test_worker_skips_a_default_queue_that_no_task_uses(grants, file, warnings):
    app, ship = shop()
    with InMemoryCluster(app, grants=grants, definitions=file("[queues.orders]")):
        assert (ship.enqueue(1).result(timeout=60), warnings()) == (1, [])


def test_worker_needs_a_default_queue_that_a_task_uses(file):
    app, _ = shop()
    app.task(name="other")(lambda: None)
    with (
        pytest.raises(AccessDenied, match=r"lacks the role \w+ on the queue tasks"),
        InMemoryCluster(app, grants=APP_KEY, definitions=file("[queues.orders]")),
    ):
        pass


@pytest.mark.parametrize("state", ["missing", "outdated", "unreadable"])
def test_worker_runs_if_its_key_cannot_store_a_schedule(state, file, needs, operator, warnings):
    (app, ship), (other_release, _) = shop(), shop()
    app.task(queue="orders", name="sweep", every=60)(lambda: None)
    if state != "missing":
        other_release.task(queue="orders", name="sweep", every=90)(lambda: None)
    grants = APP_KEY if state == "unreadable" else [*APP_KEY, "viewer:schedules/orders-*"]
    with InMemoryCluster(app, grants=grants, definitions=file(needs(other_release))) as client:
        assert ship.enqueue(1).result(timeout=60) == 1
        (warning,) = warnings()
        assert "schedule orders-sweep" in warning
        assert ("--add-grant viewer:schedules/orders-sweep" in warning) == (state == "unreadable")
        assert "orders-sweep" in operator(client, f"trimaran diff {file(needs(app))}", code=5)


def large_shop():
    app, ship = shop(
        queues={
            "orders": {
                "dead_letter_queue": "orders-dead",
                "rate": {"messages": 50, "per_ms": 1000},
                "tags": {"a": "b"},
            },
            "orders-dead": {"retention": 30 * 86400},
            "videos": {"concurrency_max": 2, "dead_letter_queue": "videos-dead"},
        }
    )
    app.task(queue="orders", name="retried", attempts=12)(lambda: None)
    app.task(queue="videos", name="render", timeout=3600)(lambda: None)
    app.task(queue="videos", name="sweep", cron="@daily", time_zone="Europe/Berlin")(lambda: None)
    app.task(queue="mails", name="digest.ü", every=3600)(lambda: None)
    return app, ship


def described(client):
    queues = client.request("GET", "/v1/queues")["queues"]
    schedules = client.request("GET", "/v1/schedules")["schedules"]
    fields = ("queue", "cron", "time_zone", "every_ms", "overlap", "catch_up", "message")
    settings = {(each["queue"], name): value for each in queues for name, value in each["settings"].items()}
    for (queue, name), value in settings.items():
        if name in NESTED_DEFAULTS and value is not None:
            settings[queue, name] = NESTED_DEFAULTS[name] | value
    used = {key: value for key, value in settings.items() if key[0] != "tasks"}
    return used | {(each["schedule"], name): each.get(name) for each in schedules for name in fields}


def test_printed_file_gives_the_settings_of_development(needs, file, operator):
    app, _ = large_shop()
    definitions = file(needs(app, "--scope 'orders*' --scope 'videos*' --scope 'mails*'"))
    with InMemoryCluster(app) as client:
        client.run_until_idle()  # The worker has then declared the queues a second time.
        development = described(client)
        operator(client, f"trimaran diff {definitions}")
    with InMemoryCluster(definitions=definitions) as client:
        assert described(client) == development
        assert len({name for name, _ in development}) == 7
        client.queue("of-another-team").create()
        operator(client, f"trimaran diff {definitions} --prune --strict")


def test_printed_file_raises_the_attempts_of_an_existing_queue(needs, file, operator):
    app, _ = shop()
    with InMemoryCluster(definitions=file(needs(app))) as client:
        for attempts in (8, 20):
            app.task(queue="orders", name=f"retried{attempts}", attempts=attempts)(lambda: None)
            operator(client, f"trimaran apply {file(needs(app))}")
            settings = client.queue("orders").info()["settings"]
            assert (settings["attempts_max"], settings["tags"]) == (
                attempts,
                {"default-task-attempts": f"5 of {attempts}"},
            )


def test_printed_file_prunes_what_was_removed_from_the_code(needs, file, operator):
    before, after = shop()[0], shop()[0]
    before.task(queue="orders", name="sweep", every=60)(lambda: None)
    before.task(queue="orders-old", name="report", every=60)(lambda: None)
    with InMemoryCluster(definitions=file(needs(before, "--scope 'orders*'"))) as client:
        path = file(needs(after, "--scope 'orders*'"))
        operator(client, f"trimaran apply {path} --prune --yes")
        assert {name for name, _ in described(client)} == {"orders"}


def test_test_cluster_reports_a_key_that_cannot_receive(file):
    cluster = InMemoryCluster(shop()[0], grants=["producer:orders"], definitions=file("[queues.orders]"))
    with pytest.raises(AccessDenied, match="lacks the role consumer on the queue orders"):
        cluster.__enter__()


@pytest.mark.parametrize("created_by", ["worker", "operator", "needs"])
def test_periodic_task_in_a_fifo_queue_runs(created_by, file, needs):
    app, _ = shop(queues={} if created_by == "operator" else {"orders": {"fifo": True}})
    app.task(queue="orders", name="sweep", every=60)(lambda: app.runs.append("sweep"))
    options = {}
    if created_by == "operator":
        options = {"definitions": file("[queues.orders]\nfifo = true")}
    elif created_by == "needs":
        options = {"definitions": file(needs(app)), "grants": grants_of(needs(app, "--grants worker"))}
    with InMemoryCluster(app, **options) as client:
        client.advance_time(60)
        client.run_until_idle()
    assert app.runs == ["sweep"]


def test_printed_grants_are_enough_and_cause_no_warning(needs, file, warnings):
    app, ship = large_shop()
    grants = grants_of(needs(app, "--grants worker --grants producer"))
    with InMemoryCluster(app, grants=grants, definitions=file(needs(app))):
        assert ship.enqueue(1).result(timeout=60) == 1
        assert app.chain(ship.bind(1), ship).enqueue().result(timeout=60) == 1
        assert warnings() == []
        with pytest.raises(TaskFailed, match="ZeroDivisionError"):
            ship.enqueue(0).result(timeout=60)


def test_printed_grants_of_a_worker_cover_returned_work_signals_and_topics(needs, file, warnings):
    app = App(topics=["shipped"])
    approval = app.signal("approval", bool, queue="approvals")

    @app.task
    def announce(approved: bool) -> bool:
        app.client.topic("shipped").publish(str(approved))
        return approved

    assert "producer:tasks" not in needs(app, "--grants worker").replace("approvals,", "")

    @app.task
    def ask() -> Workflow | None:
        return app.chain(approval.wait(60, default=True), announce)

    grants = grants_of(needs(app, "--grants worker"))
    assert grants == ["producer:approvals,tasks,topics/shipped", "consumer:approvals,tasks"]
    assert grants_of(needs(app, "--grants producer")) == ["producer:approvals,tasks"]
    for options in ({}, {"grants": grants, "definitions": file(needs(app))}):
        with InMemoryCluster(app, **options) as client:
            job = ask.enqueue()
            client.run_until_idle()
            client.advance_time(60)
            assert (job.result(timeout=60), warnings()) == (True, [])


def test_every_printed_grant_of_a_worker_is_needed(needs, file, warnings, caplog):
    app, _ = large_shop()
    definitions = file(needs(app))
    grants = grants_of(needs(app, "--grants worker"))
    pairs = [
        f"{role}:{each}" for role, patterns in (each.split(":") for each in grants) for each in patterns.split(",")
    ]
    assert len(pairs) == 7
    for omitted in (None, *pairs):
        caplog.clear()
        try:
            with InMemoryCluster(app, grants=[each for each in pairs if each != omitted], definitions=definitions):
                complains = bool(warnings())
        except AccessDenied:
            complains = True
        assert complains == (omitted is not None), omitted


def test_printed_grants_of_a_producer_can_enqueue_and_read_results_but_not_receive(needs, file):
    app, ship = shop()
    grants = grants_of(needs(app, "--grants producer"))
    with InMemoryCluster(app, worker=False, grants=grants, definitions=file(needs(app))) as client:
        job = ship.enqueue(1)
        with Client(client.url, key=client.application_key) as producer, pytest.raises(AccessDenied):
            producer.queue("orders").receive_batch(wait=0)
        (message,) = client.queue("orders").receive_batch()
        message.ack()
        assert job.status() == "succeeded"


@pytest.mark.parametrize("count", [16, 17, 63, 64])
def test_printed_grants_fit_into_a_key(count, needs, operator):
    app, _ = shop()
    for number in range(count):
        app.task(queue="orders", name=f"sweep{number}", every=60)(lambda: None)
    printed = needs(app, "--grants worker")
    assert grants_of(printed)[0] == "consumer:orders"
    assert ("*" in printed) == (count == 64)
    with InMemoryCluster(grants=["monitor:*"]) as client:
        operator(client, f"trimaran keys create {printed}")


@pytest.mark.parametrize(
    ("queues", "flags", "cause"),
    [
        ({"orders": {"leas": 5}}, "", "unknown settings: leas"),
        ({"orders": {"rate": {"count": 5}}}, "", "unknown field `count`"),
        ({"a b": {}}, "", "not a valid queue name"),
        ({"mails": {}}, "--scope 'orders*'", "does not cover mails"),
        ({}, "--scope 'a b'", "one name pattern"),
    ],
)
def test_needs_names_invalid_input(queues, flags, cause, needs):
    assert cause in needs(shop(queues=queues)[0], flags, code=2)


@pytest.mark.parametrize(
    "settings",
    [
        {"dead_letter_queue": "null", "lease_ms": 1001, "retention_ms": 86_400_000, "delay_ms": 0},
        {"dead_letter_queue": "12", "backoff": {"kind": "exponential", "base_ms": 10, "max_ms": 20}, "fair": True},
        {
            "dead_letter_queue": None,
            "dead_letters_from": ["changed", "b"],
            "tags": {"$(x) 'y'": '"é"'},
            "bytes_max": 4097,
        },
    ],
)
def test_printed_commands_store_the_values(settings, operator):
    with InMemoryCluster() as client:
        operator(client, create_command("created", settings))
        client.queue("changed").create(dead_letter_queue="created", delay=5)
        operator(client, set_command("changed", settings))
        for name in ("created", "changed"):
            assert not differences(client.queue(name).info()["settings"], settings)


def test_client_without_a_key_is_told_the_variable():
    with InMemoryCluster(grants=["monitor:*"]) as cluster, Client(cluster.url, key="") as client:  # noqa: SIM117
        with pytest.raises(AccessDenied, match="Set TRIMARAN_KEY"):
            client.queue("orders").info()


@pytest.mark.parametrize(("grants", "error"), [("consumer:a", TypeError), ([], ValueError), (["boss:a"], ValueError)])
def test_invalid_grants_are_refused(grants, error):
    with pytest.raises(error, match="such as"):
        InMemoryCluster(grants=grants)


def test_invalid_definitions_are_reported_with_their_line(file):
    with pytest.raises(ValueError, match=r"queues.toml:2"), InMemoryCluster(definitions=file("[queues.a]\nleas = 1")):
        pass


def test_manual_shows_what_the_command_prints(needs):
    page = read_page("workers.md")
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names := {})
    shown = re.findall(r"^\$ trimaran needs shop:app(.*)\n((?:(?!\$|```).*\n)+)", page, re.MULTILINE)
    assert len(shown) == 3
    for flags, output in shown:
        assert needs(names["app"], flags) == output


@pytest.mark.slow
def test_manual_retries_a_failed_job(operator):
    commands = re.findall(r"^trimaran message .*", read_page("workers.md"), re.MULTILINE)
    app, ship = shop(queues=DEAD_LETTERS)
    with InMemoryCluster(app) as client:
        ship.enqueue(0)
        client.run_until_idle()
        listed, shown, _ = [operator(client, command) for command in commands]
        client.run_until_idle()
        assert ("ship(order=0)" in listed, "Traceback" in shown, app.runs) == (True, True, [0, 0])
