"""The real pusher and the real queue rules, with simulated endpoints, on a clock that jumps to the next timer."""

import asyncio
import random
import selectors
from collections import Counter, defaultdict
from contextlib import ExitStack
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from tests.push.rules_router import RulesRouter
from trimaran.api.access.sealing import SealFile, make
from trimaran.api.gateway.context import GatewayContext
from trimaran.api.push import consumer
from trimaran.api.push.endpoints import Endpoint, seal_endpoint
from trimaran.api.push.pusher import Pusher
from trimaran.api.push.responses import Kind, Result, result_of
from trimaran.api.push.webhooks import new_secret
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.block import encode_block
from trimaran.storage.operations.push.commands import PutPushTarget
from trimaran.storage.operations.queues import GetQueue, PutQueue
from trimaran.storage.operations.send import Send
from trimaran.storage.options import Options, Run
from trimaran.storage.records.push import PushSettings
from trimaran.storage.settings import QueueSettings

NO_CONNECTION, HANG, RESET = "no connection", "hang", "reset"


async def rest(seconds):
    """Let simulated time pass."""
    rested = asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, rested.set)
    await rested.wait()


class Request(NamedTuple):
    body: str
    webhook_id: str
    attempt: int
    started_s: float


class Network:
    """Takes the place of a `Sender`. A handler returns a status, (status, Retry-After), or a failure named above."""

    def __init__(self, rng):
        self.own_ports = SimpleNamespace(refresh=lambda: asyncio.sleep(0))
        self.handlers, self.requests = {}, defaultdict(list)
        self.delivered_s = defaultdict(dict)
        self.in_flight, self.in_flight_max = Counter(), Counter()
        self._ended_s, self._rng = {}, rng

    def overlapping(self, queue):
        """The requests that started during an earlier one whose body has the same first word, which is its group."""
        ended_s = defaultdict(float)
        for request in self.requests[queue]:
            if request.started_s < ended_s[group := request.body.split()[0]]:
                yield request
            ended_s[group] = max(ended_s[group], self._ended_s[request])

    async def post(self, destination, headers, body, timeout_s):
        queue, loop = headers["trimaran-queue"], asyncio.get_running_loop()
        request = Request(body.decode(), headers["webhook-id"], int(headers["trimaran-attempt"]), loop.time())
        self.requests[queue].append(request)
        self._ended_s[request] = request.started_s + timeout_s  # the handler of a request that is cut off goes on
        self.in_flight[queue] += 1
        self.in_flight_max[queue] = max(self.in_flight_max[queue], self.in_flight[queue])
        try:
            async with asyncio.timeout(timeout_s):
                await rest(self._rng.uniform(0.001, 0.003))
                if (status := await self.handlers[queue](request.body)) == HANG:
                    await asyncio.Event().wait()
        except TimeoutError:
            return Result(Kind.FAILED, "no response")
        finally:
            self.in_flight[queue] -= 1
        self._ended_s[request] = loop.time()
        status, retry_after = status if isinstance(status, tuple) else (status, "")
        if status == 200:
            self.delivered_s[queue].setdefault(request.body, loop.time())
        kind = {NO_CONNECTION: Kind.UNREACHABLE, RESET: Kind.FAILED}.get(status)
        return Result(kind, status) if kind else result_of(status, retry_after, 0)


class _Link:
    """One pusher's connection to the cluster."""

    def __init__(self, world):
        self._world, self.is_cut = world, False

    def __getattr__(self, name):
        return getattr(self._world.router, name)

    async def submit(self, operation, **options):
        await rest(self._world.commit_s * self._world.rng.uniform(0.5, 1.5))
        if self.is_cut:
            await rest(1)
            raise ClusterError("not_done", "the cluster is unavailable")
        reply = await self._world.router.submit(operation, **options)
        if self._world.reply_s:
            await rest(self._world.reply_s)
        return reply


class World:
    def __init__(self, seed, directory):
        self.rng = random.Random(seed)
        self.commit_s = self.rng.choice([0.002, 0.005, 0.01])
        self.reply_s = 0
        self.network, self.router = Network(self.rng), RulesRouter()
        make(directory / "seal.key")
        self.seal_file, self._pushers = SealFile(directory / "seal.key"), []

    @property
    def now_s(self):
        return asyncio.get_running_loop().time()

    def start_pusher(self):
        self.link = _Link(self)
        self.pusher = Pusher(GatewayContext(self.link, self.seal_file, 10_000), self.network, None)
        self._pushers.append((self.pusher, asyncio.create_task(self.pusher.run())))

    async def stop_pusher(self, grace_s):
        pusher, following = self._pushers.pop()
        following.cancel()
        await pusher.close(grace_s)

    async def kill_pusher(self):
        self.link.is_cut = True
        await self.stop_pusher(0)

    async def do(self, operation, block=b""):
        return (await self.router.submit(operation, block, timeout_ms=10_000)).outcome

    async def target(self, queue, handler, concurrency=10, timeout_ms=15_000, **settings):
        self.network.handlers[queue] = handler
        endpoint = seal_endpoint(self.seal_file, queue, Endpoint("http://endpoint.test", new_secret()))
        await self.do(PutQueue(queue, QueueSettings(**settings)))
        await self.do(PutPushTarget(queue, PushSettings(endpoint, timeout_ms, concurrency), 0))

    async def send(self, queue, prefix, count, groups=0):
        for first in range(0, count, 100):
            numbers = range(first, min(count, first + 100))
            runs = [Run(1, Options(group=f"{prefix}{each % groups}")) for each in numbers] if groups else []
            block = encode_block([(f"{prefix} {each}".encode(), b"") for each in numbers])
            await self.do(Send(queue, len(numbers), runs), block)

    async def info(self, queue):
        return await self.do(GetQueue(queue))

    async def time_until_delivered(self, queue, count, limit_s=3600):
        """Wait until that many different messages have been delivered in total, and return how long that took."""
        began_s = self.now_s
        while len(self.network.delivered_s[queue]) < count:
            assert self.now_s - began_s < limit_s, f"only {len(self.network.delivered_s[queue])} of {count} arrived"
            await rest(0.1)
        return self.now_s - began_s

    async def play(self, story):
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        self.start_pusher()
        try:
            await story(self)
        finally:
            while self._pushers:
                await self.stop_pusher(0)
        assert not errors, "the pusher's process would have exited"
        assert (self.pusher.capacity.requests, self.pusher.capacity.bytes) == (0, 0)


class _JumpingSelector(selectors.DefaultSelector):
    now_s = 1000.0

    def select(self, timeout=None):
        self.now_s += max(timeout, 1e-6)
        return []


def simulate(story, seed, directory):
    """Run `await story(world)`."""
    selector, tokens = _JumpingSelector(), random.Random(seed)

    async def play():
        await World(seed, directory).play(story)

    with ExitStack() as stack:
        stack.enter_context(patch("time.monotonic", lambda: selector.now_s))
        stack.enter_context(patch.object(consumer, "new_token", lambda: tokens.getrandbits(62) | 1))
        stack.enter_context(asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector))).run(play())
