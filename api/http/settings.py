"""The settings of a gateway."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path

from trimaran.api.http.memory_budget import BUDGET_BYTES_MIN
from trimaran.api.input.admin_key import AdminKey
from trimaran.api.input.issuers import IssuerSettings
from trimaran.api.input.proxy import Proxy
from trimaran.storage.limits import OPERATION_BYTES_MAX


@dataclasses.dataclass(frozen=True, slots=True)
class HttpSettings:
    """Timeouts and limits of a gateway's HTTP server. `trimaran.node.config` explains their values."""

    request_timeout_ms: int = 10_000
    header_timeout_ms: int = 10_000
    body_timeout_ms: int = 30_000
    connections_max: int = 10_000
    request_bytes_max: int = OPERATION_BYTES_MAX
    idle_timeout_ms: int = 75_000  # above the usual 60 s of proxies, so that the proxy closes first
    public_url: str = ""
    trust_forwarded: bool = False
    insecure_listen: bool = False
    local_same_user: bool = False
    seal_key: Path | None = None
    connections_per_address_max: int = 5_000
    in_flight_bytes_max: int = BUDGET_BYTES_MIN
    gateway: str = "gateway-0"
    sqs_without_pauses: bool = False
    flow_file: Path | None = None
    push_allow: str = ""
    sns_certificate_url_for_dotnet: bool = False
    push_proxy: Proxy | None = None
    push_response_bytes: int = 0
    admin_key: AdminKey | None = None
    applies_definitions: bool = False
    oidc: Mapping[str, IssuerSettings] = dataclasses.field(default_factory=dict)
