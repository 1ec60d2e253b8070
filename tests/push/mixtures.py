"""Mixtures of good and bad messages, for endpoints with and without a real limit."""

import random
from typing import NamedTuple

from tests.push.simulation import rest
from trimaran.storage.block import encode_block
from trimaran.storage.operations.send import Send


class Mixture(NamedTuple):
    percent: int
    """The share of bad messages."""
    failure: object = 429
    period: int = 0
    """The number of messages in one run of good ones plus one run of bad ones. With 0, the messages are shuffled."""
    per_s: int = 0
    """The rate of arrivals; 0 for a backlog."""
    limit: tuple = ("", 0, 429)
    """The endpoint's limit: its kind ("rate", "window" of a second, or "slots"), its size, and its refusal."""
    handler_s: float = 0.02
    count: int = 300
    phase_s: float = 0
    """How much of the limit's first window has already passed when the messages are sent."""


class Endpoint:
    def __init__(self, mixture, clock):
        self._mixture, self._clock = mixture, clock
        self.refusals = self._running = self._free_s = self._second = self._used = 0

    def _admits(self):
        (kind, size, _), now_s = self._mixture.limit, self._clock() + self._mixture.phase_s
        if kind == "rate":
            if now_s < self._free_s:
                return False
            self._free_s = max(self._free_s, now_s - 0.1) + 1 / size
        self._used, self._second = self._used * (int(now_s) == self._second) + 1, int(now_s)
        return {"window": self._used <= size, "slots": self._running < size}.get(kind, True)

    async def __call__(self, body):
        if not self._admits():
            self.refusals += 1
            return self._mixture.limit[2]
        self._running += 1
        await rest(self._mixture.handler_s)
        self._running -= 1
        return self._mixture.failure if body.startswith("bad") else 200


async def measure(world, mixture, limit_s=120):
    """Return the mean wait of the good messages, counted up to `limit_s`, and the number of refusals by the limit."""
    period, began_s, sent_s = mixture.period or mixture.count, world.now_s, {}
    are_bad = [100 * (each % period) >= (100 - mixture.percent) * period for each in range(mixture.count)]
    if not mixture.period:
        random.Random(world.rng.random()).shuffle(are_bad)
    bodies = [f"{'bad' if is_bad else 'good'} {number}" for number, is_bad in enumerate(are_bad)]
    endpoint, size = Endpoint(mixture, lambda: world.now_s), mixture.per_s // 5 or 20
    await world.target("q", endpoint, timeout_ms=2000)
    for batch in (bodies[first : first + size] for first in range(0, len(bodies), size)):
        await world.do(Send("q", len(batch)), encode_block([(each.encode(), b"") for each in batch]))
        sent_s |= {each: world.now_s for each in batch if each.startswith("good")}
        await rest(0.2 * bool(mixture.per_s))
    delivered_s = world.network.delivered_s["q"]
    while len(delivered_s) < len(sent_s) and world.now_s < began_s + limit_s:
        await rest(0.2)
    waits_s = [delivered_s.get(body, world.now_s) - at_s for body, at_s in sent_s.items()]
    return sum(waits_s) / len(waits_s), endpoint.refusals
