"""The HTTP entry point of SQS and SNS. It shares the node's port, and recognises AWS requests at any path:

    JSON   an `X-Amz-Target` header
    query  an `Action` in the query string, or a form POST, at `/` or at a path that no other API uses; a request to a
           queue's own path; or a request for the SNS signing certificate

The native API uses neither forms nor `X-Amz-Target`, so no request is ambiguous.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import Awaitable
from functools import partial
from typing import Any

import structlog
from aiohttp import web

from trimaran.api.access import sigv4
from trimaran.api.access.audit import AUDIT, CHANGE, Change, changed_by
from trimaran.api.access.cross_site import first_value
from trimaran.api.access.key_cache import KEYS
from trimaran.api.access.rights import Grant
from trimaran.api.access.signing import CERTIFICATE_PATH
from trimaran.api.access.sigv4 import SignatureError
from trimaran.api.aws import protocols, query
from trimaran.api.aws.authentication import ANONYMOUS, access_errors, authenticate, check_unsigned_get, has_url_token
from trimaran.api.aws.calls import Call, IdempotencyKey, Submit
from trimaran.api.aws.errors import AwsError, common, of_signature, xml_safe
from trimaran.api.aws.names import is_host, is_queue_path, location_of
from trimaran.api.aws.protocols import SNS, SQS, SQS_JSON, SQS_QUERY, Dialect
from trimaran.api.aws.shapes import Shape
from trimaran.api.aws.sns import actions as sns
from trimaran.api.aws.sns.subscription_names import SubscriptionNames
from trimaran.api.aws.sqs import actions as sqs
from trimaran.api.gateway.context import CONTEXT
from trimaran.api.gateway.submitter import Submitter
from trimaran.api.http.decoder import DECODER, INLINE_BYTES, is_slow_to_decode
from trimaran.api.http.drain import DRAIN
from trimaran.api.http.memory_budget import check_capacity, reservation_of
from trimaran.api.http.meter import PROBLEM, UNROUTED, measure
from trimaran.api.http.problem import SERVER, Problem
from trimaran.api.http.request import READ_METHODS, SETTINGS
from trimaran.api.openapi.route import Route
from trimaran.api.push.sender import SENDER
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.reply import Reply
from trimaran.storage.operations.entry import Operation
from trimaran.storage.operations.receive import Receive
from trimaran.storage.rights import Right

FORM = "application/x-www-form-urlencoded"
ACTION = web.RequestKey("action", str)
"""The request key that holds the service and action, for metrics."""
SUBSCRIPTION_NAMES = web.AppKey("subscription_names", SubscriptionNames)
_INVOCATION = "amz-sdk-invocation-id"
"""The header in which AWS SDKs send the same id with every retry of a call."""
_DOTNET = "aws-sdk-dotnet"
TRACE_HEADER = "X-Amzn-Trace-Id"
_log = structlog.get_logger()


def is_for_aws(request: web.Request) -> bool:
    """Whether the request is for SQS or SNS."""
    if "X-Amz-Target" in request.headers:
        return True
    is_native = request.match_info.http_exception is None and request.path != "/"
    if request.method == "HEAD" and not is_native:
        return "Action" not in request.query and CERTIFICATE_PATH.search(request.path) is not None
    if is_native or request.method not in ("GET", "POST"):
        return False
    if "Action" in request.query or is_queue_path(request.path) or CERTIFICATE_PATH.search(request.path):
        return True
    return request.method == "POST" and request.content_type == FORM


@web.middleware
async def aws_middleware(request: web.Request, handler: Any) -> web.StreamResponse:
    """Handle SQS and SNS requests, and pass all others to the next handler."""
    if not is_for_aws(request):
        response: web.StreamResponse = await handler(request)
        return response
    return await measure(request, _handle, lambda each: each.get(ACTION, UNROUTED))


async def _handle(request: web.Request) -> web.Response:
    if request.method in READ_METHODS and "Action" not in request.query and "X-Amz-Target" not in request.headers:
        if CERTIFICATE_PATH.search(request.path):
            return await _certificate(request)
        return web.Response(status=404, body=b"<UnknownOperationException/>", content_type=protocols.XML_TYPE)
    request_id = _request_id()
    refusal = None
    dialect = SQS_JSON if "X-Amz-Target" in request.headers else SQS_QUERY
    try:
        if has_url_token(request):
            sender = ANONYMOUS
            body = b""
        else:
            sender, body = await authenticate(request, _SERVICES_IN_JSON if dialect.is_json else _SERVICES_IN_QUERY)
        content: bytes | dict[str, str] = body
        if dialect.is_json:
            action = protocols.action_of_target(request.headers["X-Amz-Target"])
        else:
            content = await _parameters(request, body)
            dialect = protocols.dialect(content)
            if sender.claim is not None:
                sigv4.check_service(sender.claim, dialect.service.name)
            if request.method == "GET":
                dialect = dialect.accepting(request.headers.get("Accept", ""))
            action = dialect.check_action(content.get("Action", ""), at_queue_url=is_queue_path(request.path))
            check_unsigned_get(request, sender, action)
        request[ACTION] = f"{dialect.service.name.upper()} {action}"
        if isinstance(content, bytes) and is_slow_to_decode(content, in_json=True):
            kind = dialect.service.shapes[action][0]
            params = await request.app[DECODER].read(request, kind, protocols.read_json, content, action)
        else:
            params = dialect.read(action, content)
        result = await _dispatch(request, sender.grant, body, dialect, action, params)
        # Encode a large response in a thread, so that it does not block the event loop.
        if reservation_of(request).size > INLINE_BYTES:
            rendered = await asyncio.to_thread(dialect.render_response, action, result, request_id)
        else:
            rendered = dialect.render_response(action, result, request_id)
    except AwsError as error:
        refusal = error
    except SignatureError as error:
        refusal = of_signature(error)
    except ClusterError as cluster_error:
        refusal = common("ServiceUnavailableException", f"The cluster is unavailable: {cluster_error.detail}.")
    except Problem as problem:
        refusal = _translate_problem(problem)
    except Exception as error:
        _log.error("request failed unexpectedly", id=request_id, method=request.method, exc_info=error)
        detail = f"Internal error. Report it with the request id {request_id}; the node's log has the details."
        refusal = common("InternalFailure", detail)
    if refusal is not None:
        rendered = dialect.render_error(refusal, request_id)
    headers = rendered.headers | {"Server": SERVER}
    response = web.Response(status=rendered.status, body=rendered.body, headers=headers)
    if refusal is not None:
        response[PROBLEM] = refusal.shape
    request.app[AUDIT].record(request, response.status, "" if refusal is None else refusal.shape)
    # The error's traceback refers to this frame. That cycle would keep the body in memory until a garbage collection.
    del refusal
    return response


async def _certificate(request: web.Request) -> web.Response:
    """Serve the certificate at a `SigningCertURL`. It is public, so no authentication is needed."""
    request[ACTION] = "SNS certificate"
    try:
        certificate = await request.app[CONTEXT].signing_keys.certificate(request.path)
    except ClusterError as error:
        return web.Response(status=503, text=f"The cluster is unavailable: {error.detail}.")
    if certificate is None:
        return web.Response(status=404, text="This cluster has no such certificate.")
    return web.Response(body=certificate, content_type="text/plain")


async def _dispatch(
    request: web.Request, grant: Grant, body: bytes, dialect: Dialect, action: str, params: Shape
) -> Shape | None:
    handlers = sns.HANDLERS if dialect.service is SNS else sqs.HANDLERS
    return await handlers[action](_call(request, body, grant, dialect.service.name, action), params)


def _request_id() -> str:
    digits = secrets.token_hex(16)
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-8{digits[17:20]}-{digits[20:]}"


async def _parameters(request: web.Request, body: bytes) -> dict[str, str]:
    """Return the parameters of a query request. At a queue's own path, `QueueUrl` defaults to that path."""
    path = request.rel_url.raw_path
    query_string = request.raw_path.partition("?")[2]
    given = query.parameters(query_string.encode("utf-8", "surrogateescape"))
    if len(body) > INLINE_BYTES:
        given |= await request.app[DECODER].read(request, dict[str, str], query.parameters, body)
    else:
        given |= query.parameters(body)
    if path != "/":
        given.setdefault("QueueUrl", path)
    return given


