"""The settings of a node: each with its meaning, default and reason, checked before anything starts.

A value is taken from the first of: a flag (`--heartbeat-ms`), the environment (`TRIMARAN_HEARTBEAT_MS`), the file named
by `--config` (TOML, `heartbeat_ms = 100`), the default. In the file, the settings `tls_*` may stand in a table:
`[tls]`, `ca = "…"`, and so may `https_*`. Whatever is wrong ends in a `ConfigError` that says where the value came from
and, where two settings contradict each other, names both.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec

from trimaran.api.input.addresses import NODE_NAME, Address, AddressError
from trimaran.api.input.text import decode_text, split_lines
from trimaran.api.input.values import GIB, KIB, MIB, parse_bool, parse_by_name, parse_path
from trimaran.cluster.raft.membership import MEMBERS_MAX
from trimaran.storage.limits import OPERATION_BYTES_MAX

ELECTION_HEARTBEATS_MIN = 4
"""Heartbeats an election must wait at least: fewer, and two lost packets depose a healthy leader."""

_URL = re.compile(r"https?://[A-Za-z0-9._:\[\]-]+(/[A-Za-z0-9._~/-]*)?", re.ASCII)
_ANY_HOST = ("0.0.0.0", "::")


class ConfigError(Exception):
    """The configuration is wrong; the message says what, where it came from and what would be right."""


def _address(text: str) -> Address:
    try:
        return Address.parse(text)
    except AddressError as error:
        raise ConfigError(str(error)) from None


def _setting(description: str, **bounds: Any) -> msgspec.Meta:
    return msgspec.Meta(description=description, **bounds)


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One node's settings. The descriptions are what `trimaran serve --help` shows."""

    node: Annotated[str, _setting("This node's name, one of --peers.")] = "n1"
    data: Annotated[Path, _setting("Directory of everything the node must remember.")] = Path("trimaran-data")
    http: Annotated[str, _setting("HOST:PORT where clients are served.")] = "127.0.0.1:7700"
    raft: Annotated[
        str,
        # No port that nobody needs: a single node has none, until it is told where others shall reach it.
        _setting("HOST:PORT where the other nodes reach this one. None: as in --peers; a single node opens no port."),
    ] = ""
    peers: Annotated[
        dict[str, str],
        _setting(
            "All nodes of the cluster, this one too: n1=HOST:PORT,n2=HOST:PORT. None: a single node. "
            "Once nodes were added or removed, what the cluster has recorded counts."
        ),
    ] = {}
    gateways: Annotated[int, _setting("Processes that serve HTTP: one more per core that is free.", ge=1, le=64)] = 1

    store_bytes_max: Annotated[
        int,
        # Address space, not disk: it costs nothing until it is used, so the default is far away.
        _setting("Most that a store may grow to. Address space, not disk.", ge=64 * MIB, le=64 * 1024 * GIB),
    ] = 256 * GIB
    room_reserve_bytes: Annotated[
        int,
        # Acks and deletes need room to be written too: what is kept free for them is what lets a full queue drain.
        _setting("Room that is kept for receiving and acking: below it publishing is refused.", ge=16 * MIB),
    ] = 64 * MIB

    scrub_interval_ms: Annotated[
        int,
        # What lies unread for years rots unseen; a day is short beside the time between two disks that fail.
        _setting("How often everything stored is read again and compared with the other nodes; 0: never.", ge=0),
    ] = 86_400_000
    scrub_bytes_per_s: Annotated[
        int, _setting("How fast it is read again at most: a small part of what a disk can do.", ge=64 * KIB)
    ] = 16 * MIB

    auto_finish_upgrade: Annotated[
        bool,
        _setting(
            "Finish an upgrade as soon as all nodes run the new release, without `trimaran cluster upgrade finish`. "
            "No node can go back after that. Set it on every node."
        ),
    ] = False

    heartbeat_ms: Annotated[int, _setting("How often the leader says that it lives.", ge=10, le=10_000)] = 100
    election_min_ms: Annotated[int, _setting("Shortest silence after which a new leader is sought.", ge=100)] = 600
    election_max_ms: Annotated[int, _setting("Longest such silence. The actual one is random.", le=60_000)] = 1200

    request_timeout_ms: Annotated[
        int, _setting("How long a request waits for the cluster before 503.", ge=100, le=120_000)
    ] = 10_000
    header_timeout_ms: Annotated[int, _setting("How long a client may take to send a request's head.", ge=100)] = 10_000
    body_timeout_ms: Annotated[int, _setting("How long a client may take to send a request's body.", ge=100)] = 30_000
    connections_max: Annotated[
        int, _setting("Open client connections of a gateway; more are turned away.", ge=1, le=1_000_000)
    ] = 10_000
    connections_per_address_max: Annotated[
        int,
        # Not all, so that one client cannot keep out the others. A proxy is one address for all that come by it.
        _setting("Those of one client address (IPv6: of one /64); 0 for half of all.", ge=0, le=1_000_000),
    ] = 0
    request_bytes_max: Annotated[int, _setting("Largest request body.", ge=KIB)] = 16 * MIB
    under_way_bytes_max: Annotated[
        int,
        # There are too many connections for each to have the largest request at once, and an answer that nobody reads.
        _setting("Requests and answers under way in a gateway, in all; 0 for a sixteenth of the memory.", ge=0),
    ] = 0

    https_cert: Annotated[
        Path | None, _setting("Serve HTTPS with this certificate, and its chain; a new file is taken up by itself.")
    ] = None
    https_key: Annotated[Path | None, _setting("The key of --https-cert.")] = None
    plain_http: Annotated[
        bool,
        # Whoever listens on the way reads messages, and the secrets of keys that are sent by HTTP Basic.
        _setting(
            "Serve other machines without HTTPS: behind a proxy that has a certificate, or on a network that is "
            "trusted wholly."
        ),
    ] = False

    public_url: Annotated[
        str,
        # Clients in Java and JavaScript go where a queue's URL points, wherever they were told to go first.
        _setting(
            "URL under which clients reach the cluster through a proxy; it may have a path prefix. Queue URLs begin "
            "with it. Default: the host of each request."
        ),
    ] = ""
    trust_forwarded: Annotated[
        bool,
        # Anyone can write these headers: they mean something only if a proxy overwrites them.
        _setting("Believe X-Forwarded-Host and -Proto, as the proxy in front of this node writes them."),
    ] = False

    sqs_without_pauses: Annotated[
        bool,
        # Programs are tested against this cluster and then meet SQS; what purges and creates queues all day need not.
        _setting(
            "Let SQS clients purge a queue, or create one of the name of a deleted one, as often as they like: SQS "
            "itself wants a minute in between."
        ),
    ] = False

    insecure_listen: Annotated[
        bool,
        # Without it, whoever comes from another machine needs a key, and so is refused as long as there is none.
        _setting(
            "As long as there is no access key, let programs on other machines use the native API too. Whoever "
            "reaches --http may then do everything."
        ),
    ] = False
    seal_key: Annotated[
        Path | None,
        # Not in the store, so that whoever has a copy of a store has no keys; the same on all nodes.
        _setting(
            "The file with what access keys' secrets are sealed with, the same on every node. None: seal.key beside "
            "--tls-key, or in --data, where a single node makes it."
        ),
    ] = None
    tls_ca: Annotated[
        Path | None, _setting("Certificates of the authorities that other nodes' certificates must be signed by.")
    ] = None
    tls_cert: Annotated[Path | None, _setting("This node's certificate: its common name is --node.")] = None
    tls_key: Annotated[Path | None, _setting("The key of --tls-cert.")] = None
    otlp_url: Annotated[
        str, _setting("Send traces to this collector, by OTLP over HTTP: http://HOST:4318. Needs the extra tracing.")
    ] = ""
    trace_percent: Annotated[
        float,
        # Spans cost a gateway time, and a queue has many requests.
        _setting("Share that is traced of requests and messages that come without a trace.", ge=0, le=100),
    ] = 1
    log_format: Annotated[Literal["json", "console"], _setting("Log lines for programs or for people.")] = "json"
    log_level: Annotated[Literal["debug", "info", "warning", "error"], _setting("Least severe line logged.")] = "info"

    # See `LEGACY_SETTINGS`.
    journal_keep_bytes: Annotated[int, _setting("No effect: the log is kept as long as there is free space.", ge=0)] = 0
    tls_insecure: Annotated[bool, _setting("Start without a seal key even if peers are on other machines.")] = False

    @property
    def members(self) -> Mapping[str, str]:
        """Every node of the cluster by name, with the address of its raft port; of a single node, only itself."""
        return self.peers or {self.node: self.raft}

    def to_json(self) -> bytes:
        """Encode for a child process."""
        return msgspec.json.encode(self, enc_hook=str)

    @classmethod
    def from_json(cls, data: bytes | str) -> Config:
        """Decode what `to_json` made, and check it again. Raises `ConfigError`."""
        try:
            config = msgspec.json.decode(data, type=cls, dec_hook=_decode_other)
        except msgspec.MsgspecError as error:
            raise ConfigError(f"the configuration handed to a process is damaged: {error}") from error
        check(config)
        return config


