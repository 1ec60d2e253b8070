"""The CLI against a real node: output and exit codes."""

import asyncio
import io
import json
import sys
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

import aiohttp
import pytest

from tests.processes.nodes import Cluster
from trimaran.cli.main import run

pytestmark = pytest.mark.processes
_numbers = count()


def run_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("node"), 1)

    async def start() -> None:
        async with aiohttp.ClientSession() as cluster.http:
            cluster.nodes["n1"].start()
            await cluster.ready("n1")

    try:
        asyncio.run(start())
        yield cluster.nodes["n1"].url
    finally:
        cluster.nodes["n1"].kill()


node = pytest.fixture(run_node, scope="module", name="node")
own_node = pytest.fixture(run_node, name="own_node")

Trimaran = Callable[..., tuple[int, str, str]]


@pytest.fixture
def trimaran(node: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Trimaran:
    """Run a command and return its exit code, stdout and stderr."""
    monkeypatch.setenv("TRIMARAN_URL", node)

    def command(*tokens: str, stdin: bytes = b"") -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        code = run(tokens)
        captured = capsys.readouterr()
        return code, captured.out, captured.err

    return command


@pytest.fixture
def queue(trimaran: Trimaran) -> str:
    name = f"orders-{next(_numbers)}"
    assert trimaran("queues", "create", name)[0] == 0
    return name


def receive(trimaran: Trimaran, queue: str, *flags: str) -> list[dict[str, object]]:
    return [json.loads(line) for line in trimaran("receive", queue, "--json", *flags)[1].splitlines()]


@pytest.mark.extended
def test_send_receive_and_ack(trimaran: Trimaran, queue: str) -> None:
    assert trimaran("send", queue, "one slööp", "-a", "colour=red") == (0, f"sent message 1 to {queue}\n", "")
    code, output, _ = trimaran("receive", queue)
    assert code == 0
    assert "attempt 1" in output
    assert "colour: red" in output
    assert "    one slööp\n" in output
    receipt = output.split("receipt ")[1].strip()
    assert trimaran("ack", queue, receipt) == (0, "acked 1 of 1\n", "")
    code, _, output = trimaran("ack", queue, receipt, "nonsense")
    assert code == 1
    assert "stale" in output
    assert "invalid" in output


def test_scrub_runs_on_request(trimaran: Trimaran, queue: str) -> None:
    code, output, errors = trimaran("scrub")
    assert (code, errors) == (0, "")
    assert output.split()[:5] == ["node", "passes", "bytes", "damages", "repairs"]
    code, output, _ = trimaran("scrub", "--json")
    (node,) = json.loads(output)["nodes"]
    assert code == 0
    assert node["scrub"]["passes"] >= 2
    assert node["scrub"]["bytes"] > 0


@pytest.mark.extended
def test_receive_filter_returns_only_matches(trimaran: Trimaran, queue: str) -> None:
    for colour in ("blue", "red", "blue", "red"):
        assert trimaran("send", queue, f"a {colour} boat", "-a", f"colour={colour}")[0] == 0
    wanted = '{"colour": ["red"]}'
    received = receive(trimaran, queue, "--max", "9", "--filter", wanted, "--ack")
    assert [message["body"] for message in received] == ["a red boat", "a red boat"]
    assert trimaran("receive", queue, "--filter", wanted, "--wait", "100ms")[:2] == (3, "")
    code, _, output = trimaran("receive", queue, "--filter", "red")
    assert code == 2
    assert "--filter is not JSON" in output
    code, _, output = trimaran("receive", queue, "--filter", '{"colour": "red"}')
    assert code == 1
    assert "$.filter/colour" in output
    assert wanted.replace(" ", "") in trimaran("queues", "show", queue, "--json")[1].replace(" ", "")


def test_receive_from_empty_queue_has_a_distinct_exit_code(trimaran: Trimaran, queue: str) -> None:
    assert trimaran("receive", queue) == (3, "", f"no message is available in {queue}\n")


def test_send_lines_keeps_order_and_ack_removes_the_messages(trimaran: Trimaran, queue: str, tmp_path: Path) -> None:
    lines = [f"line {number}" for number in range(2500)]
    file = tmp_path / "lines.txt"
    file.write_text("\n".join(lines) + "\n")
    assert trimaran("send", queue, "--file", str(file))[1] == f"sent 2,500 messages to {queue}\n"
    received = receive(trimaran, queue, "--max", "3000", "--ack")
    assert [message["body"] for message in received] == lines
    assert json.loads(trimaran("queues", "show", queue, "--json")[1])["leased"] == 0


@pytest.mark.parametrize(
    ("stdin", "flags", "bodies"),
    [
        (b"a\nb\r\n\nc", ("--file", "-"), ["a", "b", "c"]),
        (b"a\nb\r\n\nc", ("--file", "-", "--encoding", "binary"), ["a", "b", "", "c"]),
        (b"a\nb\n", ("-",), ["a\nb\n"]),
        (b"", ("-",), [""]),
        (b"", ("--", "-x"), ["-x"]),
    ],
)
def test_send_reads_bodies_from_stdin(
    trimaran: Trimaran, queue: str, stdin: bytes, flags: tuple[str, ...], bodies: list[str]
) -> None:
    assert trimaran("send", queue, *flags, stdin=stdin)[0] == 0
    assert [message["body"] for message in receive(trimaran, queue, "--max", "9")] == bodies


def test_binary_bodies_arrive_unchanged(trimaran: Trimaran, queue: str) -> None:
    trimaran("send", queue, "-", stdin=b"\xff\x00\xfe")
    assert receive(trimaran, queue)[0]["body_base64"] == "/wD+"


def test_terminal_control_codes_in_bodies_are_escaped(trimaran: Trimaran, queue: str) -> None:
    trimaran("send", queue, "red \x1b[31m alert")
    assert "red \\x1b[31m alert" in trimaran("receive", queue)[1]


def test_receipts_are_read_from_stdin(trimaran: Trimaran, queue: str) -> None:
    trimaran("send", queue, "--file", "-", stdin=b"a\nb\n")
    receipts = "".join(f"{message['receipt']}\n" for message in receive(trimaran, queue, "--max", "2"))
    code, output, _ = trimaran("ack", queue, "-", "--json", stdin=receipts.encode())
    assert code == 0
    assert [json.loads(line)["status"] for line in output.splitlines()] == ["acked", "acked"]


def test_queues_are_listed_purged_and_deleted(trimaran: Trimaran, queue: str) -> None:
    trimaran("send", queue, "x")
    assert queue in trimaran("queues")[1]
    listed = json.loads(trimaran("queues", "list", "--json")[1])["queues"]
    assert [each["ready"] for each in listed if each["queue"] == queue] == [1]
    assert trimaran("queues", "purge", queue)[0] == 2
    assert trimaran("queues", "purge", queue, "--yes")[0] == 0
    assert json.loads(trimaran("queues", "show", queue, "--json")[1])["ready"] == 0
    assert trimaran("queues", "delete", queue, "--yes")[0] == 0
    assert trimaran("queues", "show", queue)[0] == 1


def test_cluster_status_is_shown(trimaran: Trimaran) -> None:
    code, output, _ = trimaran("cluster")
    assert code == 0
    assert "n1" in output
    assert json.loads(trimaran("cluster", "--json")[1])["shards"][0]["leader"] == "n1"


def test_errors_name_a_remedy(trimaran: Trimaran) -> None:
    code, _, output = trimaran("send", "no-such-queue", "x")
    assert code == 1
    assert output.startswith("trimaran: There is no such queue")
    assert "Create it" in output
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("tokens", "said"),
    [
        (("send", "orders"), "give either a body"),
        (("send", "orders", "-", "--encoding", "cp1252"), "needs --file"),
        (("send", "orders", "x", "--file", "y"), "give either a body"),
        (("send", "", "x"), "name is empty"),
        (("send", "orders", "x", "-a", "colour=red", "-a", "colour=blue"), "colour is given twice"),
        (("message", "set", "orders", "1", "-a", "colour=red", "-a", "colour=blue"), "colour is given twice"),
        (("topics", "publish", "news", "x", "-a", "colour=red", "-a", "colour=blue"), "colour is given twice"),
        (("queues", "set", "orders", "lease=1m", "lease_ms=5000"), "lease_ms is given twice"),
        (("queues", "create", "orders", "--retention", "1h", "--set", "retention=2h"), "retention_ms is given twice"),
        (("nack", "orders", "1", "--dead-letter", "--delay", "5s"), "--delay has no effect"),
        (("send", "orders", "x", "-a", "colour"), "'colour' is not NAME=VALUE"),
        (("send", "orders", "--file", "/nowhere/at/all"), "cannot be read: No such file"),
        (("send", "orders", "x", "--url", "localhost:port"), "is not a valid node URL"),
        (("receive", "orders", "--max", "0"), "--max"),
        (("queues", "delete", "orders"), "Add --yes"),
        (("serve", "--node", "n4", "--peers", "n1=127.0.0.1:7800"), "--node n4 is not among --peers n1"),
        (("local", "--nodes", "2"), "a cluster has 1, 3, 5 or 7 nodes"),
        (("nonsense",), "nonsense"),
    ],
)
def test_usage_errors_exit_with_code_2(trimaran: Trimaran, tokens: tuple[str, ...], said: str) -> None:
    code, out, err = trimaran(*tokens)
    assert code == 2
    assert said in out + err
    assert "Traceback" not in err


