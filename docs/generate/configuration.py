"""configuration.md: the settings of a node, from the fields of `Config`."""

from typing import Literal, get_args, get_origin

from msgspec.structs import FieldInfo

from docs.generate.markup import bounds, codes, fenced, inline, prose, quantity, table
from trimaran.node.config import FIELDS, flag

_SECTIONS = {
    "node": "Node and cluster",
    "store_bytes_max": "Storage",
    "auto_finish_upgrade": "Upgrades",
    "heartbeat_ms": "Raft timing",
    "request_timeout_ms": "Requests and connections",
    "https_cert": "HTTPS and proxies",
    "sqs_without_pauses": "SQS",
    "admin_key_file": "Access keys and TLS between nodes",
    "otlp_url": "Tracing and logging",
}
"""The first setting of each section, and the section's heading."""
_FILE = """node = "n1"
data = "/var/lib/trimaran"
store_bytes_max = "100GiB"
peers = {n1 = "10.0.0.1:7800", n2 = "10.0.0.2:7800", n3 = "10.0.0.3:7800"}"""


def blocks() -> list[str]:
    """Return the page."""
    sections: list[tuple[str, list[list[str]]]] = []
    for name, field in FIELDS.items():
        if name in _SECTIONS:
            sections.append((_SECTIONS[name], []))
        sections[-1][1].append(_row(field))
    page = [
        "# Configuration",
        "These are the settings of `trimaran serve`. Queues have [their own settings](queue-settings.md).",
        "## Precedence",
        "A setting takes its value from the first of these sources that has one:",
        "1. A flag: `--heartbeat-ms 100`.\n"
        "2. An environment variable: `TRIMARAN_HEARTBEAT_MS=100`.\n"
        "3. A key in the TOML file named by `--config`: `heartbeat_ms = 100`.\n"
        "4. The default.",
        fenced(_FILE, "toml"),
        prose("""In the file, the `tls_*` and `https_*` keys may also be written as the tables `[tls]` and `[https]`. An
            unknown key is an error, but an unknown `TRIMARAN_*` variable is ignored. Durations and sizes
            [may have a unit](input.md). A node reads its settings when it starts."""),
    ]
    for heading, rows in sections:
        page += [f"## {heading}", table(("Flag, variable and TOML key", "Default", "Description"), rows)]
    return page


def _row(field: FieldInfo) -> list[str]:
    kind, meta = get_args(field.type)
    allowed = codes(get_args(kind)) if get_origin(kind) is Literal else bounds(field.name, meta.ge, meta.le)
    names = f"`{flag(field.name)}`<br>`TRIMARAN_{field.name.upper()}`<br>`{field.name}`"
    return [names, _default(field), inline(meta.description) + (f" Allowed: {allowed}." if allowed else "")]


def _default(field: FieldInfo) -> str:
    if isinstance(field.default, bool):
        return f"`{str(field.default).lower()}`"
    if isinstance(field.default, int):
        return quantity(field.name, field.default)
    return f"`{field.default}`" if field.default and not callable(field.default_factory) else ""
