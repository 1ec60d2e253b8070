"""Combines the plain acks that one caller's streams send to one queue in one event-loop iteration.

The messages of a pooled receive share a lease, so their acks collapse into few claims, and need only one task.
"""

from __future__ import annotations

import time
from functools import partial

from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.problem import Problem
from trimaran.api.http.request import check_queue, parse
from trimaran.api.native import settle
from trimaran.api.stream import frames
from trimaran.api.stream.callers import Caller
from trimaran.api.stream.channel import Channel
from trimaran.cluster.client.merging import MERGED_MESSAGES_MAX

ROUTE = "STREAM ack"


class AckBatch:
    """The acks for one operation. It accepts more until its task starts."""

    def __init__(self, caller: Caller, queue: str) -> None:
        self._caller, self._queue, self._started_s = caller, queue, time.monotonic()
        self.receipts: list[str] = []
        self._requests: list[tuple[Channel, int, list[str], int]] = []
        caller.start(self._run())

    def add(self, channel: Channel, frame_id: int, receipts: list[str], body_bytes: int) -> None:
        """Add the receipts of one frame."""
        channel.begin_request(body_bytes)
        self.receipts += receipts
        self._requests.append((channel, frame_id, receipts, body_bytes))

    async def _run(self) -> None:
        caller = self._caller
        if caller.acks.get(self._queue) is self:
            del caller.acks[self._queue]
        try:
            check_queue(self._queue, "queue")
            if not caller.is_current():
                await caller.refresh()
            submit = partial(caller.submitter.submit, caller.reservation, None)
            params = settle.AckIn(sorted(self.receipts))  # consecutive messages of one lease become one claim
            acked = await caller.traced(ROUTE, settle.ack(submit, self._queue, params, caller.client))
        except Exception as error:
            for channel, frame_id, _, _ in self._requests:
                channel.write("error", frame_id, caller.refuse(ROUTE, error, self._started_s))
        else:
            results, took_s = {each.receipt: each for each in acked.results}, time.monotonic() - self._started_s
            for channel, frame_id, receipts, _ in self._requests:
                caller.meter.record_request(ROUTE, 200, took_s)
                if frame_id:
                    channel.write("ok", frame_id, settle.ResultsOut([results[receipt] for receipt in receipts]))
        finally:
            for channel, _, _, body_bytes in self._requests:
                channel.end_request(body_bytes)


def add_to_batch(caller: Caller, channel: Channel, frame: frames.Ack) -> bool:
    """Add an ack to its queue's batch. Return False if it must run alone, to be counted, keyed, traced or refused."""
    body = frame.body
    if frame.options is not None or caller.grant.throttle is not None or len(body) > UNCOUNTED_BYTES:
        return False
    try:
        params = parse(bytes(body), settle.AckIn, channel.encoding.form)
    except Problem:
        return False
    if params.notes:
        return False
    batch = caller.acks.get(frame.name)
    if batch is None or len(batch.receipts) + len(params.receipts) > MERGED_MESSAGES_MAX:
        batch = caller.acks[frame.name] = AckBatch(caller, frame.name)
    batch.add(channel, frame.id, params.receipts, len(body))
    return True
