"""Where the client finds its nodes, and how it explains a failure to connect."""

import ssl

import pytest

from tests.client.rules.cluster import DOWN, LOST, Cluster, Reply, Sender
from trimaran import AsyncClient
from trimaran.client.errors import Unavailable
from trimaran.client.transport.attempts import describe
from trimaran.common import resolver


def test_addresses_default_to_the_local_cluster_and_to_http(cluster: Cluster) -> None:
    assert AsyncClient().nodes.urls == [f"http://127.0.0.1:{port}" for port in (7700, 7701, 7702)]
    assert AsyncClient("node.invalid:1").nodes.urls == ["http://node.invalid:1"]


def test_resolver_keeps_the_scope_of_an_address(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(0, 0, 0, "", address) for address in [("127.0.0.1", 1), ("::1", 2, 0, 0), ("::1", 3, 0, 9)]]
    monkeypatch.setattr(resolver, "unpatched", lambda module, name: lambda *arguments: found)
    resolved = cluster.run(resolver.Resolver().resolve("localhost"))
    assert [(each["host"], each["port"]) for each in resolved] == [("127.0.0.1", 1), ("::1", 2), ("::1%9", 3)]


def test_connection_failures_are_explained(cluster: Cluster, sender: Sender) -> None:
    mismatch = ssl.SSLCertVerificationError()
    mismatch.verify_code, mismatch.verify_message = 62, "mismatch"
    assert describe(mismatch).endswith("that the certificate lists")
    assert [describe(each) for each in (OSError(), ssl.SSLError(1, "cause"))] == ["OSError", "cause"]
    cluster.faults = {"a": Reply(connecting="plain"), "b": LOST, "c": DOWN}
    with pytest.raises(Unavailable, match="plain HTTP, use http://.*serves HTTPS, use https://"):
        sender(retry_timeout=0)("x")
