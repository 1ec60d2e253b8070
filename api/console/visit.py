"""A visit to a page: who looks, what the API answers, and how the page is sent."""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import msgspec
from aiohttp import web
from aiohttp.streams import EMPTY_PAYLOAD
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from trimaran.api.access.authentication import GRANT, authorize_and_handle
from trimaran.api.access.cross_site import reject_cross_site
from trimaran.api.access.rights import AccessKey, Need, Right
from trimaran.api.console import words
from trimaran.api.console.access import SignInNeededError, recognize
from trimaran.api.console.forms import read_form
from trimaran.api.http.problem import SERVER, Problem, invalid
from trimaran.api.http.public_url import relative_root
from trimaran.api.http.request import MSGPACK
from trimaran.api.native.submit import CLIENT
from trimaran.api.overview.flow import SPANS
from trimaran.api.overview.turns import in_turns
from trimaran.cluster.client.errors import ClusterError

PLACE = Path(__file__).parent
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Server": SERVER,
    "X-Content-Type-Options": "nosniff",
}
"""Headers of all pages: nothing is loaded but from this node, no text is a script, and no foreign page frames it."""
PATIENCE_S = 1.5
"""So long a page waits for the leader, once: an election takes less, and who looks wants to know that there is none."""
UNSERVED = ("no-majority", "no-leader")
"""Problems with which nothing can be changed."""
RIGHTS = web.AppKey("rights", dict)
"""The right that each route of the API needs."""
_LINK = re.compile(r'((?:href|src|action)=")(?=/)')
"""The start of a link to a path of this node. It cannot match users' text, in which quotes are escaped."""
_compiled: set[str] = set()


class Page(NamedTuple):
    """A page of the console. `show` answers a GET, `act` what its forms send."""

    path: str
    show: Callable[[Visit], Awaitable[web.Response]]
    act: Callable[[Visit], Awaitable[web.Response]] | None = None
    is_open: bool = False
    """Whether it is for those whom nobody knows yet."""

    def add_to(self, app: web.Application) -> None:
        """Serve it."""
        app.router.add_get(self.path, _handler(self.show, self.is_open))
        if self.act is not None:
            app.router.add_route("POST", self.path, _handler(self.act, self.is_open))


