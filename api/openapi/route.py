"""Routes, each described once: every module of handlers ends with its `ROUTES`, and `api.routes` joins them.

The server, the rights of access keys and /openapi.json read these rows. To add a route: a handler, and its row.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from aiohttp import web

from trimaran.api.access.rights import Right
from trimaran.api.http.request import MESSAGE_ID_MAX
from trimaran.storage.limits import BATCH_MESSAGES_MAX

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
Parameter = dict[str, Any]
"""A parameter as OpenAPI describes it."""


class Route(NamedTuple):
    """A method on a path.

    The handler's name is the operation's in clients that are generated, and the first sentence of its docstring is the
    summary.
    """

    method: str
    path: str
    handler: Handler
    right: Right
    """The least that any request to it needs."""
    takes: Any
    """The type of the request's body, or None."""
    answers: Mapping[int, Any]
    """The type of the answer for each status; None: it has no document."""
    parameters: Sequence[Parameter] = ()
    """Those beside the names in the path."""
    also_takes: Mapping[str, Any] = {}
    """Types of bodies in other media types than JSON and msgpack; None lists the media type without a schema."""

    @property
    def name(self) -> str:
        """The operation's id: `put_queue` is putQueue."""
        first, *others = self.handler.__name__.split("_")
        return first + "".join(word.title() for word in others)

    @property
    def summary(self) -> str:
        """The first sentence of the handler's docstring."""
        text = " ".join((inspect.getdoc(self.handler) or "").split())
        return text.partition(". ")[0].removesuffix(".")


def put_answers(kind: Any) -> dict[int, Any]:
    """Answers to a PUT: 201 if there was no such thing before, else 200."""
    return {201: kind, 200: kind}


def in_query(name: str, schema: Mapping[str, Any], description: str = "") -> Parameter:
    """A parameter of the query string."""
    described = {"description": description} if description else {}
    return {"name": name, "in": "query", **described, "schema": schema}


KEY: Parameter = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "Repeat a request under its key as often as you like, on any node: it takes effect once.",
    "schema": {"type": "string", "pattern": "^[!-~]{1,255}$"},
}
TRACEPARENT: Parameter = {
    "name": "traceparent",
    "in": "header",
    "description": "The W3C trace that messages are part of: an attribute of those that name none, as is tracestate.",
    "schema": {"type": "string"},
}
CONSISTENCY = in_query(
    "consistency",
    {"enum": ["linearizable", "local"], "default": "linearizable"},
    "local: from what this node's own replica has applied, without asking the leader, even without a majority. The "
    "headers then say how stale that may be.",
)
AFTER_NAME = in_query("after", {"type": "string"}, "Go on after this name.")
AFTER_ID = in_query("after", {"type": "integer", "minimum": 0, "maximum": MESSAGE_ID_MAX})
LIMIT = in_query("limit", {"type": "integer", "minimum": 1, "maximum": BATCH_MESSAGES_MAX})
PAGE = (LIMIT, AFTER_NAME, CONSISTENCY)
"""Of whatever lists things by name."""
