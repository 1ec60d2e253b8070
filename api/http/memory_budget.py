"""One budget of bytes for all that is under way in a gateway: bodies that have come, and answers that are not read yet.

Without it, a gateway would remember the largest request as many times as it has connections. What is under way belongs
to a *party*: the address that it comes from and, once it is known who asks, that access key. A party that holds
something already gets no more than a quarter of the budget, so that others find room; and what is small has a part of
its own, which nobody can fill with what is large.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Protocol, cast

from aiohttp import web

from trimaran.api.http.problem import Problem
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.reply import Reply
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.receive import Receive

UNCOUNTED_BYTES = 8 * 1024
"""Bytes that each connection may hold uncounted: most requests need no more, and connections have a limit."""
SMALL_BYTES = 64 * 1024
"""Size of a small request: a receive, an ack, or a few messages."""
SMALL_DIVISOR = 8
"""Small requests have an eighth of the budget for themselves."""
UNREAD_DIVISOR = 4
"""Unread bytes have a quarter: the first 256 KiB of each of so many bodies that begin at once. They are
soon read or refused, so an address may have half of that."""
SHARE_DIVISOR = 4
"""Of the other parts, a party has a quarter."""
MEMORY_DIVISOR = 16
"""The budget is a sixteenth of the memory: what is under way takes up to four times its size, as it came, decoded,
encoded anew, and on its way; so all gateways of a node together stay below a quarter."""
BUDGET_BYTES_MIN, BUDGET_BYTES_MAX = 128 * 1024 * 1024, 1024 * 1024 * 1024
"""Room for the largest requests of four parties; and more than any network needs."""


def default_bytes(gateways: int) -> int:
    """The budget of each of a node's gateways, unless it is set."""
    return max(BUDGET_BYTES_MIN, min(BUDGET_BYTES_MAX, _memory_bytes() // MEMORY_DIVISOR // gateways))


def _memory_bytes() -> int:
    """The memory that the machine has, or that the container may use."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min([memory, *cgroup_limits(Path("/proc/self/cgroup"), Path("/sys/fs/cgroup"))])


def cgroup_limits(membership: Path, root: Path) -> list[int]:
    """Read the memory limits of this process's control group and of its ancestors, in version 1 or 2."""
    files = {root / "memory.max"}
    with suppress(OSError, ValueError):
        for line in membership.read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            for folder in (Path(group.lstrip("/")), *Path(group.lstrip("/")).parents):
                if not controllers:
                    files.add(root / folder / "memory.max")
                elif "memory" in controllers.split(","):
                    files.add(root / "memory" / folder / "memory.limit_in_bytes")
    limits = []
    for file in files:
        with suppress(OSError, ValueError):  # the file is absent, or says "max"
            limits.append(int(file.read_text()))
    return limits


class Pool:
    """A part of the budget, and who holds how much of it."""

    def __init__(self, limit: int, share_divisor: int = SHARE_DIVISOR) -> None:
        self.limit, self.share = limit, limit // share_divisor
        self.held = 0
        self.accounts: dict[str, int] = {}

    def swap(self, account: str, before: int, after: int, *, force: bool = False) -> bool:
        """The party holds `after` bytes instead of `before`, if there is room or it must be. Returns whether it does.

        Who holds nothing else may have more than a share: one request is never too large.
        """
        held, own = self.held - before, self.accounts.get(account, 0) - before
        is_too_much = (held and held + after > self.limit) or (own and own + after > self.share)
        if after > before and is_too_much and not force:
            return False
        self.held = held + after
        if own + after:
            self.accounts[account] = own + after
        else:
            self.accounts.pop(account, None)
        return True


class MemoryBudget:
    """One gateway's budget of bytes under way. `unread` is what has come and nobody has looked at."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.small, self.unread = Pool(bytes_max // SMALL_DIVISOR), Pool(bytes_max // UNREAD_DIVISOR, 2)
        self.large = Pool(bytes_max - self.small.limit - self.unread.limit)

    @property
    def held(self) -> int:
        """Bytes under way that are counted."""
        return self.small.held + self.unread.held + self.large.held


class Reservation:
    """The share of a connection's current request: `size` bytes, in the name of `account`."""

    __slots__ = ("_budget", "_pool", "account", "address", "size")

    def __init__(self, budget: MemoryBudget, address: str) -> None:
        self._budget, self._pool, self.address, self.account = budget, budget.small, address, address
        self.size = 0

    def resize(self, size: int, *, force: bool = False) -> bool:
        """Hold so much from now on, if there is room or it must be. Else all stays as it was."""
        if size <= UNCOUNTED_BYTES:
            size = 0
        pool = self._budget.small if size <= SMALL_BYTES else self._budget.large
        if pool is self._pool:
            found = pool.swap(self.account, self.size, size, force=force)
        else:
            found = pool.swap(self.account, 0, size, force=force) and self._pool.swap(self.account, self.size, 0)
        if found:
            self._pool, self.size = pool, size
        return found

    def claim(self, key_id: str) -> None:
        """Note that the request names this key. Until that is proven it has a share of its own."""
        self.transfer_to(f"{self.address} {key_id}")

    def transfer_to(self, account: str) -> None:
        """It has turned out whose it is."""
        if self.size:
            self._pool.swap(self.account, self.size, 0)
            self._pool.swap(account, 0, self.size, force=True)
        self.account = account

    def end(self) -> None:
        """The request is answered. Whose the next one is, is not known."""
        if self.size:
            self.resize(0)
        self.account = self.address

    @property
    def is_exhausted(self) -> bool:
        """Whether the party has its share already, or all do, so that an answer with messages may find no room."""
        pool = self._budget.large
        return pool.held >= pool.share and (pool.accounts.get(self.account, 0) >= pool.share or pool.held >= pool.limit)

    def refusal(self) -> Problem:
        """Make the refusal for when the budget is spent."""
        return Problem(
            503,
            "busy",
            "The node has too much under way",
            "There is no room now for a request or an answer of this size.",
            limit=self._budget.bytes_max,
            remedy="Send it again in a moment, read the answers to earlier requests, or ask for less at a time.",
            outcome="not_done",
        )


class Holder(Protocol):
    """A connection."""

    reservation: Reservation


def reservation_of(request: web.BaseRequest) -> Reservation:
    """Return the share that the request's connection holds."""
    return cast(Holder, request.protocol).reservation


def check_capacity(reservation: Reservation) -> None:
    """Refuse to fetch messages for a party that does not read those that it has got. Raises `Problem`."""
    if reservation.is_exhausted:
        raise reservation.refusal()


def reserve_for_reply(
    reservation: Reservation, reply: Reply, client: ClusterClient | None = None, operation: Operation | None = None
) -> None:
    """Count messages that have come for an answer. Raises `Problem` if there is no room.

    Those that were leased are given back then by the client; but not under an idempotency key: whoever has it may ask
    again, and gets this very lease.
    """
    if not reservation.resize(reservation.size + len(reply.block)):
        if client is not None and isinstance(operation, Receive):
            client.release_messages(operation, reply.outcome)
        raise reservation.refusal()
