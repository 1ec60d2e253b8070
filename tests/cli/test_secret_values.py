"""No error prints a secret that was given in the wrong place, and no file is named after one."""

import base64
import json
import os
import random
import re
import string
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import cycle
from pathlib import Path
from typing import get_args
from unittest.mock import Mock
from urllib.parse import unquote

import pytest

from trimaran import AccessDenied, Client, TemporaryKey, Unavailable
from trimaran.api.input.issuers import IssuerSettings
from trimaran.api.input.secret_values import hide_secrets
from trimaran.api.input.values import parse_path
from trimaran.cli import main
from trimaran.cli.terminal.output import CommandError
from trimaran.node.config import FIELDS, ConfigError
from trimaran.node.config_loading import load

HEX = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
WORD = "Zk3vQ8xLr2TbN7mWc5YhJ9dPf4GsA6eUq1KoX0iV"
BASE64 = "/q7Lr2Tb+N7mWc5Yh//J9dPf4GsA6eUq1KoX0iVzZk0="
PEM = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgZk3vQ8xLr2TbN7mW\nc5YhJ9dPf4GsA6eUq1KoX0iV/+ab"
PASSWORD = "plain-hunter2"
CLIENT_SECRET = "aB3kQx-Lr2TbN7mWc5Yh_J9dPf4GsA6eUq1KoX0"
ENTRA_SECRET = "aB38Q~x.Lr2TbN7-mWc5Yh_J9dPf4G.sA6eUq1Ko"
KINDS = {
    "storage key": (f"trimaran-storage-key-{HEX}", HEX),
    "storage key file": (f"# Storage keys of Trimaran.\ntrimaran-storage-key-{HEX}  # 0123abcd\n" * 3, HEX),
    "key without its prefix": (HEX, HEX),
    "seal key": (f"trimaran-seal-key-{HEX}", HEX),
    "seal key in base64": (f"{BASE64}\n", BASE64),
    "backup key": (f"trimaran-backup-key-{HEX}", HEX),
    "PEM": (f"-----BEGIN PRIVATE KEY-----\n{PEM}\n-----END PRIVATE KEY-----\n", PEM),
    "access key": (f"TRIADMINADMINADMIN01:{WORD}", WORD),
    "chosen admin key": ("LOCALDEVELOPMENT:correct,horse=battery", "correct,horse=battery"),
    "access secret": (WORD, WORD),
    "JWT": (f"eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.{WORD[:20]}-{WORD[20:]}", WORD),
    "signing secret": (f"whsec_{BASE64}", BASE64),
    "client secret": (CLIENT_SECRET, CLIENT_SECRET),
    "client secret of Entra": (ENTRA_SECRET, ENTRA_SECRET),
    "database URL": (f"postgresql://shop:{PASSWORD}@{{closed}}/shop", PASSWORD),
    "database URL with a query": (f"postgresql://{{closed}}/shop?password={PASSWORD}", PASSWORD),
    "AMQP URL": (f"amqp://guest:{PASSWORD}@{{closed}}//", PASSWORD),
    "HTTP URL": (f"http://user:{PASSWORD}@{{server}}", PASSWORD),
    "unreachable HTTP URL": (f"http://user:{PASSWORD}@{{closed}}", PASSWORD),
    "proxy without a scheme": (f"user:{PASSWORD}@{{closed}}", PASSWORD),
    "S3 URL": (f"s3://AKIAEXAMPLE:{WORD}@bucket/prefix", WORD),
}
"""A value of each kind, and its secret part. URLs lead only to the sockets of `kinds`."""


def leaked(secret: str, text: str) -> bool:
    """Whether `text` has ten successive characters of the secret."""
    return any(secret[start : start + 10].lower() in unquote(text).lower() for start in range(len(secret) - 9))


