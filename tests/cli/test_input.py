"""Files and values as people save and type them give the same result as the clean form, or an error with the cause."""

import base64
import codecs
import json
from pathlib import Path

import pytest
from cyclopts import Token

from tests.api.validated_requests import ask
from tests.cli.test_message import trimaran
from tests.cli.test_queues import node, settings
from trimaran.api.access import sealing
from trimaran.api.input.values import parse_size
from trimaran.cli import main
from trimaran.cli.terminal.saved_key import key_file, user_key
from trimaran.client.nodes import Nodes
from trimaran.common.durations import parse_duration_ms
from trimaran.node.config import ConfigError
from trimaran.node.config_loading import load

pytestmark = pytest.mark.slow

__all__ = ["node", "trimaran"]

SAVED_AS = {
    "clean": lambda text: text.encode(),
    "bom": lambda text: text.encode("utf-8-sig"),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "blank-lines": lambda text: ("\n" + text.replace("\n", "\n \t\n\n")).encode(),
    "no-final-newline": lambda text: text.rstrip("\n").encode(),
}
STRUCTURED_AS = SAVED_AS | {"utf-16-without-bom": lambda text: text.encode("utf-16-le")}
saved_in_any_way = pytest.mark.parametrize("save", STRUCTURED_AS.values(), ids=STRUCTURED_AS)
LINES = ['{"name": "Jörg"}', " indented \u2028 and separated ", "⛵"]


async def bodies(node):
    messages = (await ask(node, "GET", "/v1/queues/q/messages"))["messages"]
    return [each["body"] if "body" in each else base64.b64decode(each["body_base64"]) for each in messages]


@pytest.fixture
async def queue(node):
    await ask(node, "PUT", "/v1/queues/q", {})


@pytest.mark.parametrize("save", SAVED_AS.values(), ids=SAVED_AS)
async def test_send_file_gives_the_same_messages(node, queue, trimaran, tmp_path, save):
    (tmp_path / "f").write_bytes(save("\n".join(LINES) + "\n"))
    assert (await trimaran("send", "q", "--file", str(tmp_path / "f")))[0] == 0
    assert await bodies(node) == LINES


def path_arguments(app):
    for argument in app.assemble_argument_collection() if app.default_command else ():
        if "Path" in str(argument.hint):
            yield f"{app.name[0]} {argument.name}", argument
    for name in app:
        if not name.startswith("-"):
            yield from path_arguments(app[name])


@pytest.mark.extended
def test_every_path_argument_expands_the_home_directory(monkeypatch):
    monkeypatch.setenv("HOME", "/home/someone")
    found, token = dict(path_arguments(main._app(False))), Token(value="~/x")
    assert "recover --data" in found
    unexpanded = [
        name
        for name, argument in found.items()
        if not (convert := argument.parameter.converter) or convert(Path, [token]) != Path("/home/someone/x")
    ]
    assert not unexpanded


async def test_send_file_drops_the_byte_order_marks_of_concatenated_files(node, queue, trimaran, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "f").write_bytes("one\n".encode("utf-8-sig") + "two\n".encode("utf-8-sig"))
    await trimaran("send", "q", "--file=~/f")
    assert await bodies(node) == ["one", "two"]


async def test_send_file_in_a_code_page_sends_nothing_until_the_encoding_is_named(node, queue, trimaran, tmp_path):
    (tmp_path / "f").write_bytes("plain\n\nJörg\n".encode("cp1252"))
    send = ("send", "q", "--file", str(tmp_path / "f"))
    code, _, error = await trimaran(*send)
    assert code == 2
    assert "line 3 is not valid UTF-8 (byte 0xf6)" in error
    assert "--encoding cp1252" in error
    assert "not a known text encoding" in (await trimaran(*send, "--encoding", "rot13"))[2]
    assert await bodies(node) == []
    await trimaran(*send, "--encoding", "cp1252")
    await trimaran(*send, "--encoding", "binary")
    assert await bodies(node) == ["plain", "Jörg", "plain", "", b"J\xf6rg"]


@pytest.mark.parametrize(
    "command",
    [
        ("send", "q", "--jsno"),
        ("send", "q", "--dealy=5s"),
        ("send", "q", "-j"),
        ("send", "q", "—json"),
        ("topics", "publish", "t", "--jsno"),
        ("nack", "q", "receipt", "--dealy", "5s"),
    ],
)
async def test_unknown_flag_is_never_sent_as_data(node, queue, trimaran, command):
    requested = len(node.client.asked)
    code, _, error = await trimaran(*command)
    assert (code, "unknown option" in error) == (2, True), error
    assert len(node.client.asked) == requested


@pytest.mark.parametrize("body", ["-5", "- an item", "-----BEGIN", "--two words"])
async def test_body_may_begin_with_a_hyphen_if_it_is_no_flag(node, queue, trimaran, body):
    await trimaran("send", "q", body)
    assert await bodies(node) == [body]


async def test_body_that_looks_like_a_flag_follows_two_hyphens(node, queue, trimaran):
    assert (await trimaran("send", "q", "--", "--jsno"))[0] == 0
    assert await bodies(node) == ["--jsno"]


