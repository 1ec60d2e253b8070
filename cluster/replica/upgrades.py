"""Proposes the log entries that a leader needs for an upgrade.

One kind of entry raises the cluster's feature level (`cluster.replica.levels`). Another kind decides which replica's
state the cluster adopts after the stores were migrated to a new format (`cluster.replica.migration`).

If a new cluster is founded with encrypted stores, the leader also proposes an entry that makes encryption mandatory.
The leader proposes this entry before it serves any request.

An encrypted leader gives its shard a secret for digests (`storage.work.identifiers`). It replaces the secret whenever
the cluster refuses a further storage key, or unencrypted stores, because the disks with those may have held it.
"""

import secrets
from collections.abc import Callable, Set
from math import inf

from trimaran.cluster.raft.engine import Engine
from trimaran.cluster.raft.names import shard_of
from trimaran.cluster.replica.levels import Levels
from trimaran.cluster.replica.migration import MigrationAgreement
from trimaran.storage.base.protocols import Store
from trimaran.storage.levels import DIGEST_SECRETS_LEVEL
from trimaran.storage.lookup import read_key_record
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.key_record import DIGEST_SECRET_BYTES, RenewDigestSecret, RequireEncryption
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.records.key_record import KeyPolicy, KeyRecord
from trimaran.storage.work.identifiers import read_digest_secrets

SECRET_CHECK_S = 1.0
"""Minimum interval between checks of the secret for digests. A data shard reads a file for each."""


class Upgrades:
    """Coordinates one replica's `Levels` and `MigrationAgreement`. The migration is always decided first."""

    def __init__(
        self,
        store: Store,
        engine: Engine,
        connected: Set[str],
        levels: Levels,
        key_policy: Callable[[KeyRecord], KeyPolicy],
    ) -> None:
        self._key_policy = key_policy
        self._secret_check_s = -inf
        self._store = store
        self._engine = engine
        self._levels = levels
        self.migration = MigrationAgreement(store, engine, connected)
        self._proposed = (0, 0)
        """Term and index of the last entry that was proposed here."""

    def announced(self, node: str, level_max: int, migrated_index: int | None) -> None:
        """Record what a replica has announced in its hello."""
        self._levels.announced(node, level_max)
        self.migration.announced(node, migrated_index)

    def reload(self) -> None:
        """Read the level and the migration record again, after an upgrade entry was applied."""
        self._levels.reload()
        self.migration.reload()

    @property
    def holds_requests(self) -> bool:
        """Whether requests must wait for a raise of the level, or for a migration's decision."""
        return self._levels.holds_requests or self.migration.is_undecided

    def not_ready_reason(self) -> str | None:
        """Explain which step of an upgrade this replica waits for, or return None."""
        if self.migration.is_undecided:
            return "the store was migrated, and the replicas have not agreed on one state yet"
        return self._levels.not_served_reason(self._engine.core.leader)

    def propose(self, now_ms: int, now_s: float) -> None:
        """Propose the next upgrade entry, if one is due and none is in flight. Only a serving leader calls this."""
        engine = self._engine
        if not engine.has_applied_own_term or (engine.core.current_term, engine.log.applied_index) < self._proposed:
            return
        is_undecided = self.migration.is_undecided
        operation = self.migration.due(now_s) if is_undecided else self._levels.due() or self._due_secret(now_s)
        if operation is not None:
            index = engine.leader_role.propose(encode_entry(now_ms, [encode_item(0, 0, operation)]))
            self._proposed = (engine.core.current_term, index)
            is_founding = self._levels.is_founding and shard_of(engine.name) == 0
            # Founders are all encrypted or all not (`cluster.network.admission`).
            if is_founding and isinstance(operation, RaiseLevel) and self._store.is_encrypted:
                engine.leader_role.propose(encode_entry(now_ms, [encode_item(0, 0, RequireEncryption(True))]))

    def _due_secret(self, now_s: float) -> RenewDigestSecret | None:
        if not self._store.is_encrypted or self._levels.level < DIGEST_SECRETS_LEVEL or now_s < self._secret_check_s:
            return None
        known = read_digest_secrets(self._store)
        refused = self._key_policy(read_key_record(self._store)).refused
        if known.current and set(refused) <= set(known.refused):
            self._secret_check_s = now_s + SECRET_CHECK_S
            return None
        return RenewDigestSecret(secrets.token_bytes(DIGEST_SECRET_BYTES), refused)
