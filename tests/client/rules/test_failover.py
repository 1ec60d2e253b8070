"""Rule 1: the client knows all nodes, and prefers one until it fails."""

import pytest

from tests.client.rules.cluster import (
    DOWN,
    FROZEN,
    LOST,
    NOT_DONE,
    OK,
    UNREACHABLE,
    UNTRUSTED,
    URLS,
    Cluster,
    Sender,
    problem,
)
from trimaran import AsyncClient
from trimaran.client.errors import Unavailable


def test_failover_keeps_a_node_until_it_fails_and_then_tries_it_last(cluster: Cluster, sender: Sender) -> None:
    send = sender()
    cluster.script("send", OK, NOT_DONE, OK, OK, LOST, NOT_DONE)
    assert [send("x") for _ in range(5)] == [1, 2, 3, 4, 5]
    assert "".join(call.node for call in cluster.calls()) == "aabbbcaa"
    assert cluster.now_s == 0


def test_failover_of_concurrent_requests_does_not_push_back_the_next_node(cluster: Cluster) -> None:
    client = cluster.client()
    cluster.script("send", problem(503, after_s=1), problem(503, after_s=2))
    cluster.gather(client.queue("p").send("x"), client.queue("q").send("x"))
    assert cluster.route() == "a@0 a@0 b@1 b@2"


def test_failover_of_a_blocking_send_blames_the_node_that_it_tried(cluster: Cluster) -> None:
    client = cluster.blocking_client()
    cluster.script("send", FROZEN)
    cluster.script("q", problem(503, after_s=1))
    cluster.start(client.core.queue("q").info())
    client.queue("q").send("x")
    assert cluster.route("send") == "a@0 b@15"


def test_failover_tries_every_node_even_without_a_retry_timeout(cluster: Cluster, sender: Sender) -> None:
    cluster.faults = {"a": FROZEN, "b": UNREACHABLE}
    assert sender(retry_timeout=0)("x") == 1
    assert cluster.route() == "a@0 b@15 c@17"


def test_failover_error_names_the_last_failure_of_each_node(cluster: Cluster, sender: Sender) -> None:
    cluster.faults = {"a": DOWN, "b": FROZEN, "c": NOT_DONE}
    with pytest.raises(Unavailable, match=f"within 1 s. {URLS['a']}: connection refused; .*TRIMARAN_URL") as raised:
        sender(retry_timeout=1)("x")
    assert raised.value.failures == {
        URLS["a"]: "connection refused",
        URLS["b"]: "timed out",
        URLS["c"]: "no-leader (outcome: not_done)",
    }


def test_failover_ends_at_once_if_no_certificate_is_trusted(cluster: Cluster, sender: Sender) -> None:
    cluster.fail_all(UNTRUSTED)
    with pytest.raises(Unavailable, match=f"^{URLS['a']}: .*self-signed certificate: pass the CA") as raised:
        sender()("x")
    assert (raised.value.outcome, cluster.route()) == ("not_done", "a@0 b@0 c@0")


def test_failover_passes_over_untrusted_nodes(cluster: Cluster, sender: Sender) -> None:
    cluster.faults = {"a": UNTRUSTED, "b": UNTRUSTED}
    assert sender()("x") == 1


def test_node_list_and_key_come_from_the_environment(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRIMARAN_URL", " 127.0.0.1:3/ ,, http://127.0.0.1:2/proxy/")
    monkeypatch.setenv("TRIMARAN_KEY", "id:secret")
    cluster.script("send", LOST)
    cluster.blocking_client("").queue("q").send("x")
    assert [(call.node, call.line) for call in cluster.calls()] == [
        ("c", "POST /v1/queues/q/messages"),
        ("b", "POST /proxy/v1/queues/q/messages"),
    ]
    assert {call.headers["Authorization"] for call in cluster.calls()} == {"Basic aWQ6c2VjcmV0"}


@pytest.mark.parametrize(
    ("urls", "options", "text"),
    [
        (",", {}, "',' is not a valid"),
        ("ftp://localhost", {}, "'ftp://localhost' is not"),
        ("http://:1", {}, "not a valid"),
        ("http://localhost:0", {}, "not a valid"),
        ("http://localhost:x", {}, "not a valid"),
        ("x" * 32, {}, r"^\*+ is not"),
        ("a@b", {}, r"^\*+ is not"),
        ("http://id:secret@localhost", {"key": "a:b"}, r"//\*+@localhost contains an access key"),
        ("node.invalid:1", {"key": "a:b"}, "has no scheme"),
        ("localhost:1", {"key": "a"}, "ID:SECRET"),
        ("localhost:1", {"ca": "missing.crt"}, "not found"),
    ],
)
def test_node_list_is_validated(cluster: Cluster, urls: str, options: dict, text: str) -> None:
    with pytest.raises(ValueError, match=text):
        AsyncClient(urls, **options)
