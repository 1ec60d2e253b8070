"""Defines `Caller`, the state that all streams of one identity share on a gateway.

The identity is normally an access key. For temporary keys, the identity is the person or workload that holds the key,
together with the `Trust` under which the key was issued. If the cluster has no access keys, the identity is the
client's address.

Streams with different temporary keys can thus share one `Caller`, which lets the gateway combine their requests. A
`Caller` never expires. Each stream tracks the expiry of its own key (`Channel.expires_s`).
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from trimaran.api.access.authentication import ACCESS_PROBLEMS, expired, no_key, revoked
from trimaran.api.access.key_cache import KEYS
from trimaran.api.access.rights import AccessKey, Grant
from trimaran.api.gateway.context import CLIENT
from trimaran.api.gateway.submitter import Submitter
from trimaran.api.http.memory_budget import Reservation
from trimaran.api.http.meter import METER
from trimaran.api.http.problem import Problem, to_problem
from trimaran.api.http.request import SETTINGS
from trimaran.api.stream.channel import Channel
from trimaran.api.stream.websocket import CloseCode

Tracer = Callable[[str, str, str, Awaitable[Any]], Awaitable[Any]]
"""Runs a request in a span, given its name, traceparent and tracestate."""
TRACER = web.RequestKey[Tracer]("tracer")
"""Set on the upgrade request if tracing is enabled."""


def shared_key(key: AccessKey | None) -> AccessKey | None:
    """Return a key without the parts in which the temporary keys of one holder differ."""
    if key is None or key.temporary is None:
        return key
    return key._replace(secret="", temporary=key.temporary._replace(id=key.id, expires_s=sys.maxsize))


def identity_of(grant: Grant, reservation: Reservation) -> AccessKey | str:
    """Return the value that identifies a stream's `Caller`. Streams with equal values share one `Caller`.

    The value leaves out the access key's grants, so that an edit of the access key does not change the value.
    """
    key = shared_key(grant.key)
    return reservation.account if key is None else key._replace(grants=())


class Caller:
    """The streams of one identity on this gateway, and the grant with which they make requests."""

    def __init__(
        self,
        app: web.Application,
        grant: Grant,
        reservation: Reservation,
        start: Callable[..., asyncio.Task[None]],
    ) -> None:
        """`reservation` is empty, and names the caller's account. `start` runs a task: see `Streams.start`."""
        self.app = app
        self.client = app[CLIENT]
        self.meter = app[METER]
        self.start = start
        self._first_key = grant.key
        """The access key with which this caller's first stream authenticated. `refresh` uses this key to check that the
        caller's credentials have not been revoked. For a temporary key, that check works even after the key has
        expired.
        """
        self.grant = grant._replace(key=shared_key(grant.key))
        self.submitter = Submitter(app, self.grant, ACCESS_PROBLEMS)
        self.reservation = reservation
        self.last_checked: object = None
        self.tracer: Tracer | None = None
        self.streams: set[Channel] = set()
        self.request_bytes_max = app[SETTINGS].request_bytes_max

    def is_current(self) -> bool:
        """Whether keys and quotas are known to be unchanged since the grant was made. If not, call `refresh`."""
        index = self.client.shard_0.access_index()
        return index is not None and index == self.grant.access_index

    async def refresh(self) -> None:
        """Renew the grant, or close the caller's streams and raise `Problem`. Also raises `ClusterError`."""
        cache = self.app[KEYS]
        key = self._first_key
        key_set = await cache.current()
        found = await cache.find(key.presented_id, key_set) if key and key_set.updated(key) else None
        if key is None:
            is_valid = not key_set.keys
            problem = no_key
        else:
            is_valid = found is not None and found.secret == key.secret
            problem = expired if found is None and key.id in key_set.keys else revoked
        if not is_valid:
            self.close_streams(problem())
            raise problem()
        for stream in list(self.streams):
            if stream.renewed_with is not None and key_set.updated(stream.renewed_with) is None:
                stream.close(CloseCode.UNAUTHORIZED, expired())
        self.grant = Grant(shared_key(found), None, key_set.throttle, key_set.changed_index)
        self.submitter = Submitter(self.app, self.grant, ACCESS_PROBLEMS)

    def close_streams(self, problem: Problem) -> None:
        """Close all streams, because the caller is no longer authenticated."""
        for stream in list(self.streams):
            stream.close(CloseCode.UNAUTHORIZED, problem)

    def traced[T](self, route: str, work: Awaitable[T], parent: str = "", state: str = "") -> Awaitable[T]:
        """Wrap a request in a span if tracing is enabled."""
        return work if self.tracer is None else self.tracer(route, parent, state, work)

    def refuse(self, route: str, error: Exception, started_s: float) -> dict[str, Any]:
        """Count a failed request, and return the payload of its error frame."""
        problem = to_problem(error, route)
        self.meter.record_refusal(problem.slug)
        self.meter.record_request(route, problem.status, time.monotonic() - started_s)
        delay_s = retry_after_s(problem)
        return problem.document | {"retry_after_ms": 1000 * delay_s} if delay_s else problem.document


def retry_after_s(problem: Problem) -> int:
    """Return the Retry-After that the problem has in HTTP, or 0."""
    return int(problem.headers.get("Retry-After", problem.status == 503))
