"""A node's settings, with their descriptions, defaults and constraints. `config_loading` reads their values."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from trimaran.api.input.addresses import NODE_NAME, Address, AddressError
from trimaran.api.input.admin_key import AdminKey, read_admin_key
from trimaran.api.input.container import in_container
from trimaran.api.input.issuers import IssuerSettings
from trimaran.api.input.proxy import Proxy, read_proxy
from trimaran.api.input.values import GIB, KIB, MIB
from trimaran.cluster.raft.membership import MEMBERS_MAX
from trimaran.storage.limits import OPERATION_BYTES_MAX, PUSH_TIMEOUT_MS_MAX

ELECTION_HEARTBEATS_MIN = 4
"""Minimum election timeout, in heartbeats. With fewer, two lost packets could depose a healthy leader."""

_URL = re.compile(r"https?://[A-Za-z0-9._:\[\]-]+(/[A-Za-z0-9._~/-]*)?", re.ASCII)
_ANY_HOST = ("*", "0.0.0.0", "::")


class ConfigError(Exception):
    """The configuration is invalid. The message names the value, its source and the expected form."""


def _address(text: str) -> Address:
    try:
        return Address.parse(text)
    except AddressError as error:
        raise ConfigError(str(error)) from None


SHARD_PORTS = 16
"""The default number of ports for replicas of data shards."""
SHARD_PORTS_MAX = 256
"""The maximum number of those ports."""
PORT_MAX = 65_535
_PORT_RANGE = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")


def _setting(description: str, **bounds: Any) -> msgspec.Meta:
    return msgspec.Meta(description=description, **bounds)


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node's settings. `trimaran serve --help` shows the descriptions."""

    node: Annotated[str, _setting("This node's name. It must be one of --peers.")] = "n1"
    data: Annotated[Path, _setting("The node's data directory.")] = Path("trimaran-data")
    http: Annotated[
        str,
        _setting(
            "HOST:PORT to listen on for clients. The host * means all interfaces, with IPv4 and IPv6. In the container "
            "image, the default is *:7700, with --plain-http unless there is a certificate."
        ),
    ] = "127.0.0.1:7700"
    liveness_port: Annotated[
        int,
        _setting(
            "A second port on the host of --http, which answers only /healthz, over plain HTTP. An overload of the "
            "clients' port does not delay it. Default: none.",
            ge=0,
            le=PORT_MAX,
        ),
    ] = 0
    raft: Annotated[
        str,
        # A single node opens no Raft port unless this is set, so that it exposes nothing that it does not need.
        _setting("HOST:PORT to listen on for other nodes. Default: its address in --peers; none for a single node."),
    ] = ""
    peers: Annotated[
        dict[str, str],
        _setting(
            "All nodes of the cluster, including this one: n1=HOST:PORT,n2=HOST:PORT. Omit it for a single node. "
            "After a membership change, the cluster's own record takes precedence."
        ),
    ] = {}
    shard_ports: Annotated[
        str,
        # Each replica is a process with its own port. None is opened until shards are enabled.
        _setting(
            "Ports for this node's replicas of data shards, one for each: FIRST-LAST, or a comma-separated list. The "
            f"other nodes must be able to reach them. Default: the {SHARD_PORTS} ports after that of --raft."
        ),
    ] = ""
    gateways: Annotated[int, _setting("Number of HTTP processes. Add one for each spare core.", ge=1, le=64)] = 1
    apply: Annotated[
        Path | None,
        _setting(
            "A definitions file to apply at each start, as `trimaran apply` does. The node is not ready before that. "
            "It makes no change that needs a confirmation."
        ),
    ] = None

    store_bytes_max: Annotated[
        int,
        # This size reserves address space, not disk. It costs nothing until it is used, so the default is generous.
        _setting("Maximum size of the store. It is not allocated in advance.", ge=64 * MIB, le=64 * 1024 * GIB),
    ] = 256 * GIB
    disk_reserve_bytes: Annotated[
        int,
        # Acks and deletes are writes too. The reserve is what allows a full node to drain its queues.
        _setting("Free disk space reserved for receives and acks. Below it, sends are rejected.", ge=16 * MIB),
    ] = 64 * MIB

    scrub_interval_ms: Annotated[
        int,
        # Damage to data that is never read goes unnoticed. A day is short compared with the time between disk failures.
        _setting("How often all stored data is verified and compared with the other nodes. 0 disables it.", ge=0),
    ] = 86_400_000
    scrub_bytes_per_s: Annotated[int, _setting("Maximum read rate of a scrub, in bytes per second.", ge=64 * KIB)] = (
        16 * MIB
    )

    auto_finish_upgrade: Annotated[
        bool,
        _setting(
            "Finish an upgrade as soon as all nodes run the new release, without `trimaran cluster upgrade finish`. "
            "No node can go back after that. Set it on every node."
        ),
    ] = False

    heartbeat_ms: Annotated[int, _setting("Interval between the leader's heartbeats.", ge=10, le=10_000)] = 100
    election_min_ms: Annotated[int, _setting("Minimum election timeout: the time without heartbeats.", ge=100)] = 600
    election_max_ms: Annotated[int, _setting("Maximum election timeout. The actual one is random.", le=60_000)] = 1200

    request_timeout_ms: Annotated[
        int, _setting("How long a request waits for the cluster before it fails with 503.", ge=100, le=120_000)
    ] = 10_000
    header_timeout_ms: Annotated[int, _setting("How long a client may take to send request headers.", ge=100)] = 10_000
    body_timeout_ms: Annotated[
        int, _setting("How long a client may take for 16 KiB of a request's body, or pause in reading.", ge=100)
    ] = 30_000
    connections_max: Annotated[int, _setting("Maximum client connections for each gateway.", ge=1, le=1_000_000)] = (
        10_000
    )
    connections_per_address_max: Annotated[
        int,
        # Less than the total, so that one client cannot lock out the others. A proxy counts as one address.
        _setting(
            "Maximum connections from one address (for IPv6, one /64). 0 means half of the total.", ge=0, le=1_000_000
        ),
    ] = 0
    request_bytes_max: Annotated[int, _setting("Maximum size of a request body.", ge=KIB)] = 16 * MIB
    in_flight_bytes_max: Annotated[
        int,
        # The connection limit alone does not bound memory: each connection may hold a large request or unread response.
        _setting(
            "Memory budget of each gateway for requests and responses in flight. 0 means 1/16 of the memory.", ge=0
        ),
    ] = 0

    https_cert: Annotated[
        Path | None, _setting("Certificate chain for HTTPS. The file is reloaded when it changes.")
    ] = None
    https_key: Annotated[Path | None, _setting("Private key for --https-cert.")] = None
    plain_http: Annotated[
        bool,
        # Without TLS, an eavesdropper can read messages, and the secrets that HTTP Basic authentication sends.
        _setting(
            "Serve other machines without HTTPS. Use it behind a proxy that terminates TLS, or on a fully trusted "
            "network."
        ),
    ] = False

    public_url: Annotated[
        str,
        # The Java and JavaScript SDKs connect to the host in a queue's URL, whatever endpoint they were given.
        _setting(
            "URL under which clients reach the cluster through a proxy; it may have a path prefix. Queue URLs begin "
            "with it. Default: the host of each request."
        ),
    ] = ""
    trust_forwarded: Annotated[
        bool,
        # Any client can send these headers, so they are only meaningful if a proxy overwrites them.
        _setting("Trust the X-Forwarded-Host and X-Forwarded-Proto headers that a proxy sets."),
    ] = False

    sqs_without_pauses: Annotated[
        bool,
        # The default matches SQS, so that programs tested here work there. Test suites often want it off.
        _setting(
            "Let SQS clients purge a queue again, or recreate a deleted one, without the 60-second wait that SQS "
            "requires."
        ),
    ] = False

    sns_certificate_url_for_dotnet: Annotated[
        bool,
        _setting(
            "Give SQS clients with the .NET SDK the field SigningCertURL too. Its Message.ParseMessage rejects that."
        ),
    ] = False
    push_allow: Annotated[
        str,
        # Off by default, which also keeps a restored copy of a cluster from calling the production endpoints.
        _setting(
            "Addresses that push targets may call, comma-separated: public (HTTPS only), loopback, and ranges such as "
            "10.2.0.0/16. Set the same on every node. Default: push is off."
        ),
    ] = ""
    push_proxy: Annotated[
        str, _setting("Send all push requests through this proxy: http(s)://HOST:PORT. Set the same on every node.")
    ] = ""
    push_proxy_credentials: Annotated[Path | None, _setting("File with USER:PASSWORD for --push-proxy.")] = None
    push_response_bytes: Annotated[
        int,
        _setting(
            "How much of a failed push response's body managers can see. That reveals responses from the addresses "
            "in --push-allow. Set the same on every node.",
            ge=0,
            le=4 * KIB,
        ),
    ] = 0
    push_drain_ms: Annotated[
        int,
        # Longer than a push target's default timeout, and shorter than the 30 seconds that service managers wait.
        _setting("How long a stopping node waits for its push requests in flight.", ge=0, le=PUSH_TIMEOUT_MS_MAX),
    ] = 25_000

    admin_key_file: Annotated[
        Path | None,
        _setting(
            "File with an admin key, as ID:SECRET, that the node creates if the cluster has no access keys. The "
            "variable TRIMARAN_ADMIN_KEY can hold the key instead."
        ),
    ] = None
    oidc: Annotated[
        dict[str, IssuerSettings],
        _setting(
            "OIDC issuers, for temporary keys and for sign-in to the console: one table [oidc.NAME] for each. As a "
            "flag or a variable, give the same tables as a JSON object. Set the same on every node."
        ),
    ] = {}
    insecure_listen: Annotated[
        bool,
        # Without this setting, remote clients need an access key, and so are rejected until one exists.
        _setting(
            "While no access key exists, accept native API requests from other machines too. Any client that can "
            "reach --http then has full access."
        ),
    ] = False
    local_same_user: Annotated[
        bool,
        _setting(
            "While no access key exists, serve only the local programs of the node's own user and of root. This keeps "
            "out a proxy that runs as another user, such as a service mesh's sidecar. Needs Linux."
        ),
    ] = False
    seal_key: Annotated[
        Path | None,
        # Kept outside the store, so that a copy of the store reveals no secrets.
        _setting(
            "File with the key that encrypts access-key secrets. It must be the same on every node. Default: seal.key "
            "next to --tls-key, or in --data, where a single node creates it."
        ),
    ] = None
    storage_key: Annotated[
        Path | None,
        _setting(
            "File with the keys that encrypt the stored messages, from `trimaran encryption new-key`. It must be "
            "outside --data. When the node starts, it converts its data to the first key. Default: no encryption."
        ),
    ] = None
    tls_ca: Annotated[Path | None, _setting("CA certificates for verifying the other nodes.")] = None
    tls_cert: Annotated[Path | None, _setting("This node's certificate. Its common name must be --node.")] = None
    tls_key: Annotated[Path | None, _setting("Private key for --tls-cert.")] = None
    otlp_url: Annotated[
        str, _setting("Send traces to this collector, by OTLP over HTTP: http://HOST:4318. Needs the `tracing` extra.")
    ] = ""
    trace_percent: Annotated[
        float,
        # Spans cost gateway CPU time, so only a sample is traced.
        _setting("Percentage of requests and messages to trace among those without a trace context.", ge=0, le=100),
    ] = 1
    log_format: Annotated[Literal["json", "console"], _setting("Log format: JSON or human-readable.")] = "json"
    log_level: Annotated[Literal["debug", "info", "warning", "error"], _setting("Minimum level to log.")] = "info"

    @property
    def members(self) -> Mapping[str, str]:
        """The Raft address of every node by name. For a single node, only its own."""
        return self.peers or {self.node: self.raft}

    def to_json(self) -> bytes:
        """Encode for a child process."""
        return msgspec.json.encode(self, enc_hook=str)

    @classmethod
    def from_json(cls, data: bytes | str) -> Config:
        """Decode and validate the output of `to_json`. Raises `ConfigError`."""
        try:
            config = msgspec.json.decode(data, type=cls, dec_hook=decode_path)
        except msgspec.MsgspecError as error:
            raise ConfigError(f"the configuration passed to a child process is invalid: {error}") from error
        check(config)
        return config


