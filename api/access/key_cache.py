"""A gateway's cache of the cluster's access keys."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import NamedTuple

import structlog
from aiohttp import web

from trimaran.api.access.request_rates import Throttle
from trimaran.api.access.rights import AccessKey, Grant
from trimaran.api.access.sealing import SealError, SealFile
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage import records
from trimaran.storage.operations.access_keys import AccessKeyList, ListAccessKeys
from trimaran.storage.operations.entry import Keyed, Operation, Outcome
from trimaran.storage.operations.messages import AwaitCompletion
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused

REFETCH_INTERVAL_S = 0.2
"""Who names a key that is not known waits until the cluster is asked, which is no more often than so: the key may have
been made a moment ago, but anybody may name one."""
_log = structlog.get_logger()


class KeySet(NamedTuple):
    """The keys as of the log entry that last changed them. `error`: why there may have been a later one. `throttle`
    counts requests, if quotas limit any."""

    keys: Mapping[str, records.AccessKey]
    changed_index: int
    error: ClusterError | None = None
    throttle: Throttle | None = None


NO_KEYS = KeySet({}, 0)


class KeyCache:
    """The cluster's access keys, as this gateway knows them.

    The leader reports which log entry last changed them, with every change at once: a copy of that entry or a later one
    is used, any other is fetched anew before it decides anything. Without a leader they are asked for each time.
    """

    def __init__(self, client: ClusterClient, seal: SealFile, timeout_ms: int) -> None:
        self._client, self.seal_file, self._timeout_ms = client, seal, timeout_ms
        self._key_set = NO_KEYS
        self._fetching: asyncio.Task[None] | None = None
        self._refetched_s = -REFETCH_INTERVAL_S
        self._refetching: asyncio.Task[None] | None = None
        self._opened: dict[bytes, AccessKey] = {}

    async def current(self, *, local: bool = False) -> KeySet:
        """All keys. `local`: for what this node answers by itself, for which its own replica may have to do.

        Raises `ClusterError`.
        """
        changed_index = self._client.access_index()
        if changed_index == 0:
            return NO_KEYS
        if changed_index is not None and changed_index <= self._key_set.changed_index:
            return self._key_set
        if local and changed_index is None:
            return await self._read_local(ClusterError("not_done", "no leader is known"))
        try:
            await self._fetch()
            while self._key_set.changed_index < (self._client.access_index() or 0):
                await self._fetch()
        except ClusterError as error:
            if not local:
                raise
            return await self._read_local(error)
        return self._key_set

    async def withhold_if_revoked(self, grant: Grant, operation: Operation, outcome: Outcome) -> bool:
        """Withhold the answer to a request whose key was revoked while it waited, and give back what a receive has got.
        Returns whether that was so."""
        inner = operation.operation if isinstance(operation, Keyed) else operation
        if grant.key is None or not isinstance(inner, Receive | AwaitCompletion) or self._client.access_index() is None:
            return False
        try:
            if grant.key.id in (await self.current()).keys:
                return False
        except ClusterError:
            return False  # it was let in, and a leader that has just gone is no reason to withhold what it got
        if isinstance(inner, Receive):
            self._client.release_messages(inner, outcome)
        return True

    async def find(self, key_id: str, key_set: KeySet) -> AccessKey | None:
        """The key of this id; one that was made a moment ago is known too. Raises `ClusterError`."""
        found = key_set.keys.get(key_id)
        if found is None and key_set.error is None:
            await self.refetch()
            found = self._key_set.keys.get(key_id)
        return None if found is None else self._open(found)

    async def refetch(self) -> None:
        """Ask the cluster once more, when its time comes. Whoever waits for that shares it. Raises `ClusterError`."""
        if self._refetching is None:
            self._refetching = asyncio.create_task(self._refetch())
            self._refetching.add_done_callback(_consume_exception)
        await asyncio.shield(self._refetching)

    def seal(self, key_id: str, secret: str) -> bytes:
        """The secret of a new key, as it is kept. Raises `SealError`."""
        return self.seal_file.sealer().seal(key_id, secret)

    def unseal(self, key: records.AccessKey) -> str:
        """The secret of a key that is kept. Raises `SealError`."""
        return self.seal_file.sealer().open(key.id, key.sealed)

    def _open(self, key: records.AccessKey) -> AccessKey:
        opened = self._opened.get(key.sealed)
        if opened is None:
            try:
                secret = self.unseal(key)
            except SealError as error:
                _log.error("cannot open an access key", key=key.id, cause=str(error))
                raise ClusterError("not_done", f"this node cannot tell who asks: {error}") from error
            opened = self._opened[key.sealed] = AccessKey(key.id, secret, tuple(key.roles), tuple(key.queues))
        return opened

    async def _fetch(self) -> None:
        """Ask the cluster. Whoever asks meanwhile shares the answer."""
        if self._fetching is None:
            self._fetching = asyncio.create_task(self._fetch_once())
            self._fetching.add_done_callback(self._fetched)
        await asyncio.shield(self._fetching)

    async def _refetch(self) -> None:
        await asyncio.sleep(self._refetched_s + REFETCH_INTERVAL_S - time.monotonic())
        self._refetching, self._refetched_s = None, time.monotonic()  # who comes later needs a later answer
        await self._fetch_once()

    async def _fetch_once(self) -> None:
        reply = await self._client.submit(ListAccessKeys(), timeout_ms=self._timeout_ms)
        assert not isinstance(reply.outcome, Refused), "this query is never refused"
        if reply.outcome.changed_index > self._key_set.changed_index:  # else the requests counted so far stay counted
            self._key_set = self._read(reply.outcome)
            sealed = {key.sealed for key in reply.outcome.keys}
            self._opened = {each: key for each, key in self._opened.items() if each in sealed}

    def _fetched(self, task: asyncio.Task[None]) -> None:
        self._fetching = None
        _consume_exception(task)

    async def _read_local(self, error: ClusterError) -> KeySet:
        """The keys as this node's own replica has them: good enough for what it holds itself, which is as old."""
        try:
            outcome = (await self._client.read_local(ListAccessKeys(), timeout_ms=self._timeout_ms)).outcome
        except ClusterError:
            return self._key_set._replace(error=error)  # then there is nothing to tell but that
        if isinstance(outcome, AccessKeyList) and outcome.changed_index > self._key_set.changed_index:
            return self._read(outcome, error)
        return self._key_set._replace(error=error)

    def _read(self, found: AccessKeyList, error: ClusterError | None = None) -> KeySet:
        limiting = [quota for quota in found.quotas if quota.requests_per_s]
        throttle = Throttle(limiting, lambda: max(1, len(self._client.status().nodes))) if limiting else None
        return KeySet({key.id: key for key in found.keys}, found.changed_index, error, throttle)


def _consume_exception(task: asyncio.Task[None]) -> None:
    """Fetch the task's exception: it reaches those who wait, and asyncio would log it if nobody does any more."""
    if not task.cancelled():
        task.exception()


KEYS = web.AppKey("keys", KeyCache)
