"""The objects that all protocols of a gateway share. A pusher process has a context of its own."""

from __future__ import annotations

import math
import time

from aiohttp import web

from trimaran.api.access.sealing import SealFile
from trimaran.api.access.signing_keys import SigningKeys
from trimaran.api.gateway.message_ids import MessageIds
from trimaran.cluster.client.router import ShardRouter
from trimaran.storage.levels import SEQUENCE_NUMBERS_LEVEL
from trimaran.storage.operations.aws import AwsState, AwsStateWithSequences, GetAwsState

RECHECK_S = 10.0
"""Interval between queries while the cluster is at level 7. It must be well below `message_ids.SWITCH_DELAY_MS`."""


class GatewayContext:
    """The router, the seal key, and the cached replicated values of one process.

    The values are fetched on first use. These queries are the process's own, so no access key is checked.
    """

    def __init__(self, router: ShardRouter, seal_file: SealFile, timeout_ms: int) -> None:
        """`timeout_ms` is the timeout for requests to the cluster."""
        self.router = router
        self.seal_file = seal_file
        self.timeout_ms = timeout_ms
        self.signing_keys = SigningKeys(router, seal_file, timeout_ms)
        self._ids = MessageIds(None)
        self._ids_expire_s = -math.inf
        self._awaits_sequences = False

    @property
    def level(self) -> int:
        """The cluster's level, as last reported to this process."""
        return self.router.status().level

    def known_message_ids(self) -> MessageIds | None:
        """Like `message_ids`, but return None instead of asking the cluster."""
        is_outdated = self._awaits_sequences and self.level >= SEQUENCE_NUMBERS_LEVEL
        return self._ids if time.monotonic() < self._ids_expire_s and not is_outdated else None

    async def message_ids(self) -> MessageIds:
        """Return the id format for a send or receive that is about to be submitted. Raises `ClusterError`."""
        if (known := self.known_message_ids()) is not None:
            return known
        now_s = time.monotonic()
        state = await self._fetch()
        if state is not None:
            sequences_ms = state.sequences_ms if isinstance(state, AwsStateWithSequences) else None
            self._ids = MessageIds(state.upgraded_ms, sequences_ms)
            self._ids_expire_s = math.inf
            self._awaits_sequences = sequences_ms is None
        else:
            self._ids_expire_s = max(self._ids_expire_s, now_s + RECHECK_S)
        return self._ids

    async def _fetch(self) -> AwsState | None:
        """Query the cluster. Returns None while it is at level 7."""
        outcome = (await self.router.submit(GetAwsState(), timeout_ms=self.timeout_ms)).outcome
        return outcome if isinstance(outcome, AwsState) else None


CLIENT = web.AppKey("client", ShardRouter)
"""The context's router."""
CONTEXT = web.AppKey("context", GatewayContext)
