"""How a node and the commands read the first admin key, and the defaults of the container image."""

from pathlib import Path

import pytest

from trimaran.api.input.admin_key import AdminKey, read_admin_key
from trimaran.cli.main import run
from trimaran.cli.terminal import DEFAULT_URL as URL
from trimaran.cli.terminal.client import Refused
from trimaran.cli.terminal.saved_key import key_file, save, user_key
from trimaran.node.config import ConfigError
from trimaran.node.config_loading import load

ID, SECRET = "LOCALDEVELOPMENT", "s3cret-of-sixteen"
IMAGE = {"TRIMARAN_IN_CONTAINER": "true"}


@pytest.mark.parametrize(("key_id", "secret"), [(ID, "x" * 16), ("9" * 32, "~:!" * 42 + "ab")])
@pytest.mark.parametrize(("encoding", "end"), [("ascii", ""), ("utf-8-sig", "\r\n"), ("utf-16", "\n\n")])
def test_admin_key_is_read_from_the_variable_or_a_file(tmp_path, key_id, secret, encoding, end):
    (file := tmp_path / "key").write_bytes(f"{key_id}:{secret}{end}".encode(encoding))
    expected = AdminKey(key_id, secret)
    assert read_admin_key({"TRIMARAN_ADMIN_KEY": ""}, file) == expected
    assert read_admin_key({"TRIMARAN_ADMIN_KEY": f"{key_id}:{secret}{end}"}, None) == expected
    assert secret not in repr(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (SECRET, "must hold ID:SECRET"),
        (f"admin:{SECRET}", "16 to 32 capitals"),
        (f"{SECRET}:{ID}", "16 to 32 capitals"),
        (f"{ID}:", "16 to 128"),
        (f"{ID}:{SECRET[:15]}", "16 to 128"),
        (f"{ID}:{SECRET:x<129}", "16 to 128"),
        (f"{ID}:{SECRET}é", "ASCII"),
        (f"{ID}:{SECRET}\n{ID}:{SECRET}", "no spaces"),
    ],
)
def test_admin_key_that_is_malformed_stops_the_node_and_is_not_quoted(tmp_path, monkeypatch, capsys, text, cause):
    monkeypatch.setenv("TRIMARAN_ADMIN_KEY", text)
    assert run(["serve", "--data", str(tmp_path / "data")]) == 2
    errors = capsys.readouterr().err
    assert cause in errors
    assert SECRET[:15] not in errors
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        (["--admin-key-file", "missing"], "No such file"),
        (["--admin-key-file", "."], "Is a directory"),
        (["--admin-key-file", "/dev/zero"], "must hold ID:SECRET"),
        (["--admin-key-file", f"{ID}:{SECRET}"], "not a path"),
        (["--admin-key-file", "key", "--peers", "n1=127.0.0.1:1,n2=127.0.0.1:2"], "needs a seal key"),
        (["--apply", "missing"], "missing"),
        (["--apply", "key"], "line 1"),
        (["--apply=-"], "standard input"),
    ],
)
def test_serve_refuses_unusable_startup_files(tmp_path, monkeypatch, capsys, flags, cause):
    monkeypatch.chdir(tmp_path)
    Path("key").write_text(f"{ID}:{'x' * 16}")
    assert run(["serve", *flags]) == 2
    errors = capsys.readouterr().err
    assert cause in errors
    assert SECRET not in errors


def test_admin_key_may_come_from_one_source_only(tmp_path):
    with pytest.raises(ValueError, match="both set"):
        read_admin_key({"TRIMARAN_ADMIN_KEY": f"{ID}:{SECRET}"}, tmp_path)


def test_commands_prefer_their_own_key_to_the_admin_key_and_that_to_the_saved_one(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("TRIMARAN_KEY", "")
    assert save("SAVED", "key", URL) == key_file()
    assert user_key(URL) == "SAVED:key"
    (file := tmp_path / "admin.key").write_text(f"{ID}:{SECRET}\n")
    monkeypatch.setenv("TRIMARAN_ADMIN_KEY_FILE", str(file))
    assert user_key(URL) == f"{ID}:{SECRET}"
    monkeypatch.setenv("TRIMARAN_KEY", "OWN:key")
    assert user_key(URL) == "OWN:key"


def test_container_listens_on_all_interfaces_unless_an_address_is_set(tmp_path):
    def listening(*arguments):
        config = load(*arguments)
        return config.http, config.plain_http

    (file := tmp_path / "node.toml").write_text('http = "127.0.0.1:9000"')
    assert listening({}, {}) == ("127.0.0.1:7700", False)
    assert listening({}, IMAGE) == ("*:7700", True)
    assert listening({"https_cert": "a", "https_key": "b"}, IMAGE) == ("*:7700", False)
    assert listening({}, IMAGE, file) == ("127.0.0.1:9000", False)
    for variables in ({"TRIMARAN_HTTP": "0.0.0.0:7700"}, {"TRIMARAN_PLAIN_HTTP": "false"}):
        with pytest.raises(ConfigError, match="not encrypted"):
            load({}, IMAGE | variables)


def test_commands_keep_the_advice_of_a_cluster_without_keys(monkeypatch):
    problem = {"type": "urn:trimaran:problem:unauthorized", "remedy": "Create the first key."}
    assert "Create the first key" in str(Refused(401, problem))
    problem["subtype"] = "key-required"
    assert "--save" in str(Refused(401, problem))
    monkeypatch.setenv("TRIMARAN_IN_CONTAINER", "true")
    assert "-e TRIMARAN_KEY" in str(Refused(401, problem))