class Visit:
    """A request for a page, by somebody who may ask the API. Everything may raise `Problem` and `ClusterError`."""

    def __init__(self, request: web.Request) -> None:
        self.request = request
        self.form: dict[str, str] = {}
        """The fields that a form has sent."""
        self.is_stale = False
        """Whether something was read from this node's own replica because nobody else could be asked."""

    @property
    def named(self) -> dict[str, str]:
        """The names in the path."""
        return dict(self.request.match_info)

    @property
    def key(self) -> AccessKey | None:
        """The access key of whoever looks; None as long as there are no keys."""
        return self.request[GRANT].key if GRANT in self.request else None

    def may(self, right: Right) -> bool:
        """Whether whoever looks has a right: pages offer no button that would be refused."""
        return GRANT in self.request and self.request[GRANT].allows(Need(right))

    async def look(self, path: str, **asked: object) -> Any:
        """Ask the API for something, and this node's own replica if there is no leader."""
        found = await self.look_at_leader(path, **asked)
        return await self.read_local(path, **asked) if found is None else found

    async def look_at_leader(self, path: str, **asked: object) -> Any:
        """Ask the API for something; None if no leader answers."""
        client = self.request.app[CLIENT]
        if not self.is_stale and client.status().shards[0].leader is not None and self.request[GRANT].error is None:
            with suppress(ClusterError, TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    return await self._call("GET", path, asked)
        self.is_stale = True
        return None

    async def read_local(self, path: str, **asked: object) -> Any:
        """Ask the API for what this node itself knows."""
        return await self._call("GET", path, {**asked, "consistency": "local"})

    async def act(self, method: str, path: str, document: object = None, **headers: str) -> Any:
        """Have the API do something, once, however often the form is sent."""
        if once := self.form.get("once"):
            headers["Idempotency-Key"] = once
        return await self._call(method, path, {}, document, headers)

    async def _call(
        self, method: str, path: str, asked: dict[str, Any], document: object = None, more: Mapping[str, str] = {}
    ) -> Any:
        try:
            body = b"" if document is None else msgspec.msgpack.encode(document)
        except (OverflowError, RecursionError, UnicodeEncodeError):
            raise invalid("$", "a value is too large, too deep, or no text", "Go back, and write another.") from None
        headers = CIMultiDict({"Accept": MSGPACK, "Content-Type": MSGPACK, **more})
        headers["Host"] = self.request.headers.get("Host", "")
        target = f"{path}?{urlencode(asked)}" if asked else path
        request, app = _within(self.request, method, target, headers, body), self.request.app
        match = await app.router.resolve(request)
        match.add_app(app)
        request._match_info = match
        request[GRANT] = self.request[GRANT]
        resource = match.route.resource
        if resource is None:  # the router takes no braces in a name
            raise invalid("name", "nothing can be called so", "Use A-Z a-z 0-9 _ and -.")
        response = await authorize_and_handle(request, app[RIGHTS][method, resource.canonical], match.handler)
        assert isinstance(response, web.Response)
        return msgspec.msgpack.decode(response.body) if response.body else None  # type: ignore[arg-type]

    async def show(self, template: str, status: int = 200, **told: object) -> web.Response:
        """Answer with a page."""
        if template not in _compiled:
            await asyncio.to_thread(_compile, template)
        client = self.request.app[CLIENT]
        cluster = client.status()
        is_alone = any(found.code in UNSERVED for found in client.problems())  # it may think for a moment that it leads
        pieces = (
            _templates()
            .get_template(template)
            .generate(
                **told,
                here=self.request.path,
                asked=self.request.query,
                cluster=cluster,
                leader=None if is_alone else cluster.shards[0].leader,
                key=self.key,
                may=self.may,
                done=DONE.get(self.request.query.get("done", "")),
                is_stale=self.is_stale,
                once=secrets.token_urlsafe(12),
            )
        )
        text = "".join(["".join(some) async for some in in_turns(pieces)])
        if root := relative_root(self.request):
            text = _LINK.sub(rf"\g<1>{root}", text)
        headers = HEADERS | {"Cache-Control": "no-store"}
        return web.Response(status=status, text=text, content_type="text/html", headers=headers)

    def go(self, path: str, done: str = "") -> web.Response:
        """Answer what a form has sent: with the page to look at next, which says what was done."""
        assert not done or done in DONE
        path = relative_root(self.request) + path
        mark = "&" if "?" in path else "?"
        return web.Response(status=303, headers=HEADERS | {"Location": f"{path}{mark}done={done}" if done else path})


DONE = {
    "now": "It is ready now: the next consumer that asks may get it.",
    "later": "It is held back until then.",
    "changed": "It is changed.",
    "cancelled": "The message is cancelled: nobody will get it.",
    "sent": "Sent. This is the new message.",
    "retried": "The dead letter is back in its source queue, with its attempts reset.",
    "created": "The queue is created.",
    "purged": "The queue is purged: all messages that were in it are gone.",
    "deleted": "The queue is deleted.",
    "redriving": "The messages are on their way.",
    "stopped": "Stopped. What was moved stays where it is: undo moves it back.",
    "undoing": "The messages are moved back.",
    "scrubbing": "The scrub has begun. Each node says here when it is through.",
    "added": "The node is a member. It votes once it holds everything.",
    "removed": "The node is removed, and serves no more: stop it.",
    "revoked": "The key is revoked.",
    "paused": "The schedule is paused: it sends nothing until it goes on.",
    "going": "The schedule goes on.",
}
"""Sentences about what was done. The address says which: it cannot make a page say anything else."""


def path_of(queue: str, *rest: object) -> str:
    """The API's path of a queue, or of something in it."""
    return "/".join(("/v1/queues", *(quote(str(each), safe="") for each in (queue, *rest))))


def _within(request: web.Request, method: str, target: str, headers: CIMultiDict[str], body: bytes) -> web.Request:
    """A request to the API on behalf of a request for a page, with a body that is there already."""
    message = request._message._replace(
        method=method,
        path=target,
        url=URL(target, encoded=True),
        headers=CIMultiDictProxy(headers),
        raw_headers=tuple((name.encode(), value.encode(errors="surrogateescape")) for name, value in headers.items()),
    )
    factory: Any = request.protocol._request_factory
    made: web.Request = factory(message, EMPTY_PAYLOAD, request.protocol, request._payload_writer, request.task)
    made._read_bytes = body
    return made


def _handler(
    answer: Callable[[Visit], Awaitable[web.Response]], is_open: bool
) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def handle(request: web.Request) -> web.Response:
        visit = Visit(request)
        try:
            if request.method == "POST":
                reject_cross_site(request)
            if not is_open:
                request[GRANT] = await recognize(request)
            if request.method == "POST":
                visit.form = await read_form(request, is_known=not is_open)
            return await answer(visit)
        except SignInNeededError as error:
            to = request.path if request.method == "POST" else request.path_qs
            return visit.go(f"/console/sign-in?{urlencode({'to': to, 'why': 'ended'} if error.why else {'to': to})}")
        except Problem as problem:
            return await visit.show("trouble.html", problem.status, problem=problem.document)
        except ClusterError as error:
            remedy = "It may have happened: look." if error.outcome == "unknown" else "Nothing has happened: try again."
            told = {"title": "The cluster cannot answer now", "detail": f"{error.detail}.", "remedy": remedy}
            return await visit.show("trouble.html", 503, problem=told)

    return handle


def _compile(template: str) -> None:
    """Compile a template with those that pages share. On the loop the first visitor would hold it for 50 ms."""
    for name in ("frame.html", "parts.html", "charts.html", "queue_frame.html", template):
        _templates().get_template(name)
    _compiled.add(template)


@cache
def _templates() -> Environment:
    found = Environment(
        loader=FileSystemLoader(PLACE),
        autoescape=True,
        auto_reload=False,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=words.visible,
    )
    found.filters |= words.FILTERS
    found.globals |= {"console": words.version(PLACE), "path_of": path_of, "spans": SPANS, "Right": Right}
    return found
