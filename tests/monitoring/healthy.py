"""Healthy ways to use a queue, most of them from the manual, in which messages wait, repeat or expire on purpose.

Like an incident, each function starts its pattern on a `Stage` and returns its queue's name. A pattern lasts for a
day, in steps of up to five minutes.
"""

import re
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from celery import Celery
from celery.app.task import Context
from celery.result import AsyncResult
from kombu import Connection

import trimaran.kombu  # noqa: F401
from tests.manual.pages import ROOT, code_blocks
from tests.monitoring.incidents import Stage, ack_some, celery_retries
from tests.waiting import WAIT_TIMEOUT_S, eventually_blocking
from trimaran.cli.main import run

MINUTE_S = 60
HOUR_S = 3600
QUEUE_TABLE = re.compile(r'^\[queues\.([\w-]+|"[^"]+")\]\n((?:\w.*\n)*)', re.MULTILINE)


def _ack_all(queue: Any) -> None:
    while messages := queue.receive_batch(max_messages=100, wait=0):
        for message in messages:
            message.ack()


def celery_with_unread_results(stage: Stage) -> str:
    """The sender reads one result. It stays subscribed to its reply queue, and holds the later results."""
    app = Celery("shop", broker=stage.client.url.replace("http", "trimaran"), backend="rpc://", set_as_current=False)
    app.conf.result_expires = 7 * 24 * HOUR_S
    stage.exits.callback(app.close)
    stage.exits.callback(app.backend.result_consumer.stop)
    replies = stage.client.queue(app.backend.oid)

    def run_task() -> AsyncResult:
        """Do what a worker would do. A real one would reconfigure the logging of this process."""
        result = app.send_task("greet", ["Ann"])
        _ack_all(stage.client.queue("celery", bytes))
        request = Context(reply_to=app.backend.oid, correlation_id=result.id)
        app.backend.mark_as_done(result.id, "Ahoy, Ann!", request=request)
        return result

    assert run_task().get(timeout=WAIT_TIMEOUT_S) == "Ahoy, Ann!"
    for _ in range(3):
        run_task()
    eventually_blocking(lambda: replies.info()["leased"] > 0)
    stage.held[replies.name] = []
    return replies.name


def replies_for_a_client_that_left(stage: Stage) -> str:
    queue = stage.client.queue("replies").create(delete_unused_after=600, retention=600)
    stage.every_step.append(lambda: queue.send("too late"))
    return queue.name


def unread_replies_in_an_exclusive_kombu_queue(stage: Stage) -> str:
    connection = stage.exits.enter_context(Connection(stage.client.url.replace("http", "trimaran")))
    connection.default_channel.queue_declare("answers", exclusive=True)
    queue = stage.client.queue("answers")
    stage.every_step.append(lambda: queue.send("unread", ttl=10))
    return queue.name


def celery_task_that_succeeds_at_its_eighth_retry(stage: Stage) -> str:
    return celery_retries(stage, "lookups", times=8)


def quota_that_is_mostly_used(stage: Stage) -> str:
    queue = stage.client.queue("archive").create()
    stage.client.request("PUT", "/v1/quotas/archive", {"stored_bytes": 100_000})
    queue.send_batch(["x" * 4000] * 18, delay=48 * HOUR_S)
    return queue.name


def queue_that_is_drained_at_night(stage: Stage) -> str:
    queue = stage.client.queue("ledger").create(age_warning=26 * HOUR_S)
    queue.send("entry")
    stage.every(HOUR_S, lambda: queue.send("entry"))
    stage.every(23 * HOUR_S, lambda: _ack_all(queue))
    plan = {"queue": queue.name, "every_ms": 300_000, "overlap": "skip", "message": {"body": "close the books"}}
    stage.client.request("PUT", "/v1/schedules/ledger", plan)
    return queue.name


def fifo_group_that_waits_for_the_night(stage: Stage) -> str:
    queue = stage.client.queue("bookings").create(fifo=True, age_warning=26 * HOUR_S)
    queue.send_batch(["first", "second"], group="account")
    queue.receive_batch(max_messages=1)[0].nack("the ledger is closed", delay=23 * HOUR_S)
    return queue.name


def newsletter_at_its_rate(stage: Stage) -> str:
    queue = stage.client.queue("newsletter").create(rate={"messages": 5, "per_ms": 300_000}, age_warning=2 * HOUR_S)
    queue.send_batch(list(range(90)))
    stage.every_step.append(lambda: _ack_all(queue))
    return queue.name


def task_that_waits_for_the_bank_to_open(stage: Stage) -> str:
    stage.app.tasks["charge_when_open"].enqueue(stage.elapsed_s + 8 * HOUR_S)
    return "bank"


def task_that_succeeds_at_its_third_attempt(stage: Stage) -> str:
    """Before that, it is scheduled for much later than a queue's age."""
    stage.app.tasks["notify"].using(delay=20 * MINUTE_S).enqueue(2)
    stage.every(HOUR_S, lambda: stage.app.tasks["notify"].using(delay=3 * HOUR_S).enqueue(2))
    return "crm"


def task_within_its_long_timeout(stage: Stage) -> str:
    stage.app.tasks["encode_video"].enqueue(stage.elapsed_s + 110 * MINUTE_S)
    stage.wait_for("videos", leased=1)
    return "videos"


