"""configuration.md: the settings of a node, from the fields of `Config`."""

from typing import Literal, get_args, get_origin

from msgspec.structs import FieldInfo

from docs.generate.markup import bounds, codes, fenced, inline, prose, quantity, table
from trimaran.cluster.node_settings import Group
from trimaran.node.config import FIELDS, flag, group_of
from trimaran.node.variables import OTHER_VARIABLES, variable_of

_FILE = """node = "n1"
data = "/var/lib/trimaran"
store_bytes_max = "100GiB"
peers = {n1 = "10.0.0.1:7800", n2 = "10.0.0.2:7800", n3 = "10.0.0.3:7800"}"""


def blocks() -> list[str]:
    """Return the page."""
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
            unknown key is an error, and so is an [unknown variable](#environment-variables). Durations and sizes
            [may have a unit](input.md). A node reads its settings when it starts."""),
    ]
    for group in Group:
        rows = [_row(field) for field in FIELDS.values() if group_of(field) is group]
        page += [f"## {group.value}", table(("Flag, variable and TOML key", "Default", "Description"), rows)]
    return [
        *page,
        "## Environment variables",
        "Trimaran reads these variables in addition to those of the settings:",
        table(("Variable", "Description"), [[f"`{name}`", inline(text)] for name, text in OTHER_VARIABLES.items()]),
        prose("""Any other variable that begins with `TRIMARAN_` is a mistake, so give your own variables another
            prefix. `trimaran serve`, `local`, `backup run` and `backup restore` name the variable, and exit with
            code 2. Other commands print a warning to standard error, and continue."""),
        prose("""Kubernetes sets variables for each service, and Docker for each link. Trimaran ignores them, also if
            the service's name begins with `trimaran`."""),
    ]


def _row(field: FieldInfo) -> list[str]:
    kind, meta = get_args(field.type)
    allowed = codes(get_args(kind)) if get_origin(kind) is Literal else bounds(field.name, meta.ge, meta.le)
    names = f"`{flag(field.name)}`<br>`{variable_of(field.name)}`<br>`{field.name}`"
    return [names, _default(field), inline(meta.description) + (f" Allowed: {allowed}." if allowed else "")]


def _default(field: FieldInfo) -> str:
    if isinstance(field.default, bool):
        return f"`{str(field.default).lower()}`"
    if isinstance(field.default, int):
        return quantity(field.name, field.default)
    return f"`{field.default}`" if field.default and not callable(field.default_factory) else ""
