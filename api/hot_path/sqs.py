"""Cached routes for the SQS actions on messages, in the JSON protocol."""

from typing import Any

import msgspec
from aiohttp import web

from trimaran.api.aws import endpoint
from trimaran.api.aws.calls import Invocation
from trimaran.api.aws.protocols import JSON_TYPE, REQUEST_ID, SQS, SQS_JSON, action_of_target, new_request_id
from trimaran.api.aws.shapes import sqs as shapes
from trimaran.api.aws.sqs import send, settle
from trimaran.api.gateway.context import CONTEXT
from trimaran.api.gateway.submitter import Part
from trimaran.api.hot_path.cached_route import CachedRoute, Content
from trimaran.api.http.memory_budget import Reservation
from trimaran.api.http.problem import SERVER

_WITH_PARTS = ("SendMessage", "DeleteMessage")
_WITH_BATCH_ACTION = (*_WITH_PARTS, "ChangeMessageVisibility")
_ACTIONS = ("ReceiveMessage", *_WITH_BATCH_ACTION, *(f"{action}Batch" for action in _WITH_BATCH_ACTION))
TARGETS = frozenset(f"AmazonSQS.{action}" for action in _ACTIONS)
"""The values of `X-Amz-Target` whose requests can take the hot path."""


class SqsRoute(CachedRoute):
    """The cached route for one SQS action."""

    response_headers = frozendict({"Content-Type": JSON_TYPE, "Server": SERVER})
    id_header = REQUEST_ID

    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        super().__init__(request, prefixes)
        self._action = action_of_target(request.headers["X-Amz-Target"])
        self.metric_label = request[endpoint.ACTION]
        self.has_parts = self._action in _WITH_PARTS
        self._context = request.app[CONTEXT]
        self._new_call = endpoint.call_factory(request, self.grant, SQS.name, self._action)

    def part(self, values: list[str], body: bytes) -> Part | None:
        params = SQS_JSON.read(self._action, body)
        if type(params) is shapes.DeleteMessage:
            return settle.part_of(params)
        assert type(params) is shapes.SendMessage
        ids = self._context.known_message_ids
        return None if ids is None else send.part_of(params, endpoint.read_invocation(self.headers(values), body), ids)

    def content(self, part: Part, outcome: Any) -> Content:
        return msgspec.json.encode(send.sent_shape(part, outcome)) if isinstance(part, send.MessagePart) else b""

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        params = SQS_JSON.read(self._action, body)
        # A receive needs the SDK's invocation id only if the receive has a `ReceiveRequestAttemptId`. For all other
        # receives, save the time of reading that id from the headers.
        is_plain_receive = type(params) is shapes.ReceiveMessage and params.receive_request_attempt_id is None
        invocation = Invocation() if is_plain_receive else endpoint.read_invocation(self.headers(values), body)
        call = self._new_call(reservation, invocation)
        return (await endpoint.execute(call, reservation, SQS_JSON, self._action, params, "")).body

    def refusal(self, error: Exception) -> web.Response:
        return endpoint.error_response(error, SQS_JSON, new_request_id())