TLS_FILES = ("tls_ca", "tls_cert", "tls_key")
HTTPS_FILES = ("https_cert", "https_key")
FIELDS = {field.name: field for field in msgspec.structs.fields(Config)}


def flag(name: str) -> str:
    """Return the command-line flag for a setting."""
    return "--" + name.replace("_", "-")


def push_proxy(config: Config) -> Proxy | None:
    """Return the proxy for push requests, with its credentials. Raises `ConfigError`."""
    try:
        return read_proxy(config.push_proxy, config.push_proxy_credentials)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def admin_key(config: Config, environment: Mapping[str, str]) -> AdminKey | None:
    """Return the first admin key, if one is configured. Raises `ConfigError`."""
    try:
        return read_admin_key(environment, config.admin_key_file)
    except ValueError as error:
        raise ConfigError(str(error)) from None


def check(config: Config) -> None:
    """Validate the constraints that involve several fields or a format. Raises `ConfigError`."""
    if not NODE_NAME.fullmatch(config.node):
        raise ConfigError(f"--node {config.node!r}: use 1 to 32 letters, digits, - and _, starting with a letter")
    http = _address(config.http)
    raft = _address(config.raft) if config.raft else None
    if raft is not None and http.port == raft.port:
        raise ConfigError(f"--http {http} and --raft {raft} use the same port: give each its own")
    if config.liveness_port and config.liveness_port in (http.port, raft and raft.port):
        raise ConfigError(f"--liveness-port {config.liveness_port} is the port of --http or --raft: choose another")
    _check_peers(config, raft)
    shard_ports(config)
    for name, url in (("--public-url", config.public_url), ("--otlp-url", config.otlp_url)):
        if url and not _URL.fullmatch(url):
            raise ConfigError(f"{name} {url!r} is not a URL: expected http(s)://HOST[:PORT][/PATH]")
    if config.otlp_url:
        _check_exporter()
    push_proxy(config)
    for names in (TLS_FILES, HTTPS_FILES):
        _check_files(config, names)
    if config.https_cert is None and not (http.is_loopback or config.plain_http or config.insecure_listen):
        raise ConfigError(
            f"--http {http} can be reached from other machines, but its traffic is not encrypted: set "
            "--https-cert and --https-key, or add --plain-http if a proxy terminates TLS or the network is trusted"
        )
    if config.storage_key and Path(os.path.realpath(config.storage_key)).is_relative_to(os.path.realpath(config.data)):
        raise ConfigError(
            f"--storage-key {config.storage_key} is inside --data {config.data}, so every copy of the data would "
            "include its key: move the file, preferably to another disk"
        )
    _check_order(config)


