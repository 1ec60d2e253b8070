"""Reads a grant or a trust of an access key, as typed into the command or the console, for `POST /v1/keys`."""

from __future__ import annotations

from trimaran.storage.roles import ROLES


def read_grant(text: str) -> dict[str, list[str]]:
    """Read ROLE:PATTERN[,PATTERN]. Raises `ValueError`."""
    role, _, patterns = text.partition(":")
    if role not in ROLES or not patterns:
        raise ValueError(f"write a grant as ROLE:PATTERN, such as consumer:orders. The roles are {', '.join(ROLES)}")
    return {"roles": [role], "queues": [each.strip() for each in patterns.split(",")]}


def read_trust(text: str) -> dict[str, str]:
    """Read ISSUER:CLAIM=VALUE. A claim may contain colons, and a value also equals signs. Raises `ValueError`."""
    issuer, _, rest = text.partition(":")
    claim, _, value = rest.partition("=")
    if not (issuer and claim and value) or claim.startswith("//"):
        raise ValueError(
            "write a trust as ISSUER:CLAIM=VALUE, such as okta:groups=support. ISSUER is the NAME of [oidc.NAME] in "
            "the nodes' settings"
        )
    return {"issuer": issuer, "claim": claim, "value": value}