def job_within_its_long_lease(stage: Stage) -> str:
    queue = stage.client.queue("exports").create(lease=HOUR_S)

    def next_job() -> None:
        for message in stage.held.get(queue.name, ()):
            message.ack()
        queue.send("export")
        stage.held[queue.name] = queue.receive_batch()

    next_job()
    stage.every(50 * MINUTE_S, next_job)
    return queue.name


def reminders_for_later(stage: Stage) -> str:
    queue = stage.client.queue("reminders").create()
    queue.send("call back", delay=20 * MINUTE_S)
    queue.send("call again", delay=20 * HOUR_S)
    handed_back = set()

    def consume() -> None:
        """Every message is handed back once, as by a worker that has prefetched it and then stops."""
        for message in queue.receive_batch(wait=0):
            if message.id in handed_back:
                message.ack()
            else:
                handed_back.add(message.id)
                message.release()

    stage.every_step.append(consume)
    return queue.name


def samples_that_may_expire(stage: Stage) -> str:
    queue = stage.client.queue("samples").create()
    stage.every_step.append(lambda: (queue.send_batch([1, 2, 3], ttl=MINUTE_S), ack_some(queue, 1)))
    return queue.name


def code_that_expires_unused(stage: Stage) -> str:
    stage.client.queue("codes").create().send("4711", ttl=1)
    return "codes"


def burst_that_drops_the_oldest(stage: Stage) -> str:
    queue = stage.client.queue("ticks").create(messages_max=2, overflow="drop_oldest")
    for number in range(20):
        queue.send(number)
    stage.after_next_step(lambda: _ack_all(queue))
    return queue.name


def subscriber_that_has_gone(stage: Stage) -> str:
    queue = stage.client.queue("watcher").create(delete_unused_after=HOUR_S)
    topic = stage.client.topic("changes").create()
    topic.subscribe(queue)
    topic.publish("first")
    stage.every(10 * MINUTE_S, lambda: topic.publish("later"))
    return "watcher"


def batch_in_progress(stage: Stage) -> str:
    """Nothing is leased between two steps, except for the last message. One message fails once, late."""
    queue = stage.client.queue("rows").create()
    queue.send_batch(list(range(62)))

    def work() -> None:
        for message in stage.held.pop(queue.name, ()):
            message.ack()
        for message in queue.receive_batch(max_messages=5, wait=0):
            if (message.body, message.attempt) == (61, 1):
                message.nack("try again", delay=1)
            elif message.body == 61:
                stage.held[queue.name] = [message]
            else:
                message.ack()

    stage.every_step.append(work)
    return queue.name


def long_backlog_at_its_rate(stage: Stage) -> str:
    """It lasts more than a day."""
    queue = stage.client.queue("calls").create(rate={"messages": 1, "per": "4m"})
    queue.send_batch(list(range(500)))
    stage.every_step.append(lambda: ack_some(queue, 1))
    return queue.name


def backlog_at_an_hourly_rate(stage: Stage) -> str:
    queue = stage.client.queue("letters").create(rate={"messages": 3, "per": "1h"})
    queue.send_batch(list(range(20)))
    stage.every_step.append(lambda: ack_some(queue, 3))
    return queue.name


def requests_of_which_a_few_time_out(stage: Stage) -> str:
    queue = stage.client.queue("prices").create(attempts_max=3, retention=HOUR_S)

    def answer() -> None:
        queue.send("sloop", ttl=10)
        _ack_all(queue)

    answer()
    stage.every_step.append(answer)
    stage.every(20 * MINUTE_S, lambda: queue.send("unanswered", ttl=10))
    return queue.name


def queues_of_the_definitions_files(stage: Stage) -> str:
    """Each gets traffic, of which every message fails once. Push targets have their own tests."""
    definitions = "".join(_queue_tables())
    queues = tomllib.loads(definitions)["queues"]
    assert len(queues) > 10
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "queues.toml")
        file.write_text(definitions)
        assert run(["apply", str(file), "--url", stage.client.url]) == 0
    dead_letter_queues = {settings.get("dead_letter_queue") for settings in queues.values()}
    used = [stage.client.queue(name) for name in queues if name not in dead_letter_queues]

    def send_and_fail() -> None:
        for queue in used:
            queue.send("order", group="customer", dedup_id=str(stage.elapsed_s))
            queue.receive_batch(wait=0)[0].nack("try again")
        stage.after_next_step(lambda: [_ack_all(queue) for queue in used])

    send_and_fail()
    stage.every(HOUR_S, send_and_fail)
    return "file"


def _queue_tables() -> Iterator[str]:
    """Yield the queues' tables from the definitions files of the manual and the examples, prefixed for each file."""
    pages = sorted((ROOT / "docs").rglob("*.md"))
    texts = [block.text for page in pages for block in code_blocks(page.read_text()) if block.language == "toml"]
    texts += [file.read_text() for file in sorted((ROOT / "examples").glob("*/queues.toml"))]
    for number, text in enumerate(texts):
        for name, settings in QUEUE_TABLE.findall(text):
            prefixed = settings.replace('dead_letter_queue = "', f'dead_letter_queue = "file{number}-')
            unquoted = name.strip('"')
            yield f'[queues."file{number}-{unquoted}"]\n{prefixed}'