def liveness_address(config: Config) -> Address | None:
    """Return the address for liveness probes, if the node has one."""
    return Address(_address(config.http).host, config.liveness_port) if config.liveness_port else None


def shard_ports(config: Config) -> list[int]:
    """Return the ports that the node offers for replicas of data shards. Raises `ConfigError`."""
    ports: list[int] = []
    for part in config.shard_ports.split(",") if config.shard_ports else ():
        found = _PORT_RANGE.fullmatch(part.strip())
        first, last = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
        if not 0 < first <= last <= PORT_MAX or len(ports) + last - first >= SHARD_PORTS_MAX:
            raise ConfigError(
                f"--shard-ports {config.shard_ports!r}: expected at most {SHARD_PORTS_MAX} ports, such as 7801-7816"
            )
        ports += range(first, last + 1)
    if not config.raft:
        return []
    own = _address(config.raft).port, _address(config.http).port, config.liveness_port
    offered = ports or range(own[0] + 1, min(own[0] + SHARD_PORTS, PORT_MAX) + 1)
    return [port for port in dict.fromkeys(offered) if port not in own]


def _check_exporter() -> None:
    with suppress(ModuleNotFoundError):
        if find_spec("opentelemetry.exporter.otlp.proto.http") is not None:
            return
    remedy = "pip install '/path/to/trimaran[tracing]'"
    if in_container():
        remedy = "build an image with the extra `tracing`, as docs/operate/containers.md shows"
    raise ConfigError(f"--otlp-url needs OpenTelemetry: {remedy}")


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
            raise ConfigError(f"--peers {name!r}: use 1 to 32 letters, digits, - and _, starting with a letter")
        address = _address(text)
        if address.host == "*":
            raise ConfigError(f"--peers {name}={address}: name the host at which the other nodes reach {name}")
        if address in seen:
            raise ConfigError(f"--peers {seen[address]} and {name} have the same address {address}")
        seen[address] = name
    own = _address(config.peers[config.node])
    # Listening on all interfaces is fine, provided that the port is the one that peers connect to.
    if raft not in (None, own) and (raft.host not in _ANY_HOST or own.port != raft.port):
        raise ConfigError(f"--raft {raft} is not the address of {config.node} in --peers, {own}")


def _check_files(config: Config, names: Sequence[str]) -> None:
    files = {flag(name): getattr(config, name) for name in names}
    given = [name for name, path in files.items() if path is not None]
    if given and len(given) < len(files):
        missing = next(name for name in files if name not in given)
        raise ConfigError(f"{', '.join(files)} must be set together: {missing} is missing")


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
            f"--request-bytes-max {config.request_bytes_max} exceeds the maximum size of an operation, "
            f"{OPERATION_BYTES_MAX}"
        )
    if config.disk_reserve_bytes * 2 > config.store_bytes_max:
        raise ConfigError(
            f"--disk-reserve-bytes {config.disk_reserve_bytes} is more than half of "
            f"--store-bytes-max {config.store_bytes_max}"
        )


def decode_path(kind: type, value: Any) -> Path:
    """Decode a `Path` for msgspec. `Path` is the only type in `Config` that msgspec cannot decode by itself."""
    if kind is Path and isinstance(value, str) and value:
        return Path(value)
    raise ValueError("expected a path")
