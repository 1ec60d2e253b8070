"""The setting `oidc`."""

import json
from pathlib import Path

import pytest

from trimaran.api.input.issuers import IssuerSettings
from trimaran.node.config import Config, ConfigError
from trimaran.node.config_loading import load

USUAL = {"issuer": "https://id.example.com/", "audience": "trimaran"}


def test_issuers_come_from_a_file_or_from_json_and_reach_child_processes(tmp_path):
    (file := tmp_path / "node.toml").write_text(
        '[oidc.okta]\nissuer = "https://id.example.com"\nclient_id = "c"\nca = "~/ca.crt"\n'
        'scopes = "openid groups"\nlifetime_max_ms = "15m"\n'
    )
    config = load({}, {}, file)
    fields = {"ca": Path.home() / "ca.crt", "scopes": ("openid", "groups"), "lifetime_max_ms": 900_000}
    assert config.oidc == {"okta": IssuerSettings("https://id.example.com", client_id="c", **fields)}
    assert Config.from_json(config.to_json()) == config
    assert load({}, {"TRIMARAN_OIDC": json.dumps({"k8s": USUAL})}, file).oidc == {"k8s": IssuerSettings(**USUAL)}
    assert load({}, {"TRIMARAN_OIDC": ""}, file).oidc == {}


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        ("hunter2", "expected JSON"),
        ([], "one table for each issuer"),
        (USUAL, "one table for each issuer"),
        ({f"i{number}": USUAL for number in range(9)}, "at most 8"),
        ({"a": USUAL, "b": USUAL}, "accept the same tokens"),
        ({"a:b": USUAL}, "an issuer's name"),
        ({"k": {}}, "missing required field issuer"),
        ({"k": USUAL | {"isuer": ""}}, "isuer is not a setting"),
        ({"k": USUAL | {"client_secret": "hunter2"}}, "client_secret_file"),
        ({"k": USUAL | {"issuer": "http://id.example.com"}}, "https://"),
        ({"k": USUAL | {"issuer": "https://a:hunter2@id.example.com"}}, "https://"),
        ({"k": USUAL | {"issuer": "id.example.com"}}, "https://"),
        ({"k": USUAL | {"jwks_url": "ftp://a"}}, "jwks_url must"),
        ({"k": USUAL | {"jwks_url": "https://a", "jwks_file": "a"}}, "not both"),
        ({"k": USUAL | {"audience": ""}}, "set audience"),
        ({"k": USUAL | {"audience": ["a"]}}, "Expected str, got array - at audience"),
        ({"k": USUAL | {"audience": "sts.amazonaws.com"}}, "only this cluster"),
        ({"k": USUAL | {"audience": USUAL["issuer"]}}, "only this cluster"),
        ({"k": USUAL | {"ca": ""}}, "path is empty"),
        ({"k": USUAL | {"ca": 1}}, "expected a path"),
        ({"k": USUAL | {"client_secret_file": "a"}}, "needs client_id"),
        ({"k": USUAL | {"scopes": ["email"]}}, "openid"),
        ({"k": USUAL | {"lifetime_max_ms": 999}}, "from 1s to 12h"),
        ({"k": USUAL | {"lifetime_max_ms": "13h"}}, "from 1s to 12h"),
    ],
)
def test_invalid_issuer_is_refused_with_its_cause(value, cause):
    with pytest.raises(ConfigError, match=f"^TRIMARAN_OIDC: .*{cause}") as raised:
        load({}, {"TRIMARAN_OIDC": value if isinstance(value, str) else json.dumps(value)})
    assert "hunter2" not in str(raised.value)
