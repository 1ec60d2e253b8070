"""Handle a request for a console page: authenticate the visitor, call the API, and render the response."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, overload
from urllib.parse import quote, urlencode

import msgspec
from aiohttp import web
from aiohttp.streams import EMPTY_PAYLOAD
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from trimaran.api.access.authentication import GRANT, authorize_and_handle
from trimaran.api.access.cross_site import reject_cross_site
from trimaran.api.access.rights import AccessKey
from trimaran.api.console.access import SignInNeededError, authenticate
from trimaran.api.console.display import formatting, setting_fields
from trimaran.api.console.display.form_errors import explain
from trimaran.api.console.form_state import FormNotFoundError, PageForms, Refusal
from trimaran.api.console.forms import UNENCODABLE, read_form
from trimaran.api.console.refused_forms import show_refusal
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.problem import SERVER, Problem, invalid
from trimaran.api.http.public_url import relative_root
from trimaran.api.http.request import MSGPACK
from trimaran.api.input.balances import describe_balance
from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.flow import SPANS
from trimaran.api.responses import BrowseOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import QUEUES
from trimaran.storage.subscription_queues import is_subscription_queue

if TYPE_CHECKING:
    from jinja2 import Environment

DIRECTORY = Path(__file__).parent
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Server": SERVER,
    "X-Content-Type-Options": "nosniff",
}
"""Security headers for all pages: load resources only from this node, run no inline script, and forbid framing."""
LEADER_TIMEOUT_S = 1.5
"""How long a page waits for the leader, once per page. An election is faster, and the visitor should learn of an
outage.
"""
OUTAGE_CODES = ("no-majority", "no-leader", "release-too-old")
"""The problem codes that mean that the cluster cannot accept changes."""
RIGHTS = web.AppKey("rights", dict)
"""The right that each API route requires."""
_CLUSTER_RIGHTS = (Right.OBSERVE, Right.INSPECT, Right.ADMINISTER)
_LINK = re.compile(r'((?:href|src|action)=")(?=/)')
"""The start of a link to a path of this node. It cannot match users' text, in which quotes are escaped."""
_compiled: set[str] = set()
_R = TypeVar("_R")


class Page(NamedTuple):
    """A console page. `show` handles GET requests, and `post` handles its forms."""

    path: str
    show: Callable[[Visit], Awaitable[web.Response]]
    post: Callable[[Visit], Awaitable[web.Response]] | None = None
    is_public: bool = False
    """Whether the page is available without signing in."""

    def add_to(self, app: web.Application) -> None:
        """Register the page's routes."""
        app.router.add_get(self.path, _handler(self, self.show))
        if self.post is not None:
            app.router.add_route("POST", self.path, _handler(self, self.post))