class Echo(BaseHTTPRequestHandler):
    """The worst node for this purpose: it refuses every request, and quotes it."""

    def refuse(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        content = json.dumps({"title": "Refused", "detail": f"{unquote(self.path)} {body.decode()}"}).encode()
        self.send_response(400)
        self.send_header("Content-Type", "application/problem+json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = refuse  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def kinds(tmp_path, monkeypatch):
    """Return the values of `KINDS`, and confine commands to an empty folder and to an `Echo`."""
    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server,
        ThreadingHTTPServer(("127.0.0.1", 0), Echo, bind_and_activate=False) as closed,
    ):
        closed.server_bind()  # without listening, so that connections are refused
        addresses = {"server": f"127.0.0.1:{server.server_port}", "closed": f"127.0.0.1:{closed.server_port}"}
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        environment = {name: value for name, value in os.environ.items() if name in ("PATH", "SSL_CERT_FILE")}
        environment |= dict.fromkeys(("TRIMARAN_URL", "AWS_ENDPOINT_URL"), f"http://{addresses['server']}")
        environment |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "dummy")
        environment |= {"AWS_EC2_METADATA_DISABLED": "true", "HOME": str(tmp_path)}
        monkeypatch.chdir(tmp_path)
        before = dict(os.environ)
        os.environ.clear()
        os.environ.update(environment)
        yield {kind: (value.format(**addresses), secret) for kind, (value, secret) in KINDS.items()}
        os.environ.clear()
        os.environ.update(before)
        server.shutdown()


# --- settings ---------------------------------------------------------------------------------------------------------


def outcome_of_load(*arguments) -> str:
    """Return the error, or else the settings, any of which a node may log."""
    try:
        return repr(load(*arguments))
    except ConfigError as error:
        return str(error)


@pytest.mark.extended
@pytest.mark.parametrize("name", FIELDS)
def test_setting_neither_accepts_nor_quotes_a_secret(kinds, name):
    file = Path("node.toml")
    for kind, (value, secret) in kinds.items():
        outcomes = [outcome_of_load({name: value}), outcome_of_load({}, {f"TRIMARAN_{name.upper()}": value})]
        for toml in (json.dumps(value), json.dumps([value]), f"{{ n1 = {json.dumps(value)} }}"):
            file.write_text(f"{name} = {toml}")
            outcomes.append(outcome_of_load({}, {}, file))
        assert not [each for each in outcomes if leaked(secret, each)], kind


@pytest.mark.parametrize("name", IssuerSettings.__struct_fields__)
def test_issuer_setting_neither_accepts_nor_quotes_a_secret(kinds, name):
    may_be_ids = ("key without its prefix", "access secret", "client secret")
    for kind, (value, secret) in kinds.items():
        if kind in may_be_ids and name in ("audience", "client_id", "name_claim"):
            continue
        table = {"issuer": "https://issuer.example", "client_id": "console", name: value}
        assert not leaked(secret, outcome_of_load({"oidc": json.dumps({"a": table})})), kind


@pytest.mark.parametrize(
    "flags",
    [
        {"push_proxy": "http://proxy.example:3128", "push_proxy_credentials": f"user:{PASSWORD}"},
        {"oidc": {"a": {"issuer": "https://issuer.example", "client_id": "a", "client_secret_file": PASSWORD}}},
    ],
)
def test_file_of_a_free_form_secret_is_not_named_if_it_is_missing(kinds, flags):
    assert not leaked(PASSWORD, outcome_of_load(flags))


# --- commands ---------------------------------------------------------------------------------------------------------


def commands(app, path):
    if app.default_command is not None:
        yield path
    for name in app:
        if not name.startswith("-"):
            yield from commands(app[name], (*path, name))


def arguments_of(path):
    app = main._app(False)
    for name in path:
        app = app[name]
    return [each for each in app.assemble_argument_collection() if not each.children]


def valid_value(argument) -> str:
    if "Path" in str(argument.hint):
        return "ordinary"
    choices = re.findall(r"Literal\['(\w+)'", str(argument.hint))
    return choices[0] if choices else "1" if int in (argument.hint, *get_args(argument.hint)) else "n1"


