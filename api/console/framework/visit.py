"""What a page's code works with: the visitor's request, the actions that it calls, and the response."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, cast

import msgspec
from aiohttp import web

from trimaran.api.access.authentication import GRANT
from trimaran.api.access.rights import AccessKey
from trimaran.api.console.framework.form_state import PageForms, Refusal
from trimaran.api.console.framework.forms import encoded
from trimaran.api.console.framework.submissions import NOT_REPEATED, REPEATED, date_ms, new_token
from trimaran.api.console.framework.templates import generate
from trimaran.api.gateway.context import CLIENT
from trimaran.api.http.idempotency import KeyScope
from trimaran.api.http.problem import SERVER
from trimaran.api.http.public_url import relative_root
from trimaran.api.management.actions import Action
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Confirmation, token_of, without_extents
from trimaran.api.native.messages.browse import browse_messages
from trimaran.api.native.queues import get_queue
from trimaran.api.responses import BrowseOut, EffectsOut, QueueOut
from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import QUEUES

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
_CLUSTER_RIGHTS = (Right.OBSERVE, Right.INSPECT, Right.ADMINISTER)
_LINK = re.compile(r'((?:href|src|action)=")(?=/)')
"""The start of a link to a path of this node. It cannot match users' text, in which quotes are escaped."""


class Page(NamedTuple):
    """A console page. `show` handles GET requests, and `post` handles its forms."""

    path: str
    show: Callable[[Visit], Awaitable[web.Response]]
    post: Callable[[Visit], Awaitable[web.Response]] | None = None
    is_public: bool = False
    """Whether the page is available without signing in."""
    is_open_to: Callable[[Visit], Awaitable[bool]] | None = None
    """Returns whether a submitted form is handled as if the cluster had no access keys."""
    check_repetition: Callable[[Visit, web.Response], Awaitable[None]] | None = None
    """Raises `Problem` if the first response to a form must not be shown again."""


class Visit:
    """One request for a page, which calls actions as the visitor. Methods may raise `Problem` and `ClusterError`.

    `returns` is a response's type in `trimaran.api.responses`, against which mypy checks the fields that are read.
    """

    def __init__(self, request: web.Request) -> None:
        self.request = request
        self.form: dict[str, str] = {}
        """The submitted form fields."""
        self.idempotency_key = ""
        """Identifies the submitted form in API requests."""
        self.refusal: Refusal | None = None
        """The error and the user's input, if a form is being shown again because its submission was refused. `render`
        inserts both into the page.
        """
        self._created: str | None = None
        """When the queue in the URL path was created, once the request has read that queue. Forms submit it."""
        self.change = ""
        """The last action that the form has called, in words, such as `remove member n2`."""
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

    @property
    def now_ms(self) -> int:
        """The cluster's date."""
        return date_ms(self.request)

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

    async def browse(self, queue: str, **arguments: object) -> BrowseOut:
        """List a queue's messages."""
        return await self.get(browse_messages, BrowseOut, queue=queue, **arguments)

    async def get[R](self, action: Action, returns: type[R], /, **arguments: object) -> R:
        """Call an action that reads, and fall back to this node's own replica if no leader responds."""
        found = await self.get_from_leader(action, returns, **arguments)
        if found is None:
            found = await self.read_local(action, returns, **arguments)
        if action is get_queue and arguments["queue"] == self.path_params.get("queue"):
            self._created = self._created or cast("QueueOut", found)["created"]
        return found

    async def get_from_leader[R](self, action: Action, returns: type[R], /, **arguments: object) -> R | None:
        """Read through the leader. Return None if no leader responds."""
        client = self.request.app[CLIENT]
        if not self.is_stale and client.status().shards[0].leader is not None and self.request[GRANT].error is None:
            with suppress(ClusterError, TimeoutError):
                async with asyncio.timeout(LEADER_TIMEOUT_S):
                    return await _document(action, Call(self.request), returns, arguments)
        self.is_stale = True
        return None

    async def read_local[R](self, action: Action, returns: type[R], /, **arguments: object) -> R:
        """Read from this node's own replica."""
        return await _document(action, Call(self.request, is_local=True), returns, arguments)

    async def call[R = object](
        self,
        action: Action,
        returns: type[R] | None = None,
        /,
        body: object = None,
        *,
        part: str = "",
        only_new: bool = False,
        shows_effects: bool = False,
        **arguments: object,
    ) -> R:
        """Call an action for the submitted form, with the effects that the form confirms. See `new_call` for `part`.

        With `only_new`, it does not replace a resource. With `shows_effects`, any effect asks for a confirmation.
        """
        call = self.new_call(action.route.method, action.route.path.format_map(arguments), body, part)
        call.only_new = only_new
        words = action.route.handler.__name__.replace("_", " ")
        self.change = " ".join([words, *(str(arguments[name]) for name in action.path_names)])
        token = self.form.get("confirm") or (token_of([]) if shows_effects else "false")
        call.confirmation = Confirmation(without_extents(token) if self.form.get("newer") else token)
        return await _document(action, call, returns, arguments)

    async def preview(self, action: Action, /, body: object = None, **arguments: object) -> EffectsOut:
        """Return the effects that a call would have. A form confirms them with the macro `effects`."""
        return await _document(action, Call(self.request, is_dry_run=True, body=encoded(body)), EffectsOut, arguments)

    def new_call(self, method: str, path: str, body: object, part: str = "") -> Call:
        """Return a call that takes effect once, even if the form is retried. `part` tells apart a form's calls."""
        call = Call(self.request, body=encoded(body))
        if key := self.idempotency_key:
            call.key = KeyScope.of(method, path).request_key(f"{key}-{part}" if part else key, call.body)
        return call

    async def render(self, template: str, status: int = 200, **context: object) -> web.Response:
        """Render a template as the response."""
        client = self.request.app[CLIENT]
        cluster = client.status()
        # Detect an outage by the problems, not by the leader: an isolated node may briefly still act as leader.
        codes = {found.code for found in client.problems()}
        page_forms = PageForms(new_token(self.request), self._created)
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
            "done": None if self.request.method == "POST" else confirmation(self.request.query.get("done", "")),
            "is_stale": self.is_stale,
            "page_forms": page_forms,
        }
        text = await generate(template, context)
        if self.refusal is not None:
            page_forms.refuse(self.refusal, self.request.method)
            text = await generate(template, context)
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