class Visit:
    """One request for a page, with access to the API as the visitor. Methods may raise `Problem` and `ClusterError`.

    `returns` is a response's type in `trimaran.api.responses`, against which mypy checks the fields that are read.
    """

    def __init__(self, request: web.Request) -> None:
        self.request = request
        self.form: dict[str, str] = {}
        """The submitted form fields."""
        self.refusal: Refusal | None = None
        """The error and the user's input, if a form is being shown again because its submission was refused. `render`
        inserts both into the page.
        """
        self.is_stale = False
        """Whether some data came from this node's own replica because no leader responded."""

    @property
    def path_params(self) -> dict[str, str]:
        """The parameters in the URL path."""
        return dict(self.request.match_info)

    @property
    def key(self) -> AccessKey | None:
        """The visitor's access key; None while the cluster has no keys."""
        return self.request[GRANT].key if GRANT in self.request else None

    def may(self, right: Right, name: str | None = None, kind: str = QUEUES) -> bool:
        """Whether the visitor has a right on a resource. Pages use this to hide buttons that would be refused."""
        assert name is not None or right in _CLUSTER_RIGHTS, "a key may have this right on some names only"
        return GRANT in self.request and self.request[GRANT].allows(Need(right, name, kind))

    def may_somewhere(self, right: Right) -> bool:
        """Whether the visitor has a right on any resource."""
        return GRANT in self.request and self.request[GRANT].allows(Need(right))

    def shard_of(self, name: str) -> int:
        """Return the data shard of a queue, or 0 if shards are not enabled."""
        client = self.request.app[CLIENT]
        return client.routes.shard_of(name) if client.data_shards else 0

    async def browse(self, queue: str, **params: object) -> BrowseOut:
        """List a queue's messages."""
        return await self.get(path_of(queue, "browse"), returns=BrowseOut, **params)

    async def get(self, path: str, *, returns: type[_R], **params: object) -> _R:
        """Read from the API, and fall back to this node's own replica if no leader responds."""
        found = await self.get_from_leader(path, returns=returns, **params)
        return await self.read_local(path, returns=returns, **params) if found is None else found

    async def next_page(self, path: str, items: Sequence[Mapping[str, Any]], field: str) -> str:
        """Return the query string for the page that follows `items`, or an empty string if no more items follow.

        To find out, this method asks the API for one more item. The length of `items` does not tell, because the API
        may return fewer items than requested even when more follow.
        """
        if not items or not (await self.get(path, returns=dict, limit=1, after=items[-1][field]))[f"{field}s"]:
            return ""
        return urlencode({**self.request.rel_url.without_query_params("done").query, "after": items[-1][field]})

    async def get_from_leader(self, path: str, *, returns: type[_R], **params: object) -> _R | None:
        """Read from the API through the leader. Return None if no leader responds."""
        client = self.request.app[CLIENT]
        if not self.is_stale and client.status().shards[0].leader is not None and self.request[GRANT].error is None:
            with suppress(ClusterError, TimeoutError):
                async with asyncio.timeout(LEADER_TIMEOUT_S):
                    response: _R = await self._call("GET", path, params)
                    return response
        self.is_stale = True
        return None

    async def read_local(self, path: str, *, returns: type[_R], **params: object) -> _R:
        """Read from the API using this node's own replica."""
        response: _R = await self._call("GET", path, {**params, "consistency": "local"})
        return response

    @overload
    async def call(
        self, method: str, path: str, document: object = None, *, returns: type[_R], part: str = ""
    ) -> _R: ...

    @overload
    async def call(
        self, method: str, path: str, document: object = None, *, part: str = "", only_new: bool = False
    ) -> object: ...

    async def call(
        self,
        method: str,
        path: str,
        document: object = None,
        *,
        returns: type = object,
        part: str = "",
        only_new: bool = False,
    ) -> object:
        """Send a request to the API under the form's idempotency key, so that a resubmitted form takes effect once.

        `part` distinguishes several requests for one form. With `only_new`, it does not replace a resource.
        """
        headers = {"If-None-Match": "*"} if only_new else {}
        if once := self.form.get("once"):
            headers["Idempotency-Key"] = f"{once}-{part}" if part else once
        return await self._call(method, path, {}, document, headers)

    async def _call(
        self,
        method: str,
        path: str,
        params: dict[str, Any],
        document: object = None,
        extra_headers: Mapping[str, str] = {},
    ) -> Any:
        try:
            body = b"" if document is None else msgspec.msgpack.encode(document)
        except (OverflowError, RecursionError, UnicodeEncodeError):
            raise invalid("$", UNENCODABLE, "Correct it.") from None
        headers = CIMultiDict({"Accept": MSGPACK, "Content-Type": MSGPACK, **extra_headers})
        headers["Host"] = self.request.headers.get("Host", "")
        target = f"{path}?{urlencode(params)}" if params else path
        request = _api_request(self.request, method, target, headers, body)
        app = self.request.app
        match = await app.router.resolve(request)
        match.add_app(app)
        request._match_info = match
        request[GRANT] = self.request[GRANT]
        resource = match.route.resource
        if resource is None:  # the router rejects names that contain braces
            raise invalid("name", "this is not a valid name", "Use A-Z a-z 0-9 _ and -.")
        response = await authorize_and_handle(request, app[RIGHTS][method, resource.canonical], match.handler)
        assert isinstance(response, web.Response)
        return msgspec.msgpack.decode(response.body) if response.body else None  # type: ignore[arg-type]

    async def render(self, template: str, status: int = 200, **context: object) -> web.Response:
        """Render a template as the response."""
        if template not in _compiled:
            await asyncio.to_thread(_compile, template)
        client = self.request.app[CLIENT]
        cluster = client.status()
        # Detect an outage by the problems, not by the leader: an isolated node may briefly still act as leader.
        codes = {found.code for found in client.problems()}
        idempotency_key = secrets.token_urlsafe(12)
        page_forms = PageForms(idempotency_key)
        context |= {
            "here": self.request.path,
            "here_again": str(self.request.rel_url.without_query_params("done")),
            "params": self.request.query,
            "cluster": cluster,
            "leader": cluster.shards[0].leader if codes.isdisjoint(OUTAGE_CODES) else None,
            "is_removed": "node-removed" in codes,
            "now_ms": time.time_ns() // 1_000_000,
            "key": self.key,
            "may": self.may,
            "may_somewhere": self.may_somewhere,
            "shard_of": self.shard_of,
            "done": None if self.request.method == "POST" else CONFIRMATIONS.get(self.request.query.get("done", "")),
            "is_stale": self.is_stale,
            "idempotency_key": idempotency_key,
            "page_forms": page_forms,
        }
        text = await _generate(template, context)
        if self.refusal is not None:
            try:
                page_forms.refuse(self.refusal, self.request.method)
                text = await _generate(template, context)
            except FormNotFoundError:
                text = show_refusal(text, self.refusal)
            status = self.refusal.problem.status
        if root := relative_root(self.request):
            text = _LINK.sub(rf"\g<1>{root}", text)
        headers = HEADERS | {"Cache-Control": "no-store"}
        return web.Response(status=status, text=text, content_type="text/html", headers=headers)

    def redirect(self, path: str, done: str = "") -> web.Response:
        """Redirect to `path`. `done` selects the confirmation that the next page shows."""
        assert not done or done in CONFIRMATIONS
        path = relative_root(self.request) + path
        mark = "&" if "?" in path else "?"
        return web.Response(status=303, headers=HEADERS | {"Location": f"{path}{mark}done={done}" if done else path})


