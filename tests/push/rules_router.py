"""The part of a `ShardRouter` that a pusher uses, directly on the queue rules. Raft would cost three times as much."""

import asyncio
import time
from contextlib import suppress
from types import SimpleNamespace

from tests.storage.harness import at_level, tick
from trimaran.cluster.client.reply import Reply
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import TIMER_STEPS_MAX
from trimaran.storage.machine import apply
from trimaran.storage.operations.entry import encode_entry, encode_item, is_query
from trimaran.storage.operations.receive import Receive, Received
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.queries.answer import answer
from trimaran.storage.queries.deliveries import DeliveryReader
from trimaran.storage.queries.queues import receivable
from trimaran.storage.queries.summary import next_timer_ms


def _now_ms():
    return int(1000 * time.monotonic())


class RulesRouter:
    """Also stands for its only shard's client, and for that one's report."""

    clients, data_shards, shard_map = (0,), (), SimpleNamespace(steps=())
    is_on_leader, level, term = True, LEVEL_MAX, 1

    def __init__(self):
        self._store, self._more_ready, self._timer = at_level(MemoryStore()), {}, None
        self.client_of = self.leader_report = self.status = lambda *_: self

    async def read_local_in(self, _, query, timeout_ms):
        return Reply(*answer(self._store, query))

    async def submit(self, operation, block=b"", *, timeout_ms):
        if is_query(operation):
            return Reply(*answer(self._store, operation))
        if isinstance(operation, Receive) and operation.only_wait:
            return Reply(Received(operation.token, 0, [], backlog=await self._wait(operation)), b"")
        outcome = self._apply(operation, block)
        if isinstance(outcome, Received):
            outcome, block = DeliveryReader(self._store).received(operation.queue, outcome)
        return Reply(outcome, memoryview(block))

    async def _wait(self, receive):
        with suppress(TimeoutError):
            async with asyncio.timeout(receive.wait_ms / 1000):
                while not receivable(self._store, receive.queue, _now_ms()).messages:
                    await self._more_ready.setdefault(receive.queue, asyncio.Event()).wait()
                return True
        return False

    def _apply(self, operation, block=b""):
        entry, index = encode_entry(_now_ms(), [encode_item(0, 0, operation, block)]), self._store.last_index + 1
        with tick(self._store):
            self._store.append(index, 1, entry)
            result = apply(self._store, index, entry)
        for queue in sorted(result.more_ready & self._more_ready.keys()):
            self._more_ready.pop(queue).set()
        if self._timer is not None:
            self._timer.cancel()
        if (due_ms := next_timer_ms(self._store)) is not None:
            self._timer = asyncio.get_running_loop().call_at(
                (due_ms + 1) / 1000, self._apply, RunTimers(TIMER_STEPS_MAX)
            )
        return result.applied[0].outcome