def _translate_problem(problem: Problem) -> AwsError:
    """Translate an error that occurred while the body was read."""
    shapes = {
        408: "RequestTimeoutException",
        413: "RequestEntityTooLargeException",
        503: "ServiceUnavailableException",
    }
    return common(shapes.get(problem.status, "SerializationException"), str(problem))


# --- client context ---------------------------------------------------------------------------------------------------


_SERVICES_IN_JSON = (SQS.name,)
"""The services that a request in the JSON protocol may be signed for."""
_SERVICES_IN_QUERY = (SQS.name, SNS.name)
"""The services that a form may be signed for. It names its service, but is parsed only after authentication."""


def base_url(request: web.Request) -> str:
    """Return the URL by which the client reaches this node. Queues' URLs begin with it, and some clients use them."""
    settings = request.app[SETTINGS]
    if settings.public_url:
        return settings.public_url.rstrip("/")
    scheme = request.scheme
    host = request.headers.get("Host", "")
    if settings.trust_forwarded:
        scheme = first_value(request.headers.get("X-Forwarded-Proto", scheme))
        host = first_value(request.headers.get("X-Forwarded-Host", host))
    if not is_host(host) or scheme not in ("http", "https"):
        address = request.transport.get_extra_info("sockname") if request.transport is not None else None
        scheme = request.scheme
        host = "{}:{}".format(*address[:2]) if address else "localhost"
    return f"{scheme}://{host}"