CONFIRMATIONS = {
    "now": "The message is ready for delivery.",
    "later": "Message delayed.",
    "changed": "Message updated.",
    "cancelled": "Message deleted.",
    "released": "Message released. Restart its former holder, which may still run, and may receive it again.",
    "sent": "Sent. This is the new message.",
    "retried": "The dead letter is back in its source queue, with its attempts reset.",
    "created": "Queue created.",
    "queue-paused": "Queue paused. Messages that are leased can still be acked.",
    "queue-resumed": "Queue resumed.",
    "purged": "Queue purged.",
    "deleted": "Queue deleted.",
    "push-saved": "Push target saved.",
    "push-resumed": "Push resumed. Messages that have failed still wait for their backoff.",
    "retried-now": "The messages that waited for a retry are ready.",
    "push-deleted": "Push target deleted.",
    "redriving": "Redrive started.",
    "stopped": "Redrive stopped. Use Undo to return the messages that were already moved.",
    "undoing": "Undo started.",
    "workflow-cancelled": "Workflow cancelled, unless it had already finished.",
    "scrubbing": "Scrub started. Each node's last scrub time updates when it finishes.",
    "added": "Node added. It is a learner until it has caught up, and for as long as eight other nodes vote.",
    "removed": "Node removed. It no longer serves requests, so stop its process.",
    "key-saved": "Key saved.",
    "revoked": "Key revoked.",
    "paused": "Schedule paused.",
    "resumed": "Schedule resumed.",
}
"""Confirmation messages. The URL holds only the key, so a crafted link cannot make a page show arbitrary text."""


def path_of(queue: str, *rest: object) -> str:
    """Return the API path of a queue, or of a resource within it."""
    return "/".join(("/v1/queues", *(quote(str(each), safe="") for each in (queue, *rest))))


