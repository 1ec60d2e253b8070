"""Serves small sends, publishes and acks without a task, in any protocol.

Such a request is one operation. It is decoded and submitted as its bytes arrive, and the shard's client calls back with
the reply (`ShardClient.begin`). A task would cost a stream's frame about as much as all its other work.

Only a success or a `ClusterError` ends a request here. An invalid or refused request has had no effect, so it then runs
in a task, where its route's handler finds the exact error or takes a further step.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

import msgspec

from trimaran.api.gateway.submitter import Part, Submitter
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.merging import Request
from trimaran.cluster.client.reply import Reply
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.operations.refusals import Refused


class Member(Protocol):
    """A client's request. Unless it is abandoned, it gets one call of `run_in_task`, `succeed` or `fail`."""

    submitter: Submitter

    def prepare(self) -> Part | None:
        """Decode the request. It runs in a task after None or any exception."""

    def run_in_task(self) -> None:
        """Start the request in a task. It has had no effect so far."""

    def succeed(self, part: Any, outcome: Any) -> None:
        """Respond with the outcome of the request's part. This never waits."""

    def fail(self, error: Exception) -> None:
        """Respond with an error, although the request may have taken effect. This never waits."""


class Taskless:
    """Starts requests and responds to them in order of arrival, within the event loop's time slices."""

    def __init__(self, client: ShardRouter) -> None:
        self._client = client
        self._deferred: deque[Callable[[], None]] = deque()
        self.pending: dict[Member, Request | None] = {}
        """The members that have not ended, each with its request once that is submitted."""

    def add(self, member: Member, is_due: bool = False) -> None:
        """Serve a request. `is_due` means that it has been deferred, and now has its turn."""
        if is_due and member not in self.pending:
            return
        if not is_due and (self._deferred or time_slice.is_used_up()):
            self.pending[member] = None
            self.defer(partial(self.add, member, True))
            return
        try:
            part = member.prepare()
            request = None if part is None else member.submitter.begin(part, _Waiter(self, member, part))
        except Exception:  # the request fails again in its task, and its error is reported then
            request = None
        if request is None:
            self.pending.pop(member, None)
            member.run_in_task()
        else:
            self.pending[member] = request

    def abandon(self, member: Member) -> None:
        """Give up a request whose client is gone. If it was sent, it may still take effect."""
        if (request := self.pending.pop(member, None)) is not None:
            self._client.cancel(request)

    def defer(self, step: Callable[[], None]) -> None:
        """Run `step` in a later time slice."""
        self._deferred.append(step)
        if len(self._deferred) == 1:
            # The loop always refers to this task. Without another reference, an exception reaches the loop's handler.
            asyncio.Task(self._run_deferred(), loop=asyncio.get_running_loop(), eager_start=True)

    async def _run_deferred(self) -> None:
        await time_slice.wait_for_next()
        while self._deferred:
            self._deferred[0]()  # it stays in the queue meanwhile, so that `defer` starts no second task
            self._deferred.popleft()
            if self._deferred and time_slice.is_used_up():
                await time_slice.wait_for_next()


class _Waiter(msgspec.Struct, gc=False):
    """Passes the end of a request to its member. It implements `cluster.client.merging.Waiter`."""

    owner: Taskless
    member: Member
    part: Part

    def set_result(self, reply: Reply[Any], is_due: bool = False) -> None:
        member = self.member
        if not is_due and time_slice.is_used_up():
            self.owner.defer(partial(self.set_result, reply, True))
        elif self.owner.pending.pop(member, None) is None:
            pass  # the client has gone meanwhile
        elif type(reply.outcome) is Refused:
            member.run_in_task()
        else:
            try:
                member.succeed(self.part, reply.outcome)
            except Exception as error:
                member.fail(error)

    def set_exception(self, error: ClusterError) -> None:
        del self.owner.pending[self.member]
        self.member.fail(error)