TLS_FILES, HTTPS_FILES = ("tls_ca", "tls_cert", "tls_key"), ("https_cert", "https_key")
FIELDS = {field.name: field for field in msgspec.structs.fields(Config)}
LEGACY_SETTINGS = ("journal_keep_bytes", "tls_insecure")
"""Settings of earlier releases: accepted as flags, in the environment and in the file, but never listed."""


def load(flags: Mapping[str, Any], environment: Mapping[str, str] | None = None, file: Path | None = None) -> Config:
    """Put the layers together and check the whole. Raises `ConfigError`.

    `flags` holds only what was given, by field name; the environment's other `TRIMARAN_*` variables are left alone:
    service discovery makes some of its own.
    """
    given: dict[str, tuple[Any, str]] = {}
    if file is not None:
        given |= {name: (value, f"{name} in {file}") for name, value in _read(file).items()}
    for variable, value in (environment or {}).items():
        name = variable.removeprefix("TRIMARAN_").lower()
        if variable.startswith("TRIMARAN_") and name in FIELDS:
            given[name] = (value, variable)
    given |= {name: (value, flag(name)) for name, value in flags.items()}

    values = {name: _convert(name, value, source) for name, (value, source) in given.items()}
    if not values.get("raft"):
        own = values.get("peers", {}).get(values.get("node", FIELDS["node"].default))
        values |= {"raft": own} if own else {}
    config = Config(**values)
    check(config)
    return config