def _api_request(request: web.Request, method: str, target: str, headers: CIMultiDict[str], body: bytes) -> web.Request:
    """Build an in-process API request on behalf of a page request, with its body already read."""
    message = request._message._replace(
        method=method,
        path=target,
        url=URL(target, encoded=True),
        headers=CIMultiDictProxy(headers),
        raw_headers=tuple((name.encode(), value.encode(errors="surrogateescape")) for name, value in headers.items()),
    )
    factory: Any = request.protocol._request_factory
    api_request: web.Request = factory(message, EMPTY_PAYLOAD, request.protocol, request._payload_writer, request.task)
    api_request._read_bytes = body
    return api_request


def _handler(
    page: Page, answer: Callable[[Visit], Awaitable[web.Response]]
) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def handle(request: web.Request) -> web.Response:
        visit = Visit(request)
        try:
            if request.method == "POST":
                reject_cross_site(request)
            if not page.is_public:
                request[GRANT] = await authenticate(request)
            if request.method == "POST":
                visit.form = await read_form(request, is_authenticated=not page.is_public)
            return await answer(visit)
        except SignInNeededError as error:
            to = request.path if request.method == "POST" else request.path_qs
            return visit.redirect(
                f"/console/sign-in?{urlencode({'to': to, 'why': 'ended'} if error.why else {'to': to})}"
            )
        except Problem as problem:
            return await _show_error(page, visit, problem)
        except ClusterError as error:
            return await _show_error(page, visit, _unavailable(request, error))

    return handle


def _unavailable(request: web.Request, error: ClusterError) -> Problem:
    remedy = (
        "The change may have taken effect. Check before you retry."
        if error.outcome == "unknown"
        else "Nothing was changed. Try again."
    )
    first, *data_shards = request.app[CLIENT].status().shards
    is_partial = first.leader is not None and any(shard.leader for shard in data_shards)
    title = "Part of the cluster is unavailable" if is_partial else "The cluster is unavailable"
    return Problem(503, "cluster-trouble", title, f"{error.detail}.", remedy=remedy)


async def _show_error(page: Page, visit: Visit, problem: Problem) -> web.Response:
    """Show a refused form again, with the error and the typed values. Without such a form, show an error page."""
    request = visit.request
    typed = visit.form
    # A refused GET request comes from a filter form or a search form, whose values are in the query string.
    if request.method != "POST" and problem.status in (400, 413):
        typed = dict(request.query)
        request = request.clone(rel_url=request.rel_url.with_query(None))
    if typed and not page.is_public:
        again = Visit(request)
        again.form = visit.form
        again.refusal = Refusal(problem, typed)
        with suppress(FormNotFoundError, Problem, ClusterError):
            return await page.show(again)
    detail, remedy = explain(problem)
    context = {"title": problem.document["title"], "detail": detail, "remedy": remedy}
    return await visit.render("error.html", problem.status, problem=context)


async def _generate(template: str, context: Mapping[str, object]) -> str:
    pieces = _templates().get_template(template).generate(context)
    return "".join(["".join(batch) async for batch in in_batches(pieces)])


def _compile(template: str) -> None:
    """Compile a template and the shared ones. This runs in a thread, because it would block the event loop for 50
    ms.
    """
    for name in ("frame.html", "forms.html", "parts.html", "absent.html", "charts.html", "queue_frame.html", template):
        _templates().get_template(name)
    _compiled.add(template)


def _read_template(name: str) -> str:
    """Read a template, and reduce each line's indentation to one space, except inside `pre` elements.

    This makes pages smaller, because a table repeats the indentation in every row.
    """
    source = (DIRECTORY / name).read_text(encoding="utf-8")
    return re.sub(r"(?ms)(<pre\b.*?</pre>)|^ +", lambda found: found[1] or " ", source)


@cache
def _templates() -> Environment:
    from jinja2 import Environment, FunctionLoader, StrictUndefined  # slow to import, and only the console needs it

    found = Environment(
        loader=FunctionLoader(_read_template),
        autoescape=True,
        auto_reload=False,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=formatting.visible,
    )
    found.filters |= formatting.FILTERS | {"in_words": setting_fields.in_words, "with_unit": setting_fields.with_unit}
    found.globals |= {"console": formatting.version(DIRECTORY), "path_of": path_of, "spans": SPANS, "Right": Right}
    found.globals |= {"is_subscription_queue": is_subscription_queue, "describe_balance": describe_balance}
    return found