def command_line(path, arguments, target, value) -> list[str]:
    """Return a command line with `value` for `target`, and with valid values for the other arguments that it needs."""
    tokens = list(path)
    positional = [each for each in arguments if not each.name.startswith("-")]
    needed = positional[: positional.index(target)] if target in positional else []
    for each in arguments:
        if each is target or each.required or each in needed:
            text = value if each is target else valid_value(each)
            tokens.append(text if each in positional else f"{each.name}={text}")
    if "--plain" in (each.name for each in arguments) and (target is None or target.name != "--key"):
        tokens.append("--plain")
    return tokens


@pytest.fixture
def leaks(kinds, monkeypatch, capsys):
    """Return a function that runs a command, and returns its error output or a file's name if that has the secret."""

    def start(*arguments, **_):
        raise CommandError(f"would start with {arguments}")

    def serve(config, _invocation):
        sys.stderr.write(repr(config))  # as the node's log would
        return 1

    monkeypatch.setattr("trimaran.node.serve.serve", serve)
    monkeypatch.setattr("trimaran.cli.local_cluster.run_local", start)
    monkeypatch.setattr("trimaran.cli.bench.failover.taken_port", start)
    monkeypatch.setattr("trimaran.cli.bench.sqs._run", start)
    monkeypatch.setattr("trimaran.supervision.command.run", start)
    monkeypatch.setattr("trimaran.cli.outbox._run_relay", start)
    monkeypatch.setattr("trimaran.cli.outbox.logs", Mock())
    monkeypatch.setattr("trimaran.cli.backup.run.configure_logging", Mock())

    def run(tokens, secret):
        code = main.run(tokens)
        os.environ.pop("TRIMARAN_CA", None)
        out, errors = capsys.readouterr()
        texts = [errors, out if code else "", *map(str, Path().rglob("*"))]
        return [(tokens, text) for text in texts if leaked(secret, text)]

    return run


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted(main.NAMES))
def test_command_neither_prints_a_secret_nor_names_a_file_after_it(kinds, leaks, name):
    """Each argument gets the next kind in turn. `None` stands for a surplus argument."""
    values = cycle(random.Random(name).sample(list(kinds.values()), len(kinds)))
    found = []
    for path in commands(main._app(False)[name], (name,)):
        arguments = arguments_of(path)
        for target in [None, *arguments]:
            value, secret = next(values)
            found += leaks(command_line(path, arguments, target, value) + [value] * (target is None), secret)
    assert not found


@pytest.mark.extended
@pytest.mark.parametrize(
    "line",
    [
        "{}",
        "--{}",
        "queues {}",
        "queues list --ca={}",
        "ready --url={}",
        "doctor --url={}",
        "send q --delay={}",
        "keys revoke {}",
        "keys seal-key {}",
        "backup list --plain {}",
        "init n1=10.0.0.1 --data=/{}",
        "outbox status --database={}",
    ],
)
def test_every_kind_of_secret_is_hidden_in_the_likeliest_places(kinds, leaks, line):
    for value, secret in kinds.values():
        assert not leaks([token.format(value) for token in line.split()], secret)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("variable", "line"),
    [
        *(
            (f"TRIMARAN_{name}", "queues list")
            for name in ("URL", "KEY", "CA", "ADMIN_KEY", "ADMIN_KEY_FILE", "KEY_ID")
        ),
        ("TRIMARAN_DATA", "recover"),
        ("TRIMARAN_OUTBOX", "outbox status"),
        ("AWS_CA_BUNDLE", "backup list --plain s3://bucket"),
    ],
)
def test_secret_in_the_wrong_variable_is_hidden(kinds, leaks, variable, line):
    for value, secret in kinds.values():
        os.environ[variable] = value
        assert not leaks(line.split(), secret)


@pytest.mark.extended
@pytest.mark.parametrize("line", ["serve --config", "apply", "transaction", "shards apply"])
def test_secret_in_the_wrong_file_is_hidden(kinds, leaks, line):
    for value, secret in kinds.values():
        for content in (value, f"[queues.q]\nlease_ms = {json.dumps(value)}"):
            if secret != HEX or value != HEX:  # inside a file, hex digits alone may be an id
                Path("file").write_text(content)
                assert not leaks([*line.split(), "file"], secret)