# --- submitting operations --------------------------------------------------------------------------------------------


def _call(request: web.Request, body: bytes, grant: Grant, service: str, action: str) -> Call:
    """Build the `Call` that action handlers receive."""
    trace, invocation = (_header(request, name) for name in (TRACE_HEADER, _INVOCATION))
    fingerprint = b"" if invocation is None else _digest(request, body)
    signature = request.headers.get("Authorization") or f"Credential={request.query.get('X-Amz-Credential', '')}"
    pauses = not request.app[SETTINGS].sqs_without_pauses
    submitter = Submitter(request.app, grant, access_errors(service, action))
    submit_through = partial(_submit, request, grant, service, action)
    submit = submit_through(submitter)
    unmetered = submit if grant.throttle is None else submit_through(submitter.already_counted())
    return Call(
        submit,
        unmetered,
        submitter.require,
        request.app[CONTEXT],
        request.app[SENDER],
        request.app[SUBSCRIPTION_NAMES],
        partial(base_url, request),
        trace,
        invocation,
        fingerprint,
        pauses,
        location_of(signature),
        _is_from_dotnet(request) and not request.app[SETTINGS].sns_certificate_url_for_dotnet,
        request.query["Token"] if grant is ANONYMOUS.grant else "",
        lambda: submit_through(Submitter(request.app, Grant(None), access_errors(service, action))),
    )


def _is_from_dotnet(request: web.Request) -> bool:
    """Recognise the .NET SDK, which uses the second header with `UseAlternateUserAgentHeader`."""
    return any(_DOTNET in request.headers.get(name, "") for name in ("User-Agent", "X-Amz-User-Agent"))


def _digest(request: web.Request, body: bytes) -> bytes:
    """Compute a digest of the whole request: its query and its body."""
    _, mark, query_string = request.raw_path.partition("?")
    return hashlib.blake2b(body + (mark + query_string).encode("utf-8", "surrogateescape"), digest_size=16).digest()


def _header(request: web.Request, name: str) -> str | None:
    """Return a header whose value is stored in the cluster. Raises `AwsError` if it is not valid UTF-8."""
    value = request.headers.get(name)
    if value is not None and xml_safe(value) != value:
        raise common("SerializationException", f"The header {name} is not valid text. Send it in ASCII, or omit it.")
    return value


def _submit(request: web.Request, grant: Grant, service: str, action: str, submitter: Submitter) -> Submit:
    """Build the function that submits this request's operations."""
    app = request.app
    reservation = reservation_of(request)

    def submit(
        operation: Operation, block: bytes = b"", idempotency_key: IdempotencyKey | None = None
    ) -> Awaitable[Reply[Any]]:
        if isinstance(operation, Receive):
            check_capacity(reservation)
            return app[DRAIN].poll(operation, lambda each: submitter.submit(reservation, each, b"", idempotency_key))
        if (target := changed_by(operation)) is None:
            return submitter.submit(reservation, operation, block, idempotency_key)
        request[CHANGE] = Change(grant.owner, app[KEYS].note_of(grant.owner), f"{service.upper()} {action}", target)
        return submitter.submit(reservation, operation, block, idempotency_key, audited=request)

    return submit


async def call_aws(request: web.Request) -> web.StreamResponse:
    """Call SQS or SNS with an AWS protocol. See docs/use/sqs.md."""
    raise web.HTTPMethodNotAllowed(request.method, ["GET", "HEAD"])


ROUTES = (Route("POST", "/", call_aws, Right.ADMINISTER, None, {200: dict[str, Any]}),)
"""The path that SDKs post to. It has a route because aiohttp takes 50% longer for an unrouted path. `aws_middleware`
handles all AWS requests at any path, so only other requests reach this handler."""
