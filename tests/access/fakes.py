"""The parts of a gateway that access checks use, without sockets, threads or real time."""

import asyncio
from collections import Counter
from types import SimpleNamespace

from multidict import CIMultiDict
from yarl import URL

from tests.api.fake_client import START_MS, FakeClient
from trimaran.api.access.audit import AUDIT, Audit
from trimaran.api.access.key_cache import KEYS, KeyCache
from trimaran.api.access.sealing import Sealer, SealFile
from trimaran.api.access.sign_ins import SIGN_INS, FailedSignIns
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.meter import METER
from trimaran.api.http.public_url import PUBLIC_URL, PublicUrl
from trimaran.api.http.request import SETTINGS
from trimaran.api.http.settings import HttpSettings
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.network.wire import SelfChecks
from trimaran.storage.base.private_files import write_atomically
from trimaran.storage.base.seal_file import KEY_BYTES, encode
from trimaran.storage.operations.access_keys import CreateAccessKey, ListAccessKeys
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.queries.answer import answer

NOW_S = START_MS // 1000
ADMIN, SHOP, NEW = "TRIADMINADMINADMIN01", "TRISHOPSHOPSHOPSHOP1", "TRINEWNEWNEWNEWNEW01"
SECRET = "secret"
A, B, C = (letter * KEY_BYTES for letter in (b"a", b"b", b"c"))
"""Seal keys. A node starts with `A`."""
TIMEOUT_MS = 5000
DOWN = ClusterError("not_done", "no leader is known")


class Clock:
    """Stands in for the modules `time` and `asyncio`. Timers fire in `advance`, and pauses are only recorded."""

    def __init__(self):
        self.elapsed_s, self.pauses, self.timers = 0, [], {}

    def __getattr__(self, name):
        return getattr(asyncio, name)

    def monotonic(self):
        return 1000 + self.elapsed_s

    def time(self):
        return NOW_S + self.elapsed_s

    def time_ns(self):
        return int(self.time() * 10**9)

    def get_running_loop(self):
        return self

    def call_later(self, delay_s, callback):
        self.timers[timer := object()] = self.elapsed_s + delay_s, callback
        return SimpleNamespace(cancel=lambda: self.timers.pop(timer, None))

    def advance(self, seconds):
        self.elapsed_s += seconds
        for timer in [timer for timer, (due_s, _) in self.timers.items() if due_s <= self.elapsed_s]:
            self.timers.pop(timer)[1]()

    async def sleep(self, seconds):
        if seconds > 0:
            self.pauses.append(round(seconds, 6))

    async def to_thread(self, function, *arguments):
        return function(*arguments)


class Node(FakeClient):
    """A cluster and one gateway. `after[n]` is called between the n-th operation in `asked` and its response."""

    def __init__(self, data):
        super().__init__()
        self.data, self.after, self.checks = data, {}, {"n1": SelfChecks()}
        self.released, self.audited, self.timeouts, self.refusals = [], [], [], Counter()
        self.write_seal(A)
        self.seal = SealFile(data / "seal.key", lambda: self.key_record().seal)
        self.cache = KeyCache(self, self.seal, TIMEOUT_MS)
        self.app = {CLIENT: self, METER: self, KEYS: self.cache, AUDIT: Audit(self), SIGN_INS: FailedSignIns()}
        self.configure()

    def configure(self, public_url="", **settings):
        self.app |= {SETTINGS: HttpSettings(**settings), PUBLIC_URL: PublicUrl(public_url)}

    def write_seal(self, *keys):
        write_atomically(self.data / "seal.key", encode(keys))

    def change(self, operation):
        """Apply an operation of another gateway."""
        outcome = self._apply(operation).outcome
        assert not isinstance(outcome, Refused)

    def add_key(self, key_id, role="admin", pattern="*", seal=A, **more):
        self.change(CreateAccessKey(key_id, Sealer(seal).seal(key_id, SECRET), [role], [pattern], role, **more))

    def stored_keys(self):
        return {key.id: key for key in answer(self.store, ListAccessKeys())[0].keys}

    async def submit(self, operation, block=b"", *, timeout_ms):
        assert len(self.asked) < 100, "the caller is in an endless loop"
        self.timeouts.append(timeout_ms)
        reply = await super().submit(operation, block, timeout_ms=timeout_ms)
        number = len(self.asked)
        await asyncio.sleep(0)
        self.after.pop(number, lambda: None)()
        return reply

    def release_messages(self, operation, outcome):
        self.released.append(operation)

    def self_checks(self):
        return self.checks

    def record_refusal(self, cause):
        self.refusals[cause] += 1

    async def append_audit_records(self, records, *, timeout_ms):
        assert records
        self.audited += records


class Match(dict):
    """The route that a request has matched, and its parameters."""

    def __init__(self, route, handler, **parameters):
        super().__init__(parameters)
        self.handler, self.route = handler, SimpleNamespace(resource=route and SimpleNamespace(canonical=route))


class Request(dict):
    """A request whose body has arrived. `claimed` and `charged` list the keys that its memory was assigned to."""

    def __init__(self, node, headers=(), method="GET", target="/", remote="127.0.0.1", body=b""):
        self.app, self.method, self.raw_path, self.remote, self.body = node.app, method, target, remote, body
        self.headers = CIMultiDict({"Host": "localhost"} | dict(headers))
        self.rel_url = URL(target, encoded=True)
        self.transport = None
        self.query, self.claimed, self.charged = self.rel_url.query, [], []
        reservation = SimpleNamespace(address=remote, claim=self.claimed.append, transfer_to=self.charged.append)
        self.protocol, self.content = SimpleNamespace(reservation=reservation), SimpleNamespace(is_eof=lambda: True)

    async def read(self):
        return self.body
