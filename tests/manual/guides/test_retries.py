"""The samples of docs/use/failed-messages.md run, and the default retries in the manual are those of the code."""

import re
import shlex

import pytest

from tests.client.pages import read_page
from tests.manual.guides.runner import blocks
from tests.manual.pages import ROOT
from trimaran.api.aws.sns.delivery_policies import _RetryPolicy
from trimaran.api.push.target import DEFAULT_BACKOFF
from trimaran.cli.main import run
from trimaran.client.client import RETRY_TIMEOUT_S
from trimaran.storage.rules import releases
from trimaran.storage.settings import Backoff, QueueSettings
from trimaran.tasks import retries
from trimaran.tasks.queue_setup import DEFAULT_QUEUE_SETTINGS

PAGE = "failed-messages.md"
DETAILS = "queue-details.md"
QUEUE_ATTEMPTS = QueueSettings().attempts_max


def table(page, heading):
    """Return the cells of the first table under a heading, by row, with the header first."""
    text = re.search(r"(^\|.*\n)+", read_page(page).partition(f"## {heading}\n")[2], re.MULTILINE)[0]
    return [line.strip("| ").split(" | ") for line in text.splitlines() if not line.startswith("|-")]


def defaults(name):
    """Return the attempts, first delay, growth, longest delay and jitter in the one row that has `name`."""
    (row,) = [row for row in table(DETAILS, "Default retries") if name in row[0]]
    return row[1:6]


def duration(seconds):
    for unit, size in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= size:
            return f"{seconds / size:g} {unit}"
    return f"{seconds:g} s" if seconds else "None"


def fixed(attempts, delay_s):
    return [str(attempts or "Unlimited"), duration(delay_s), "None", duration(delay_s), "None"]


def doubling(attempts, backoff):
    assert backoff.kind == "exponential"
    first, longest = duration(backoff.base_ms / 1000), duration(backoff.max_ms / 1000)
    jitter = f"Up to {backoff.jitter_percent}% shorter" if backoff.jitter_percent else "None"
    return [str(attempts or "Unlimited"), first, "Doubles", longest, jitter]


def typescript_ms(file, pattern):
    return int(re.search(pattern + r" ([\d_]+)", (ROOT / "clients/typescript/src" / file).read_text())[1])


def test_retry_defaults_of_queues_tasks_and_push_are_those_of_the_code():
    of_task_queue = Backoff(**DEFAULT_QUEUE_SETTINGS["backoff"])
    sns = _RetryPolicy()
    (sns_delay_s,) = set(sns.delays_s)
    expected = {
        "that nacks": doubling(QUEUE_ATTEMPTS, releases.DEFAULT_BACKOFF),
        "`backoff={}`": doubling(QUEUE_ATTEMPTS, Backoff()),
        "its application created": doubling(DEFAULT_QUEUE_SETTINGS["attempts_max"], of_task_queue),
        "Push": doubling(QUEUE_ATTEMPTS, DEFAULT_BACKOFF),
        "SNS": fixed(sns.num_retries + 1, sns_delay_s),
    }
    assert {name: defaults(name) for name in expected} == expected


def test_retry_timeouts_of_requests_are_those_of_the_code():
    typescript_s = typescript_ms("settings.ts", r"retryTimeoutMs \?\?") / 1000
    (limit,) = [row[-1] for row in table(DETAILS, "Attempts and delays") if "`retry_timeout`" in row[-1]]
    assert re.findall(r"(\d+) seconds", limit) == [f"{RETRY_TIMEOUT_S:g}", f"{typescript_s:g}"]


@pytest.mark.extended
def test_retry_defaults_of_the_frameworks_are_those_of_their_code():
    from celery.app.task import Task
    from dramatiq.middleware import Retries
    from taskiq import SimpleRetryMiddleware

    from trimaran.django import task_options

    theirs = Retries()
    first, longest = duration(theirs.min_backoff / 1000), duration(theirs.max_backoff / 1000)
    assert defaults("dramatiq") == [str(theirs.max_retries + 1), first, "Doubles", longest, "Up to 100% longer"]
    assert defaults("Celery") == fixed(Task.max_retries + 1, Task.default_retry_delay)
    assert defaults("taskiq") == fixed(SimpleRetryMiddleware().default_retry_count, 0)
    django_attempts = task_options.__kwdefaults__["attempts"]
    assert defaults("Django") == doubling(django_attempts, Backoff(**DEFAULT_QUEUE_SETTINGS["backoff"]))


@pytest.mark.extended
def test_retries_docs_first_sample_prints_what_the_page_shows(client, capsys):
    exec(blocks(PAGE, "python")[0], names := {})
    names["client"].close()
    times = re.compile(r"\d+\.\d s")
    assert times.sub("", capsys.readouterr().out) == times.sub("", blocks(PAGE, "text")[0])
    assert client.queue("mails").info()["counts"]["acked"] == 1


@pytest.mark.slow
def test_retries_docs_commands_give_the_delays_that_the_page_shows(client):
    queue = client.queue("mails").create()
    backoffs = []
    for command in blocks(PAGE, "sh"):
        assert not run(shlex.split(command)[1:])
        backoffs.append(queue.info()["settings"].get("backoff"))

    def delays(backoff):
        return [duration(releases.backoff_ms(Backoff(**backoff), attempt, 1, 2) / 1000) for attempt in range(1, 6)]

    assert delays(backoffs[1] | {"jitter_percent": 0}) == table(PAGE, "Wait between attempts")[1][1:]
    assert delays(backoffs[2]) == ["30 s"] * 5


def test_retries_docs_task_has_the_delays_that_the_page_names(monkeypatch):
    exec(blocks(PAGE, "python", "Tasks")[0], names := {})
    monkeypatch.setattr(retries, "JITTER", 0)
    policy = names["notify"].retry
    assert [policy.delay_s(attempt) / 60 for attempt in range(1, 8)] == [0.5, 1, 2, 4, 8, 10, 10]
