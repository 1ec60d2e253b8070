"""Node configuration: precedence of the sources, and error messages."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from trimaran.api.input.addresses import Address
from trimaran.api.input.values import format_size, parse_size
from trimaran.cli.serve import _default
from trimaran.node.config import FIELDS, Config, ConfigError, group_of
from trimaran.node.config_loading import load


def test_config_defaults_to_a_single_node_on_loopback() -> None:
    config = load({})
    assert (config.node, config.http, config.raft) == ("n1", "127.0.0.1:7700", "")
    assert config.members == {"n1": ""}, "nobody else can reach it"


def test_config_precedence_is_flag_environment_file_default(tmp_path: Path) -> None:
    file = tmp_path / "trimaran.toml"
    file.write_text('heartbeat_ms = 20\nelection_min_ms = 700\nlog_level = "debug"\nrequest_timeout_ms = 9000\n')
    environment = {"TRIMARAN_HEARTBEAT_MS": "30", "TRIMARAN_ELECTION_MIN_MS": "800", "TRIMARAN_LOG_LEVEL": "error"}
    config = load({"heartbeat_ms": "40"}, environment, file)
    assert (config.heartbeat_ms, config.election_min_ms, config.log_level) == (40, 800, "error")
    assert (config.request_timeout_ms, config.election_max_ms) == (9000, 1200)


def test_config_file_accepts_a_table_for_certificates(tmp_path: Path) -> None:
    file = tmp_path / "trimaran.toml"
    file.write_text(
        'raft = "10.0.0.1:7800"\n[tls]\nca = "/tls/ca.crt"\ncert = "/tls/node.crt"\nkey = "/tls/node.key"\n'
    )
    config = load({"tls_key": "/other/node.key"}, {}, file)
    assert (config.tls_ca, config.tls_cert) == (Path("/tls/ca.crt"), Path("/tls/node.crt"))
    assert config.tls_key == Path("/other/node.key"), "a flag beats the file"
    assert Config.from_json(config.to_json()) == config
    file.write_text('[tls]\ncertificate = "x"\n')
    with pytest.raises(ConfigError, match="tls_certificate in .* is not a setting"):
        load({}, {}, file)


@pytest.mark.parametrize(
    ("given", "field", "expected"),
    [
        ({"store_bytes_max": "8 GiB"}, "store_bytes_max", 8 * 2**30),
        ({"request_bytes_max": "512KiB"}, "request_bytes_max", 512 * 2**10),
        ({"data": "/var/lib/trimaran"}, "data", Path("/var/lib/trimaran")),
        ({"peers": "n1=127.0.0.1:7801, n2=127.0.0.1:7802"}, "peers", {"n1": "127.0.0.1:7801", "n2": "127.0.0.1:7802"}),
        ({"peers": "n1=127.0.0.1:7801,n2=127.0.0.1:7802"}, "raft", "127.0.0.1:7801"),
        ({"http": "[::1]:7700"}, "http", "[::1]:7700"),
        ({"http": "0.0.0.0:7700", "https_cert": "a.crt", "https_key": "a.key"}, "https_key", Path("a.key")),
        ({"http": "0.0.0.0:7700", "plain_http": "true"}, "plain_http", True),
        ({"http": "0.0.0.0:7700", "insecure_listen": "true"}, "plain_http", False),
        ({"raft": "0.0.0.0:7801", "peers": "n1=10.0.0.1:7801,n2=10.0.0.2:7801"}, "raft", "0.0.0.0:7801"),
    ],
)
def test_config_accepts_valid_values(given: dict[str, Any], field: str, expected: object) -> None:
    assert getattr(load(given), field) == expected


THREE = "n1=127.0.0.1:7800,n2=127.0.0.1:7801,n3=127.0.0.1:7802"


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"node": "n4", "peers": THREE}, "--node n4 is not among --peers n1, n2, n3"),
        ({"node": "-x"}, "--node '-x': use 1 to 32 letters"),
        ({"raft": "127.0.0.1:9", "peers": THREE}, "--raft 127.0.0.1:9 is not the address of n1 in --peers"),
        ({"peers": "n1=127.0.0.1:7800,n2=127.0.0.1:7800"}, "--peers n1 and n2 have the same address"),
        ({"peers": "n1=127.0.0.1:7800,n1=127.0.0.1:7801"}, "'n1=127.0.0.1:7801' is given twice"),
        ({"peers": "127.0.0.1:7800"}, "is not NAME=HOST:PORT"),
        (
            {"peers": ",".join(f"n{n}=127.0.0.1:{7800 + n}" for n in range(1, 34))},
            "names 33 nodes, but a cluster",
        ),
        (
            {"http": "127.0.0.1:7800", "raft": "127.0.0.1:7800"},
            "and --raft 127.0.0.1:7800 use the same port",
        ),
        ({"liveness_port": "7700"}, "--liveness-port 7700 is the port of --http or --raft"),
        ({"liveness_port": "7800", "raft": "127.0.0.1:7800"}, "--liveness-port 7800 is the port of"),
        (
            {"tls_ca": "ca.crt", "tls_key": "node.key"},
            "--tls-ca, --tls-cert, --tls-key must be set together: --tls-cert is",
        ),
        ({"https_cert": "a.crt"}, "--https-cert, --https-key must be set together: --https-key is missing"),
        ({"http": "0.0.0.0:7700"}, "--https-cert and --https-key, or add --plain-http if a proxy terminates"),
        ({"http": "localhost"}, "HOST:PORT is expected"),
        ({"http": "::1:7700"}, "write an IPv6 host in brackets"),
        ({"http": "localhost:70000"}, "HOST:PORT is expected"),
        ({"heartbeat_ms": "200"}, "--election-min-ms 600 is less than 4 times --heartbeat-ms 200: use at least 800"),
        ({"election_max_ms": "600"}, "--election-max-ms 600 must be above --election-min-ms 600"),
        ({"request_bytes_max": "17 MiB"}, "exceeds the maximum size of an operation"),
        ({"disk_reserve_bytes": "128 GiB", "store_bytes_max": "255 GiB"}, "is more than half of --store-bytes-max"),
        ({"heartbeat_ms": "often"}, "--heartbeat-ms: 'often' is not a duration"),
        ({"gateways": "0"}, "--gateways: '0' is not allowed: Expected int >= 1"),
        ({"log_format": "xml"}, "choose from json, console"),
        ({"data": ""}, "the path is empty"),
        ({"public_url": "queue.example.com"}, "--public-url 'queue.example.com' is not a URL"),
        ({"public_url": "https://a/?x"}, "expected http(s)://HOST[:PORT][/PATH]"),
    ],
)
def test_config_rejects_invalid_values_with_the_cause(given: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load(given)
    assert said in str(refusal.value)


def test_config_error_names_the_source_of_the_value(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="TRIMARAN_GATEWAYS: 'many'"):
        load({}, {"TRIMARAN_GATEWAYS": "many"})
    file = tmp_path / "trimaran.toml"
    file.write_text("gateways = -1\n")
    with pytest.raises(ConfigError, match=r"gateways in .*trimaran.toml: -1"):
        load({}, {}, file)


@pytest.mark.parametrize(
    ("text", "said"),
    [("heartbeat = 1\n", "heartbeat in .* is not a setting"), ("{", "is not valid TOML"), (None, "cannot be read")],
)
def test_config_file_that_is_invalid_is_rejected(tmp_path: Path, text: str | None, said: str) -> None:
    file = tmp_path / "trimaran.toml"
    if text is not None:
        file.write_text(text)
    with pytest.raises(ConfigError, match=said):
        load({}, {}, file)


def test_config_is_passed_unchanged_to_child_processes() -> None:
    reported = {"public_url": "https://queue.example.com:8443/sqs", "trust_forwarded": True}
    config = load({"peers": THREE, "data": "/x/y", "store_bytes_max": "1 GiB"} | reported)
    assert Config.from_json(config.to_json()) == config
    with pytest.raises(ConfigError, match="child process is invalid"):
        Config.from_json(b'{"node": 1}')


def test_config_describes_every_setting() -> None:
    undescribed = [name for name, field in FIELDS.items() if not field.type.__metadata__[0].description]
    assert not undescribed


@pytest.mark.parametrize(
    ("text", "loopback"),
    [("127.0.0.1:1", True), ("127.8.8.8:1", True), ("[::1]:1", True), ("localhost:1", True)]
    + [("0.0.0.0:1", False), ("[::]:1", False), ("10.0.0.1:1", False), ("localhost.example:1", False)],
)
def test_loopback_detection(text: str, loopback: bool) -> None:
    assert Address.parse(text).is_loopback is loopback
    assert str(Address.parse(text)) == text


def test_size_formatting_matches_parsing() -> None:
    assert [format_size(size) for size in (0, 1000, 2**10, 3 * 2**20, 2**38)] == ["0", "1000", "1KiB", "3MiB", "256GiB"]
    assert all(parse_size(format_size(size)) == size for size in (0, 1, 1025, 2**20, 2**40, 2**41 + 1))


def test_every_default_in_the_help_of_serve_means_the_same_when_it_is_typed() -> None:
    shown = {name: text for name, field in FIELDS.items() if (text := _default(name, field.default))}
    assert {"request_bytes_max", "heartbeat_ms"} <= shown.keys()
    for name, text in shown.items():
        assert getattr(load({name: text}, {}), name) == FIELDS[name].default, name


def test_setting_without_a_group_is_an_error() -> None:
    (field,) = msgspec.structs.fields(msgspec.defstruct("Settings", [("colour", str, "")]))
    with pytest.raises(TypeError, match="colour has no group"):
        group_of(field)
