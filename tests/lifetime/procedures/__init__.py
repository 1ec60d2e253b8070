"""The procedures of `docs/operate/`. Each runs the manual's own commands, and waits only for what the manual says."""

from tests.lifetime.procedures import (
    backups,
    bad_disks,
    consumers,
    deploy,
    encryption,
    issuer,
    members,
    recovery,
    routine,
    security,
    shards,
    upgrades,
    wrong_clocks,
)
from tests.lifetime.procedures.life import PROCEDURES, Life

__all__ = [
    "PROCEDURES",
    "Life",
    "backups",
    "bad_disks",
    "consumers",
    "deploy",
    "encryption",
    "issuer",
    "members",
    "recovery",
    "routine",
    "security",
    "shards",
    "upgrades",
    "wrong_clocks",
]