@saved_in_any_way
async def test_receipts_and_transactions_are_read_in_any_form(node, queue, trimaran, tmp_path, save):
    steps = {"sends": [{"queue": "q", "messages": [{"body": line} for line in LINES]}]}
    (tmp_path / "f").write_bytes(save(json.dumps(steps, indent=1, ensure_ascii=False)))
    await trimaran("transaction", str(tmp_path / "f"))
    assert await bodies(node) == LINES
    received = (await ask(node, "POST", "/v1/queues/q/receive", {"max": 9}))["messages"]
    receipts = save("".join(f"{message['receipt']} \n" for message in received))
    assert (await trimaran("ack", "q", "-", stdin=receipts))[:2] == (0, "acked 3 of 3\n")


@saved_in_any_way
@pytest.mark.parametrize("padding", [0, 300_000], ids=["small", "large"])
async def test_http_body_is_read_in_any_unicode_encoding(node, queue, save, padding):
    body = "Jörg" + "." * padding
    request = save(json.dumps({"body": body}, indent=1, ensure_ascii=False))
    for _ in range(2):  # the second request may take the fast path
        assert (await ask(node, "POST", "/v1/queues/q/messages", request)).status == 201
    assert await bodies(node) == [body, body]


@saved_in_any_way
def test_configuration_and_key_files_are_read_in_any_form(tmp_path, monkeypatch, save):
    (tmp_path / "node.toml").write_bytes(save('# Jörg\nnode = "n7"\nstore_bytes_max = "10GB"\n'))
    config = load({}, file=tmp_path / "node.toml")
    assert (config.node, config.store_bytes_max) == ("n7", 10**10)

    sealing.make(tmp_path / "clean.key")
    (tmp_path / "saved.key").write_bytes(save((tmp_path / "clean.key").read_text()))
    assert sealing.read(tmp_path / "saved.key") == sealing.read(tmp_path / "clean.key")

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("TRIMARAN_KEY", raising=False)
    key_file().parent.mkdir()
    key_file().write_bytes(save("ID:secret\n"))
    assert user_key("http://127.0.0.1:7700") == "ID:secret"


def test_configuration_in_a_code_page_is_refused_with_its_line_and_the_remedy(tmp_path):
    (tmp_path / "node.toml").write_text('node = "n7"\n# Jörg\n', "cp1252")
    with pytest.raises(ConfigError, match="line 2 .* as UTF-8"):
        load({}, file=tmp_path / "node.toml")


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("data", "~/store", Path("/home/someone/store")),
        ("data", "/srv/store\r", Path("/srv/store")),
        ("node", "n2\r", "n2"),
        ("plain_http", "Yes", True),
        ("plain_http", "off\r", False),
        ("log_level", "INFO", "info"),
        ("log_format", "Console ", "console"),
        ("scrub_interval_ms", "1h30m", 5_400_000),
        ("scrub_interval_ms", "250", 250),
        ("store_bytes_max", "1.5GiB", 3 << 29),
        ("peers", "n1 = a:1 ,\nn2= b:2\r", {"n1": "a:1", "n2": "b:2"}),
    ],
)
def test_node_setting_is_parsed_as_typed(monkeypatch, name, text, value):
    monkeypatch.setenv("HOME", "/home/someone")
    assert getattr(load({}, {f"TRIMARAN_{name.upper()}": text}), name) == value


@pytest.mark.parametrize("written", ["~/store", "store\r"])
def test_data_directory_that_an_earlier_release_created_under_the_literal_name_is_kept(tmp_path, monkeypatch, written):
    monkeypatch.chdir(tmp_path)
    Path(written).mkdir(parents=True)
    assert load({"data": written}).data == Path(written)


@pytest.mark.parametrize(
    ("name", "text", "cause"),
    [
        ("store_bytes_max", "1,5GB", "is not a size"),
        ("plain_http", "maybe", "write true or false"),
        ("scrub_interval_ms", "1M", "minutes or months"),
        ("http", "http://127.0.0.1:7700", "is a URL"),
        ("data", "~no-such-user/store", "home directory"),
    ],
)
def test_node_setting_that_is_wrong_or_ambiguous_names_the_cause(name, text, cause):
    with pytest.raises(ConfigError, match=cause):
        load({name: text})


async def test_queue_settings_are_parsed_by_their_type(trimaran):
    await trimaran("queues", "create", "2024")
    typed = ("fair=True", "lease_ms = 30 s", "bytes_max=10MiB", "dead_letter_queue=2024", "on_expiry=DEAD_LETTER")
    await trimaran(
        "queues", "create", "q", "--set", 'rate={"messages": 5, "per_ms": "1m"}', "--set", 'tags={"a_ms": "x"}'
    )
    assert (await trimaran("queues", "set", "q", *typed))[0] == 0
    found = await settings(trimaran, "q")
    wanted = {"fair": True, "lease_ms": 30_000, "bytes_max": 10 << 20, "dead_letter_queue": "2024"}
    assert found == found | wanted | {"on_expiry": "dead_letter", "tags": {"a_ms": "x"}}
    assert found["rate"]["per_ms"] == 60_000
    await trimaran("queues", "set", "q", "dead_letter_queue=null", "on_expiry=drop")
    assert (await settings(trimaran, "q"))["dead_letter_queue"] is None
    assert "lease_ms: 'soon' is not a duration" in (await trimaran("queues", "set", "q", "lease_ms=soon"))[2]


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("5min", 300),
        ("5 m", 300),
        ("1h30m", 5400),
        ("1 h 30 min", 5400),
        ("30S", 30),
        ("2w", 1_209_600),
        ("1.5h", 5400),
        (".5", 0.5),
    ],
)
def test_duration_forms(text, seconds):
    assert parse_duration_ms(text) == 1000 * seconds