@pytest.mark.parametrize("command", ["serve", "local", "send", "receive", "ack", "queues", "cluster", "bench"])
def test_help_of_every_command_has_an_example(trimaran: Trimaran, command: str) -> None:
    code, output, _ = trimaran(command, "--help")
    assert code == 0
    assert f"trimaran {command}" in output.split("Usage:")[1].split("\n", 1)[1]


def test_help_shows_meaningful_defaults(trimaran: Trimaran) -> None:
    _, output, _ = trimaran("serve", "--help")
    assert "256GiB" in output
    assert "default: False" not in output


def test_quotas_are_set_listed_and_deleted(trimaran: Trimaran) -> None:
    assert "There are no quotas" in trimaran("quotas")[1]
    limits = ("--queues", "100", "--stored-bytes", "10GiB", "--requests-per-s", "2000")
    assert trimaran("quotas", "set", "quota-*", *limits)[0] == 0
    assert trimaran("queues", "create", "quota-1")[0] == 0
    code, out, _ = trimaran("quotas", "--json")
    reported = {"queues": 100, "stored_bytes": 10 * 2**30, "requests_per_s": 2000}
    assert (code, json.loads(out)["quotas"][0]["limits"]) == (0, reported)
    assert "1 of 100" in " ".join(trimaran("quotas")[1].split())
    assert trimaran("quotas", "set", "quota-*", "--stored-bytes", "much")[0] == 2
    assert trimaran("queues", "delete", "quota-1", "--yes")[0] == 0
    assert trimaran("quotas", "delete", "quota-*")[0] == 0


