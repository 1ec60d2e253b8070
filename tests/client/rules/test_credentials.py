"""Where the client finds its key, its token and the CA certificate."""

import ssl
from pathlib import Path
from typing import Any

import pytest

from tests.client.rules.cluster import Cluster
from trimaran import TemporaryKey
from trimaran.client.errors import AccessDenied


def test_token_file_from_the_environment_is_exchanged(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "token").write_text("a.b.c\n")
    monkeypatch.setenv("TRIMARAN_KEY_ID", "parent")
    monkeypatch.setenv("TRIMARAN_TOKEN_FILE", str(tmp_path / "token"))
    cluster.blocking_client().queue("q").info()
    assert cluster.bodies("temporary-keys") == [{"key": "parent", "token": "a.b.c"}]


@pytest.mark.parametrize(
    ("names", "text"),
    [("KEY TOKEN_FILE", "both"), ("KEY_ID", "KEY_ID needs"), ("TOKEN_FILE", "TOKEN_FILE needs"), ("CA", "not found")],
)
def test_credentials_in_the_environment_are_validated(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, names: str, text: str
) -> None:
    for name in names.split():
        monkeypatch.setenv(f"TRIMARAN_{name}", "x")
    with pytest.raises(ValueError, match=text):
        cluster.client()


@pytest.mark.parametrize(
    ("token", "text"), [(b"a.b.c", "has the type bytes"), ("", "is empty"), ("secret", "not a JSON Web Token")]
)
def test_token_that_is_malformed_is_not_sent(cluster: Cluster, token: Any, text: str) -> None:
    with pytest.raises(AccessDenied, match=text):
        cluster.blocking_client(key=TemporaryKey("parent", token=lambda: token)).queue("q").info()
    assert not cluster.calls()


def test_ca_file_is_loaded_once(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    loaded = []
    monkeypatch.setattr(
        "trimaran.client.transport.settings.context_trusting",
        lambda path: loaded.append(path) or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    client = cluster.client(ca=__file__)
    cluster.run(client.queue("q").info())
    assert loaded == [__file__]
    assert client.nodes.settings.tls_context() is client.nodes.settings.tls_context()