def flag(name: str) -> str:
    """The command line's spelling of a setting."""
    return "--" + name.replace("_", "-")


def check(config: Config) -> None:
    """Check what no single field can tell. Raises `ConfigError`."""
    if not NODE_NAME.fullmatch(config.node):
        raise ConfigError(f"--node {config.node!r}: 1 to 32 letters, digits, - and _ are allowed, a letter first")
    http, raft = _address(config.http), _address(config.raft) if config.raft else None
    if raft is not None and http.port == raft.port:
        raise ConfigError(f"--http {http} and --raft {raft} use the same port: give each its own")
    _check_peers(config, raft)
    for name, url in (("--public-url", config.public_url), ("--otlp-url", config.otlp_url)):
        if url and not _URL.fullmatch(url):
            raise ConfigError(f"{name} {url!r} is no URL: http(s)://HOST[:PORT][/PATH] is expected")
    if config.otlp_url:
        _check_exporter()
    for names in (TLS_FILES, HTTPS_FILES):
        _check_files(config, names)
    if config.https_cert is None and not (http.is_loopback or config.plain_http or config.insecure_listen):
        raise ConfigError(
            f"--http {http} can be reached from other machines, and what clients send there is not encrypted: name a "
            "certificate with --https-cert and --https-key; or add --plain-http, if a proxy in front of this node has "
            "one, or if you trust everybody on that network"
        )
    _check_order(config)


def _check_exporter() -> None:
    with suppress(ModuleNotFoundError):
        if find_spec("opentelemetry.exporter.otlp.proto.http") is not None:
            return
    raise ConfigError("--otlp-url needs OpenTelemetry: pip install '/path/to/trimaran[tracing]'")


def _check_peers(config: Config, raft: Address | None) -> None:
    if not config.peers:
        return
    names = ", ".join(config.peers)
    if config.node not in config.peers:
        raise ConfigError(f"--node {config.node} is not among --peers {names}")
    if len(config.peers) > MEMBERS_MAX:
        raise ConfigError(f"--peers names {len(config.peers)} nodes, but a cluster has at most {MEMBERS_MAX}")
    seen: dict[Address, str] = {}
    for name, text in config.peers.items():
        if not NODE_NAME.fullmatch(name):
            raise ConfigError(f"--peers {name!r}: 1 to 32 letters, digits, - and _ are allowed, a letter first")
        address = _address(text)
        if address in seen:
            raise ConfigError(f"--peers {seen[address]} and {name} have the same address {address}")
        seen[address] = name
    own = _address(config.peers[config.node])
    # Listening on every interface is fine as long as it is the port that the others will call.
    if raft not in (None, own) and (raft.host not in _ANY_HOST or own.port != raft.port):
        raise ConfigError(f"--raft {raft} is not the address of {config.node} in --peers, {own}")


