"""Definitions files: their round trip, their spellings and their errors."""

import re
import tomllib
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies

from trimaran.api.gateway.message_format import MessageIn
from trimaran.api.native.push_formats import PushTargetIn
from trimaran.api.native.quotas import QuotaIn
from trimaran.api.native.schedules import ScheduleIn
from trimaran.api.native.topics import SubscriptionIn, TopicIn
from trimaran.cli.definitions.lines import KeyLines
from trimaran.cli.definitions.resources import DEFAULTS, NESTED_DEFAULTS
from trimaran.cli.definitions.writer import assignment

pytestmark = pytest.mark.slow

MANUAL = re.search(r"```toml\n(.*?)```", (Path(__file__).parents[2] / "docs/operate/definitions.md").read_text(), re.S)[
    1
]
CANONICAL = r"""
[queues.a]
lease = 0
dead_letter_queue = "z"
backoff = {}
body_bytes_max = 1
retention = "366d"
bytes_max = "8192TiB"
rate = { messages = 1, per = "1001ms" }
tags = { "größe" = "\u001B[2J", lease_ms = "5", message = "" }
paused = true

[queues."b.fifo"]
fifo = true
dead_letters_from = []

[queues.z]
dead_letters_from = ["a"]

[topics.t]
fifo = true
dedup_scope = "group"
tags = { empty = "" }
sns = { ContentBasedDeduplication = "true" }

[topics.t.subscriptions.push]
queue = "b.fifo"
dead_letter_queue = "z"
filter = '{"a": [null, true, 1.5]}'
filter_on = "body"
pattern = "a.*"
sns_envelope = true

[schedules.binary]
topic = "t"
every = "1h"
routing_key = "a.b"
message = { body_base64 = "AP8=", group = "g", attributes = { b = "AA==", f = 1e-07, t = true }, attribute_types = { b = "Binary" } }

[schedules.empty]
queue = "a"
cron = "0 9 * * *"
message = { body = "", key = "k", unique = true, delay = 0, ttl = "1m" }

[quotas."*"]
queues = 1
"""  # noqa: E501


@pytest.mark.extended
async def test_export_returns_the_applied_file_and_a_second_apply_writes_nothing(operator):
    assert "8 to create, 0 to update, 0 to delete." in await operator.diff(CANONICAL, code=5)
    assert await operator.export() == ""
    await operator.apply(CANONICAL)
    assert await operator.export() == CANONICAL
    operator.node.client.asked.clear()
    assert await operator.apply(CANONICAL, "--prune") == "No changes.\n"
    assert all(type(each).__name__.startswith(("List", "Get")) for each in operator.node.client.asked)


@pytest.mark.parametrize(
    ("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")]
)
async def test_definitions_of_the_manual_apply_as_editors_save_them(operator, encoding, newline):
    await operator.apply(MANUAL.replace("\n", newline).encode(encoding))
    assert (await operator.http("GET", "queues/orders"))["settings"]["backoff"] == {"base_ms": 5000, "max_ms": 600_000}
    assert await operator.diff(MANUAL, "--prune") == "No changes.\n"


