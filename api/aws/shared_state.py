"""A gateway's cache of the replicated values that SQS and SNS need."""

from __future__ import annotations

import math
import time

from trimaran.api.access.signing_keys import SigningKeys
from trimaran.api.aws.sns.subscription_names import SubscriptionNames
from trimaran.api.aws.sqs.message_ids import MessageIds
from trimaran.api.push.context import PushContext
from trimaran.storage.levels import SEQUENCE_NUMBERS_LEVEL
from trimaran.storage.operations.aws import AwsState, AwsStateWithSequences, GetAwsState

RECHECK_S = 10.0
"""Interval between queries while the cluster is at level 7. It must be well below `message_ids.SWITCH_DELAY_MS`."""


class SharedState:
    """Fetches the shared values on first use. These queries are the gateway's own, so no access key is checked."""

    def __init__(self, push: PushContext, signing_keys: SigningKeys) -> None:
        self._client, self._timeout_ms = push.router, push.timeout_ms
        self._ids, self._ids_expire_s = MessageIds(None), -math.inf
        self._awaits_sequences = False
        self.subscription_names = SubscriptionNames(push)
        self.push, self.signing_keys = push, signing_keys

    @property
    def level(self) -> int:
        """The cluster's level, as last reported to this gateway."""
        return self._client.status().level

    async def message_ids(self) -> MessageIds:
        """Return the id format for a send or receive that is about to be submitted. Raises `ClusterError`."""
        now_s = time.monotonic()
        if now_s < self._ids_expire_s and not (self._awaits_sequences and self.level >= SEQUENCE_NUMBERS_LEVEL):
            return self._ids
        state = await self._fetch()
        if state is not None:
            sequences_ms = state.sequences_ms if isinstance(state, AwsStateWithSequences) else None
            self._ids, self._ids_expire_s = MessageIds(state.upgraded_ms, sequences_ms), math.inf
            self._awaits_sequences = sequences_ms is None
        else:
            self._ids_expire_s = max(self._ids_expire_s, now_s + RECHECK_S)
        return self._ids

    async def _fetch(self) -> AwsState | None:
        """Query the cluster. Returns None while it is at level 7."""
        outcome = (await self._client.submit(GetAwsState(), timeout_ms=self._timeout_ms)).outcome
        return outcome if isinstance(outcome, AwsState) else None