def _check_files(config: Config, names: Sequence[str]) -> None:
    files = {flag(name): getattr(config, name) for name in names}
    given = [name for name, path in files.items() if path is not None]
    if given and len(given) < len(files):
        missing = next(name for name in files if name not in given)
        raise ConfigError(f"{', '.join(files)} belong together: {missing} is missing")


def _check_order(config: Config) -> None:
    shortest = ELECTION_HEARTBEATS_MIN * config.heartbeat_ms
    if config.election_min_ms < shortest:
        raise ConfigError(
            f"--election-min-ms {config.election_min_ms} is less than {ELECTION_HEARTBEATS_MIN} times "
            f"--heartbeat-ms {config.heartbeat_ms}: use at least {shortest}"
        )
    if config.election_max_ms <= config.election_min_ms:
        raise ConfigError(
            f"--election-max-ms {config.election_max_ms} must be above --election-min-ms {config.election_min_ms}"
        )
    if config.request_bytes_max > OPERATION_BYTES_MAX:
        raise ConfigError(
            f"--request-bytes-max {config.request_bytes_max} is above what one operation may carry, "
            f"{OPERATION_BYTES_MAX}"
        )
    if config.room_reserve_bytes * 2 > config.store_bytes_max:
        raise ConfigError(
            f"--room-reserve-bytes {config.room_reserve_bytes} is more than half of "
            f"--store-bytes-max {config.store_bytes_max}"
        )


def _read(file: Path) -> dict[str, Any]:
    try:
        values = tomllib.loads("\n".join(split_lines(decode_text(file.read_bytes()))))
    except OSError as error:
        raise ConfigError(f"--config {file} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"--config {file} is not valid TOML: {error}") from error
    for kind in ("tls", "https"):
        if isinstance(table := values.get(kind), dict):
            del values[kind]
            values |= {f"{kind}_{name}": value for name, value in table.items()}
    unknown = [name for name in values if name not in FIELDS]
    if unknown:
        listed = ", ".join(name for name in FIELDS if name not in LEGACY_SETTINGS)
        raise ConfigError(f"{unknown[0]} in {file} is no setting; there are: {listed}")
    return values


def _convert(name: str, value: Any, source: str) -> Any:
    kind = get_args(FIELDS[name].type)[0]
    try:
        parsed = _parse_text(name, kind, value) if isinstance(value, str) else value
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None
    try:
        return msgspec.convert(parsed, FIELDS[name].type, strict=False, dec_hook=_decode_other)
    except msgspec.ValidationError as error:
        choices = get_args(kind) if get_origin(kind) is Literal else ()
        why = f"choose from {', '.join(choices)}" if choices else str(error).replace("`", "")
        raise ConfigError(f"{source}: {value!r} is not allowed: {why}") from error


def _parse_text(name: str, kind: Any, text: str) -> Any:
    """Parse a setting's value as it was typed. Raises `ValueError`."""
    if kind in (Path, Path | None):
        return str(parse_path(text))
    if name == "peers":
        return _parse_peers(text)
    if kind is bool:
        return parse_bool(text)
    if get_origin(kind) is Literal:
        return text.strip().lower()
    number = parse_by_name(name, text)
    return text.strip() if number is None else number


def _parse_peers(text: str) -> dict[str, str]:
    peers: dict[str, str] = {}
    for part in filter(None, (part.strip() for part in re.split("[,\n]", text))):
        name, equals, address = (piece.strip() for piece in part.partition("="))
        if not equals or name in peers:
            why = "is given twice" if equals else "is not NAME=HOST:PORT"
            raise ValueError(f"{part!r} {why}")
        peers[name] = address
    return peers


def _decode_other(kind: type, value: Any) -> Any:
    if kind is Path and isinstance(value, str) and value:
        return Path(value)
    raise ValueError("expected a path")
