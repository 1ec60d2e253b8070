"""Cached routes for the SNS actions `Publish` and `PublishBatch`."""

from aiohttp import web

from trimaran.api.aws import endpoint, query
from trimaran.api.aws.calls import Invocation
from trimaran.api.aws.names import location_of
from trimaran.api.aws.protocols import REQUEST_ID, SNS, SNS_QUERY, XML_TYPE, new_request_id
from trimaran.api.aws.shapes import sns as shapes
from trimaran.api.aws.sns import publish
from trimaran.api.gateway.context import CONTEXT
from trimaran.api.hot_path.cached_route import CachedRoute, Content
from trimaran.api.http.memory_budget import Reservation
from trimaran.api.http.problem import SERVER
from trimaran.storage.operations.publish import Published

ACTIONS = ("SNS Publish", "SNS PublishBatch")
"""The values of `endpoint.ACTION` whose requests can take the hot path."""


class SnsRoute(CachedRoute):
    """The cached route for one SNS action. A form names its action in the body, so other actions have the same head."""

    response_headers = frozendict({"Content-Type": XML_TYPE, "Server": SERVER})
    id_header = REQUEST_ID
    has_parts = True

    def __init__(self, request: web.Request, prefixes: list[str]) -> None:
        super().__init__(request, prefixes)
        if request.raw_path != "/":
            raise ValueError("another path is a parameter of the request")
        self.metric_label = request[endpoint.ACTION]
        self._action = self.metric_label.partition(" ")[2]
        self._expected = self._action.encode(), SNS.version.encode()
        self._location = location_of(request.headers.get("Authorization", ""))
        self._new_call = endpoint.call_factory(request, self.grant, SNS.name, self._action)

    def accepts(self, values: list[str], body: bytes) -> bool:
        if not super().accepts(values, body) or body.count(b"&") >= query.PARAMETERS_MAX:
            return False
        given = dict([pair.partition(b"=")[::2] for pair in body.split(b"&")])
        # An escaped name could be a second spelling of either parameter.
        return (given.get(b"Action"), given.get(b"Version")) == self._expected and b"%" not in b"".join(given)

    def _read(self, values: list[str], body: bytes) -> tuple[publish.Request, Invocation]:
        params = SNS_QUERY.read(self._action, query.parameters(body))
        assert isinstance(params, shapes.Publish | shapes.PublishBatch)
        return params, endpoint.read_invocation(self.headers(values), body)

    def part(self, values: list[str], body: bytes) -> publish.TopicPart | None:
        return publish.part_of(self.app[CONTEXT], self._location, *self._read(values, body))

    def content(self, part: publish.TopicPart, outcome: Published) -> Content:
        return SNS_QUERY.render_response(self._action, publish.published_shape(part, outcome), new_request_id()).body

    async def serve(self, values: list[str], body: bytes, reservation: Reservation) -> Content:
        params, invocation = self._read(values, body)
        shape = await publish.publish(self._new_call(reservation, invocation), params)
        return SNS_QUERY.render_response(self._action, shape, new_request_id()).body

    def request_id(self, content: Content) -> str:
        assert isinstance(content, bytes)
        return content.rpartition(b"<RequestId>")[2].partition(b"<")[0].decode()

    def refusal(self, error: Exception) -> web.Response:
        return endpoint.error_response(error, SNS_QUERY, new_request_id())