def test_key_in_place_of_its_path_is_explained(kinds, capsys):
    os.environ["TRIMARAN_STORAGE_KEY"] = kinds["storage key file"][0]
    with pytest.raises(ConfigError, match=r"TRIMARAN_STORAGE_KEY: .* not a path\. Save the secret in a file"):
        load({}, os.environ)


@pytest.mark.slow
def test_traceback_hides_secrets(kinds):
    program = "from trimaran.cli import main; main.run = lambda tokens: open(tokens[0]); main.main()"
    errors = subprocess.run([sys.executable, "-c", program, HEX], capture_output=True, text=True).stderr
    assert errors.endswith("No such file or directory: '****'\n")


def test_client_hides_the_password_in_a_url(kinds):
    with Client(kinds["unreachable HTTP URL"][0], retry_timeout=0) as client, pytest.raises(Unavailable) as raised:
        client.queue("q").send("a")
    assert "//****@127.0.0.1" in str(raised.value)
    assert not leaked(PASSWORD, str(raised.value))


def test_client_does_not_quote_a_secret_in_place_of_its_url(kinds):
    for value, secret in kinds.values():
        if not value.startswith("http:"):
            with pytest.raises(ValueError, match="not a valid node URL") as raised:
                Client(value)
            assert not leaked(secret, str(raised.value))


def test_client_does_not_quote_a_secret_in_place_of_its_token_file(kinds):
    for value, secret in kinds.values():
        with pytest.raises((ValueError, AccessDenied)) as raised:
            TemporaryKey("TRIADMINADMINADMIN01", token_file=value)._read_token()
        assert not leaked(secret, str(raised.value))


# --- recognition ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "/etc/trimaran/trimaran-storage-key-2030.key",
        f"/var/lib/docker/volumes/{HEX}/_data/seal.key",
        "/var/lib/kubelet/pods/3f2a9c1e-77b0-4c5d-9e21-0a1b2c3d4e5f/volumes/kubernetes.io~secret/keys/storage.key",
        "/Users/Ann/Library/ApplicationSupport/TrimaranQueues/ProductionClusterEuWest1/NodeOne",
        "/mnt/NAS01/MQ/PROD/EUWEST1/trimaran/backups/daily/date=2030-01-31",
        "Backup-ProdEU-MyApp-2030-01-31T08:00:00Z",
        "MyApp-ProdEU-2030-01-31T08-00-00Z-node1.toml",
        r"C:\Users\Ann\AppData\Roaming\trimaran\ca.pem",
        "ann@host:backups",
    ],
)
def test_ordinary_path_is_accepted_and_named(kinds, capsys, path):
    assert main.run(["backup", "list", "somewhere", "--key", path]) == 1
    assert path in capsys.readouterr().err


def test_existing_path_may_look_like_a_secret(kinds):
    Path(WORD).mkdir()
    assert (parse_path(WORD), parse_path(f"{WORD}/new")) == (Path(WORD), Path(WORD, "new"))


@pytest.mark.parametrize("digits", [32, 40, 63])
def test_new_directory_may_be_named_after_a_uuid_or_a_commit(kinds, digits):
    assert parse_path(HEX[:digits]) == Path(HEX[:digits])


def test_new_entry_of_an_existing_folder_may_be_an_id_but_not_a_key(kinds):
    Path("keys").mkdir()
    for name in (HEX, CLIENT_SECRET):
        assert parse_path(f"keys/{name}") == Path("keys", name)
    for name in (WORD, BASE64, f"trimaran-seal-key-{HEX}"):
        with pytest.raises(ValueError, match="not a path"):
            parse_path(f"keys/{name}")


def test_every_generated_secret_is_recognized():
    generator = random.Random(1)
    for _ in range(300):
        word = "".join(generator.choices(string.ascii_letters + string.digits, k=40))
        for secret in (word, base64.b64encode(generator.randbytes(32)).decode()):
            assert hide_secrets(f"cannot read '{secret}': gone") == "cannot read '****': gone"