@pytest.mark.parametrize("text", ["", "1h30", "30m1h", "1m1m", "1,5h", "-5s", "1 000", "1.2.3s", "5 months", "٣s"])
def test_duration_that_could_be_misread_is_refused(text):
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration_ms(text)


@pytest.mark.parametrize(
    ("text", "size"), [("10GB", 10**10), ("10gb", 10**10), ("10G", 10 << 30), ("10Gi", 10 << 30), ("256 KiB", 1 << 18)]
)
def test_size_forms(text, size):
    assert parse_size(text) == size


@pytest.mark.parametrize(("zone", "stored"), [("utc", "UTC"), ("europe/berlin", "Europe/Berlin")])
async def test_time_zone_is_stored_in_its_own_spelling(node, queue, zone, stored):
    schedule = {"queue": "q", "cron": "0 9 * * *", "time_zone": zone, "message": {"body": "x"}}
    await ask(node, "PUT", "/v1/schedules/s", schedule)
    assert (await ask(node, "GET", "/v1/schedules/s"))["time_zone"] == stored


async def test_time_may_be_lower_case_and_must_have_an_offset(node, queue):
    await ask(node, "POST", "/v1/queues/q/messages", {"body": "x", "at": "2023-11-15t08:00:00z"})
    assert (await ask(node, "GET", "/v1/queues/q/messages"))["messages"][0]["due"] == "2023-11-15T08:00:00.000Z"
    refused = await ask(node, "POST", "/v1/queues/q/messages", {"body": "x", "at": "2023-11-15T08:00:00"})
    assert "no UTC offset" in refused["detail"]


def test_url_without_a_scheme_is_http_unless_that_could_expose_a_key(monkeypatch):
    monkeypatch.delenv("TRIMARAN_KEY", raising=False)
    assert Nodes("mq:7700, [::1]:7701/", None, None, 0).urls == ["http://mq:7700", "http://[::1]:7701"]
    assert Nodes("127.0.0.1:7700", "ID:secret", None, 0).urls == ["http://127.0.0.1:7700"]
    with pytest.raises(ValueError, match="write https://mq:7700 or http://mq:7700"):
        Nodes("mq:7700", "ID:secret", None, 0)


async def test_empty_settings_file_creates_a_queue_but_never_resets_one(node):
    assert (await ask(node, "PUT", "/v1/queues/q", b"")).status == 201
    await ask(node, "PATCH", "/v1/queues/q", {"attempts_max": 5})
    kept = await ask(node, "PUT", "/v1/queues/q", b"")
    assert (kept.status, kept["changed"], kept["settings"]["attempts_max"]) == (200, False, 5)
    assert "no body" in kept["warnings"][0]
    for _ in range(2):
        assert (await ask(node, "PUT", "/v1/queues/q", b"", **{"Idempotency-Key": "k"})).status == 200
    assert (await ask(node, "PUT", "/v1/queues/q", {}))["settings"]["attempts_max"] == 0


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (b'{"fair": true,\n}', "line 2, column 1: trailing comma"),
        ('{"tags": {"ö": ""} // no\n}'.encode(), "line 1, column 20: JSON has no comments"),
        (b"{} # no", "column 4: JSON has no comments"),
        (b"{'fair': true}", "column 2: strings need straight double quotes"),
        (b'{"tags": {"a": "\xf6"}}', "column 17: byte 0xf6"),
        (b'{"fair": true', "is incomplete"),
        (b'{"overflow": "REJECT"}', "one of dead_letter, drop_oldest, reject."),
        (b'{"instead_of": {"on_expiry": "x"}}', "one of dead_letter, drop."),
    ],
)
async def test_http_body_that_is_wrong_names_the_position_or_the_choices(node, body, cause):
    refused = await ask(node, "PATCH", "/v1/queues/q", body)
    assert cause in refused["detail"] + refused["remedy"]


async def test_count_may_have_leading_zeros_but_no_ambiguous_separator(queue, trimaran):
    await trimaran("queues", "set", "q", "attempts_max=010", "messages_max=10_000")
    for text in ("10,000", "10.000", "true"):
        code, _, err = await trimaran("queues", "set", "q", f"messages_max={text}")
        assert (code, "write only digits" in err) == (2, True)
    found = await settings(trimaran, "q")
    assert (found["attempts_max"], found["messages_max"]) == (10, 10_000)