@pytest.mark.extended
def test_access_keys_are_created_used_and_revoked(
    trimaran: Trimaran, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, own_node: str
) -> None:
    monkeypatch.setenv("TRIMARAN_URL", own_node)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert "full access" in trimaran("keys")[1]
    assert "24 hours" in trimaran("keys", "rotate-signing-key")[1]
    assert "no longer served" in trimaran("keys", "rotate-signing-key", "--drop-old")[1]
    code, out, _ = trimaran("keys", "create", "--role", "admin", "--save", "--note", "mine")
    saved = (tmp_path / "trimaran" / "key").read_text().strip()
    assert (code, saved in out) == (0, True)
    assert (tmp_path / "trimaran" / "key").stat().st_mode & 0o777 == 0o600
    admin, _, secret = saved.partition(":")
    code, _, err = trimaran("keys", "create", "--role", "consumer", "--save")
    assert (code, "--force" in err, (tmp_path / "trimaran" / "key").read_text().strip()) == (1, True, saved)
    assert [key["id"] for key in json.loads(trimaran("keys", "--json")[1])["keys"]] == [admin]
    code, out, _ = trimaran("keys", "create", "--role", "producer", "--queues", "a-*", "--queues", "b", "--json")
    made = json.loads(out)
    assert (code, made["queues"]) == (0, ["a-*", "b"])
    code, out, _ = trimaran("keys", "list")
    assert (code, admin in out, made["id"] in out, secret in out) == (0, True, True, False)
    assert "a-*, b" in trimaran("keys", "show", made["id"])[1]
    with monkeypatch.context() as other:
        other.setenv("TRIMARAN_KEY", f"{made['id']}:{made['secret']}")
        code, _, err = trimaran("queues", "create", "a-1")
        assert (code, "lacks the role manager on the queue a-1" in err) == (1, True)
        other.setenv("TRIMARAN_KEY", "nonsense")
        assert trimaran("queues")[0] == 2
        other.setenv("TRIMARAN_KEY", f"{made['id']}:wrong")
        code, _, err = trimaran("queues")
        assert (code, "Authentication failed" in err) == (1, True)
    assert trimaran("keys", "revoke", made["id"])[0] == 0
    code, _, err = trimaran("keys", "show", made["id"])
    assert (code, "There is no such access key" in err) == (1, True)
    assert trimaran("bench", "--messages", "20", "--connections", "2")[0] == 0
    flags = ["--role", "monitor", "--grant", "consumer:a", "--grant", "producer:b*,c", "--trust", "k8s:sub=a:b=[c]"]
    code, out, err = trimaran("keys", "create", *flags)
    assert "warning" not in err
    (trusting,) = (key["id"] for key in json.loads(trimaran("keys", "--json")[1])["keys"] if key["trusts"])
    shown = " ".join(trimaran("keys", "show", trusting)[1].split())
    assert trimaran("keys", "set", trusting, "--remove-grant", "consumer:c")[0] == 1
    flags = ["--remove-grant", "producer:c", "--add-grant", "consumer:queues/d", "--add-trust", "k8s[a=1][b=2]"]
    _, edited, err = trimaran("keys", "set", trusting, *flags)
    assert " ".join(edited.split()).endswith("k8s:sub=a:b=[c] consumer a, queues/d k8s[a=1][b=2] producer b*")
    assert 'a is "1" and b is "2" can also get this key' in err
    assert "warning: the trusts of k8s test different claims" in err
    assert trimaran("keys", "revoke", trusting)[0] == 0
    assert "monitor for *; consumer for a; producer for b*, c. It has no secret" in out
    assert shown.endswith("k8s:sub=a:b=[c] consumer a producer b*, c")
    code, out, err = trimaran("keys", "create", "--role", "monitor", "--trust", "k8s:aud=trimaran", "--json")
    assert trimaran("keys", "revoke", json.loads(out)["id"])[0] == 0
    assert "trusts them all" in err
    code, _, err = trimaran("keys", "revoke", admin)
    assert (code, "last admin key" in err) == (1, True)


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("", "--role ROLE or --grant"),
        ("--grant consumer", "ROLE:PATTERN"),
        ("--grant orders:consumer", "The roles are"),
        ("--grant consumer:a --queues b", "--queues belongs to --role"),
        ("--role viewer --trust okta=support", "ISSUER:CLAIM=VALUE"),
        ("--role viewer --trust https://issuer.example:sub=a", "[oidc.NAME]"),
        ("--role viewer --trust okta:groups=a --save", "no secret to save"),
    ],
)
def test_key_creation_explains_wrong_flags(trimaran: Trimaran, flags: str, advice: str) -> None:
    code, _, err = trimaran("keys", "create", *flags.split())
    assert (code, advice in err) == (2, True)


def test_seal_key_is_not_replaced(trimaran: Trimaran, tmp_path: Path) -> None:
    path = str(tmp_path / "seal.key")
    assert trimaran("keys", "seal-key", path)[0] == 0
    code, _, err = trimaran("keys", "seal-key", path)
    assert (code, "exists" in err) == (1, True)