async def _document[R](action: Action, call: Call, _: type[R] | None, arguments: Mapping[str, object]) -> R:
    return cast("R", as_document(await action.call(call, {name: str(value) for name, value in arguments.items()})))


def as_document(response: object) -> Any:
    """Convert the response of an action to the dictionaries and lists that templates use."""
    return msgspec.msgpack.decode(msgspec.msgpack.encode(response))


CONFIRMATIONS = {
    "now": "The message is ready for delivery.",
    "later": "Message delayed.",
    "changed": "Message updated.",
    "unchanged": "There was nothing to change.",
    "cancelled": "Message deleted.",
    "released": "Message released. Restart its former holder, which may still run it.",
    "sent": "Sent. This is the new message.",
    "retried": "The dead letter is back in its source queue, with its attempts reset.",
    "created": "Queue created.",
    "queue-paused": "Queue paused. Messages that are leased can still be acked.",
    "queue-resumed": "Queue resumed.",
    "purged": "Queue purged.",
    "deleted": "Queue deleted.",
    "push-saved": "Push target saved.",
    "push-resumed": "Push resumed. Messages that have failed still wait for their backoff.",
    "push-deleted": "Push target deleted.",
    "redriving": "Redrive started.",
    "stopped": "Redrive stopped. Use Undo to return the messages that were already moved.",
    "undoing": "Undo started.",
    "workflow-cancelled": "Workflow cancelled, unless it had already finished.",
    "signal-delivered": "Signal delivered.",
    "signal-kept": "The signal is only kept, because no step waits for it yet.",
    "signal-repeated": "The signal already had this value, so nothing has changed.",
    "scrubbing": "Scrub started. Each node's last scrub time updates when it finishes.",
    "added": "Node added. It is a learner until it has caught up, and for as long as eight other nodes vote.",
    "removed": "Node removed. It no longer serves requests, so stop its process.",
    "key-saved": "Key saved.",
    "revoked": "Key revoked.",
    "paused": "Schedule paused.",
    "resumed": "Schedule resumed.",
}
"""Confirmation messages. The URL holds only the key, so a crafted link cannot make a page show arbitrary text."""


def confirmation(done: str) -> str:
    """Return the message for the query parameter `done`; empty if it has none."""
    text = CONFIRMATIONS.get(done.removesuffix(REPEATED), "")
    return f"{NOT_REPEATED} {text}" if text and done.endswith(REPEATED) else text
