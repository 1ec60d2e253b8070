"""Derives a route from the signature of an action, and calls the action for a request.

```python
@action("GET /v1/topics/{topic}/subscriptions", Right.LOOK, local=True)
async def list_subscriptions(call: Call, topic: str, limit: Limit = 1000, after: After = "") -> SubscriptionsOut: ...
```

A parameter that the path names comes from the path (`api.http.paths`). `body` is the request body, and `A | B` gives
its types for JSON and MessagePack. All others are query parameters. A changing action returns a `Plan`.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial, wraps
from types import NoneType
from typing import Any, get_args, get_origin

import msgspec
from aiohttp import web

from trimaran.api.access.authentication import AUTHORIZES
from trimaran.api.http.encoder import ChunkedJson
from trimaran.api.http.idempotency import read_request_key
from trimaran.api.http.paths import PATH_PARAMETERS
from trimaran.api.http.problem import SERVER, Problem, invalid
from trimaran.api.http.request import (
    body_bytes_max,
    decode_body,
    is_dry_run,
    media_type,
    read_bytes,
    respond,
    wants_msgpack,
)
from trimaran.api.http.unknown_input import check_input
from trimaran.api.management import runner
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import CONFIRMATION, Confirmation
from trimaran.api.management.parameters import query_parameter
from trimaran.api.management.plans import EffectsOut, Plan
from trimaran.api.openapi.route import CONSISTENCY, KEY, Handler, Parameter, Route, in_query
from trimaran.storage.rights import Right

_DRY_RUN = in_query("dry_run", {"type": "boolean", "default": False}, "Only list the effects, and change nothing.")
_CONFIRM = in_query(
    "confirm",
    {"anyOf": [{"type": "boolean"}, {"type": "string", "pattern": CONFIRMATION}], "default": False},
    "true accepts all effects. The `confirm` of a dry run or of a refusal accepts only those that it has listed.",
)
_OWNER: Parameter = {
    "name": "Trimaran-Owner",
    "in": "header",
    "description": "Marks a new resource and the given settings as a running program's, so that definitions files "
    "neither reset nor prune them.",
    "schema": {"enum": ["program"]},
}
_ABOUT_NODES = ("/v1/cluster", "/v1/shards", "/v1/problems")

type Function = Callable[..., Awaitable[Any]]


@dataclass
class action:  # noqa: N801
    """The decorator that makes a function an `Action`, with the facts that its signature cannot give."""

    target: str
    """The method and the path."""
    right: Right
    previews_with: Right | None = None
    """A weaker right that is enough for a dry run, because `trimaran diff` needs only a read-only key."""
    for_sender: bool = False
    """Whether the right to send is enough for the key that has sent the subject. The function must check that."""
    local: bool = False
    """Whether `consistency=local` lets this node's replica answer."""
    status: int | Mapping[type, int] = 200
    """The status of a response that has a body, or of each type of body."""
    creates: bool = False
    """Whether the status is 201 if the operation has created its resource."""
    has_owner: bool = False
    """Whether a program can declare the resource as its own."""
    keyed: bool = True
    """Whether a change takes an Idempotency-Key. One that states a desired result does not need it."""
    stores_response: bool = False
    """Whether a retry gets the first response (`stored_responses`). That response must hold no secret."""
    body_schema: type | None = None
    """The type that describes the body in OpenAPI, if that is not the type into which it is decoded."""

    def __call__(self, function: Function) -> Action:
        """Make the action."""
        return Action(self, function)