async def test_definitions_in_other_spellings_converge_and_keep_their_digits(operator):
    text = """
        queues.a = { lease_ms = 30_000, attempts-max = "5", fair = "Yes", overflow = "REJECT", backoff = { base = "1 sec" } }
        topics.t.subscriptions.s = { queue = "a", filter = { b = [0.10], a = [1e2, 5e0, 0.1234567890123456789] } }
        [schedules.s]
        queue = "a"
        cron = "0 9 * * FRI-MON"
        time_zone = "europe/oslo"
        message.body_json = { price = 19.90, exact = 1234567890.123456789 }
    """  # noqa: E501
    await operator.apply(text)
    assert await operator.diff(text) == "No changes.\n"
    assert (await operator.http("GET", "schedules/s"))["message"][
        "body"
    ] == '{"price":19.90,"exact":1234567890.123456789}'


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[queue.a]", "Did you mean queues?"),
        ("[[queues.a]]", "expected a table"),
        ("[queues.a.fifo]", 'write [queues."a.fifo"]'),
        ('[queues.".."]', "not a valid name"),
        ("[queues.valid]", "twice"),
        ("[quotas.a*]", "Put a pattern in quotes"),
        ("[quotas.a]", "at least one limit"),
        ('scope = ["a"]', "before the first table"),
        ("max_attempts = 5", "Did you mean attempts_max?"),
        ("lease = 30", "needs a unit"),
        ("lease = 30s", "in quotes"),
        ("lease = “30s”", "typographic"),
        ("fifo = True", "lower case"),
        ('lease = "13h"', "in milliseconds"),
        ("lease_ms = 1", "1000"),
        ('lease = "1m"\nlease_ms = 5', "another spelling"),
        ("attempts_max = false", "int"),
        ("tags = { a = 1 }", "table of strings"),
        ('tags.default-task-attempts = "1 of 2"', "task workers"),
        ('[topics.t]\nsns.SignatureVersion = "3"', "1 or 2"),
        ('[topics.t]\nfifo = true\nsns.ContentBasedDeduplication = "True"', 'Write "true"'),
        ("attempts_max = inf", "finite"),
        ("tags = { day = 2026-01-01 }", "in quotes"),
        ('overflow = "drop_oldest"', "without messages_max"),
        ('dead_letter_queue = "typo"', "Add [queues.typo]"),
        ('[queues.f]\nfifo = true\ndead_letter_queue = "valid"', "both be fifo"),
        ('dead_letters_from = []\n[queues.b]\ndead_letter_queue = "valid"', "add b to its dead_letters_from"),
        ('fifo = true\n[topics.t.subscriptions.s]\nqueue = "valid"', "fifo topic"),
        ('[topics.t.subscriptions.s]\nqueue = "valid"\nfilter = { a = [{ nope = 1 }] }', "topics.md"),
        ("""[topics.t.subscriptions.s]\nfilter = '{"a": [1], "a": [2]}'""", "same name twice"),
        (
            '[schedules.s]\nqueue = "valid"\nmessage.body = """\n[x]\ncron = "#"\n"""\ncron = "61 * * * *"',
            "character 1",
        ),
        ('fifo = true\n[schedules.s]\nevery = "1h"\nmessage.body = ""\nqueue = "valid"', "needs a group"),
        ("[queues.valid.push]", "needs a URL"),
        ('[queues.valid.push]\nurl = "ftp://127.0.0.1"', "not an http or https URL"),
        ('push.url = { env = "UNSET_HOOK_URL" }', "UNSET_HOOK_URL"),
    ],
)
async def test_definitions_error_names_its_line_and_nothing_is_changed(operator, text, error):
    text = f"[queues.first]\n[queues.valid]  # it's [\n{text}"
    output = await operator.apply(text, code=2)
    assert error in output.partition(f"queues.toml:{len(text.splitlines())}: ")[2], output
    assert await operator.export() == ""


async def test_definitions_errors_are_listed_together_up_to_a_limit(operator):
    output = await operator.diff("".join(f"queues.q{n}.attempts_max = -1\n" for n in range(53)), code=2)
    assert re.findall(r"toml:(\d+):", output) == [str(line) for line in range(1, 51)]
    assert output.endswith("and 3 more\n")


@settings(deadline=None)
@given(strategies.dictionaries(strategies.text(), strategies.text() | strategies.text("\"'\\#[{\n"), max_size=3))
def test_exported_text_is_read_back_unchanged_and_cannot_control_a_terminal(tags):
    line = assignment("tags", tags)
    assert line.isprintable()
    assert tomllib.loads(line) == {"tags": tags}
    assert KeyLines(f"{line}\n[a.b]").line_of(("a", "b")) == 2


def test_definitions_have_every_field_of_the_api():
    requests = {
        "push": PushTargetIn,
        "topic": TopicIn,
        "subscription": SubscriptionIn,
        "schedule": ScheduleIn,
        "quota": QuotaIn,
    }
    for kind, request in requests.items():
        assert {"labels" if name in ("sns", "tags") else name for name in DEFAULTS[kind]} == set(
            request.__struct_fields__
        ) - {"revision"}
    assert {*NESTED_DEFAULTS["message"], "at"} == set(MessageIn.__struct_fields__)