class Action:
    """A function of the management layer, with its `route`."""

    def __init__(self, options: action, function: Function) -> None:
        self.options = options
        self._function = function
        method, path = options.target.split()
        signature = inspect.signature(function)
        self.path_names: list[str] = re.findall(r"{(\w+)}", path)
        given = dict(signature.parameters)
        body = given.pop("body", None)
        self._body_types: tuple[Any, ...] = () if body is None else get_args(body.annotation) or (body.annotation,)
        self._query = {name: query_parameter(given[name]) for name in given if name not in ("call", *self.path_names)}
        returned = signature.return_annotation
        self._is_change = get_origin(returned) is Plan
        responses = self._responses(get_args(returned)[0] if self._is_change else returned)
        parameters = [
            *([KEY] if self._is_change and options.keyed else ()),
            *([_OWNER] if options.has_owner else ()),
            *(each.document for each in self._query.values()),
            *([CONSISTENCY] if options.local else ()),
            *([_DRY_RUN, _CONFIRM] if self._is_change else ()),
        ]
        request_type = options.body_schema or next(iter(self._body_types), None)
        preview = EffectsOut if self._is_change else None
        self.route = Route(
            method, path, self._handler(), options.right, request_type, responses, parameters, {}, preview
        )
        self._input = self.route.input

    def _responses(self, returned: Any) -> dict[int, Any]:
        responses: dict[int, Any] = {201: returned} if self.options.creates else {}
        for kind in get_args(returned) or (returned,):
            if kind not in (ChunkedJson, msgspec.Raw):  # large documents, encoded in advance
                responses[self._status(kind)] = None if kind in (None, NoneType) else kind
        return responses

    def _status(self, kind: Any) -> int:
        status = self.options.status
        return 204 if kind in (None, NoneType) else status if isinstance(status, int) else status[kind]

    async def call(self, call: Call, texts: Mapping[str, str]) -> Any:
        """Run the action in this process, and return its response document. `texts` has its parameters."""
        assert texts.keys() <= {*self.path_names, *self._query}, f"{self.route.name} lacks one of {[*texts]}"
        call.is_local &= self.options.local
        call.key = call.key if self.options.keyed else None
        return (await self._authorized(call, texts, partial(self._run, call, texts))).document

    def _handler(self) -> Handler:
        @wraps(self._function)
        async def handle(request: web.Request) -> web.Response:
            call = Call(request, is_dry_run=self._is_change and is_dry_run(request), is_binary=wants_msgpack(request))
            texts = {**request.query, **request.match_info}

            async def read_and_run() -> runner.Result:
                await self._read_options(call)
                return await self._run(call, texts)

            try:
                status, document = await self._authorized(call, texts, read_and_run)
            except Problem as problem:
                problem.headers |= call.headers
                raise
            if document is None:
                return web.Response(status=status, headers={"Server": SERVER})
            return respond(request, document, status, call.headers)

        setattr(handle, AUTHORIZES, True)
        return handle

    async def _read_options(self, call: Call) -> None:
        """Fill in a call from its HTTP request. The body is read only now, after the rights were checked."""
        request = call.request
        await check_input(request, self.route.path, self._input)
        call.is_local = self.options.local and request.query.get("consistency") == "local"
        if self._body_types:
            call.body = await read_bytes(request, body_bytes_max(self._body_types[0]))
            call.body_type = media_type(request)
        if self._is_change:
            call.key = await read_request_key(request) if self.options.keyed else None
            call.confirmation = Confirmation(request.query.get("confirm", "false"))
            call.only_new = request.headers.get("If-None-Match") == "*"
        if self.options.has_owner and (owner := request.headers.get(_OWNER["name"])) is not None:
            if owner != "program":
                raise invalid(_OWNER["name"], "the only value is program", "Send that, or omit the header.")
            call.is_from_program = True

    def _authorized(
        self, call: Call, texts: Mapping[str, str], run: Callable[[], Awaitable[runner.Result]]
    ) -> Awaitable[runner.Result]:
        names = {name: texts[name] for name in self.path_names}
        options = self.options
        right = (call.is_dry_run and options.previews_with) or (Right.SEND if options.for_sender else options.right)
        return runner.authorized(call, self.route, names, run, right)

    async def _run(self, call: Call, texts: Mapping[str, str]) -> runner.Result:
        arguments = {name: PATH_PARAMETERS[name].read(name, texts[name]) for name in self.path_names}
        arguments |= {name: each.read(texts[name]) for name, each in self._query.items() if name in texts}
        if kinds := self._body_types:
            arguments["body"] = await decode_body(call.request, call.body, call.body_type, kinds[0], kinds[-1])
        if self.route.path.startswith(_ABOUT_NODES):  # a node that has just started would seem to be unreachable
            await call.router.finish_connecting()
        run = partial(self._function, call, **arguments)
        if not self._is_change:
            return self._result(None, await run())
        change = partial(runner.carry_out, call, run, self._result)
        return await (runner.once(call, change) if self.options.stores_response else change())

    def _result(self, outcome: Any, document: object) -> runner.Result:
        return runner.Result(
            201 if self.options.creates and outcome.created else self._status(type(document)), document
        )
