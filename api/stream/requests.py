"""Runs the frames that have an HTTP equivalent, with the functions that the routes call."""

import time
from functools import lru_cache, partial
from typing import Any

from trimaran.api.access.authentication import ACCESS_PROBLEMS
from trimaran.api.gateway.submit import submit_with
from trimaran.api.gateway.submitter import Submitter
from trimaran.api.gateway.tracing import trace_attributes
from trimaran.api.http.decoder import INLINE_BYTES
from trimaran.api.http.idempotency import KeyScope, RequestKey
from trimaran.api.http.request import JSON, check_existing_name, check_idempotency_key, parse, parse_large, too_large
from trimaran.api.native.messages import publish, send, settle
from trimaran.api.native.workflows import results
from trimaran.api.stream import frames
from trimaran.api.stream.callers import Caller
from trimaran.api.stream.channel import Channel
from trimaran.cluster.runtime.time_slices import time_slice
from trimaran.storage.rights import Need, Right
from trimaran.storage.roles import KIND_OF

_NO_OPTIONS = frames.RequestOptions()


class _Kind:
    """A type of request: its label in metrics and traces, and the path, status and body types of its HTTP route."""

    def __init__(self, name: str, path: str, status: int, in_json: Any, packed: Any = None) -> None:
        self.route = f"STREAM {name}"
        self.path = path
        self.status = status
        self.resource = "topic" if "topics" in path else "queue"
        self.right = {"send": Right.SEND, "publish": Right.SEND, "input": Right.READ}.get(name, Right.RECEIVE)
        self.in_json = in_json
        self.packed = packed or in_json

    def check_name(self, caller: Caller, name: str) -> None:
        """Raise `Problem` unless `name` is valid, and the caller may make this request for it."""
        checked = self, name, caller.grant
        if checked != caller.last_checked:  # consecutive frames are usually alike
            check_existing_name(name, self.resource, self.resource)
            caller.submitter.require(Need(self.right, name, KIND_OF[self.resource]))
            caller.last_checked = checked


KINDS: dict[type[frames.Request], _Kind] = {
    frames.Send: _Kind("send", "/v1/queues/{}/messages", 201, send.SendIn, send.PackedSendIn),
    frames.Publish: _Kind("publish", "/v1/topics/{}/messages", 201, publish.PublishIn, publish.PackedPublishIn),
    frames.Ack: _Kind("ack", "/v1/queues/{}/ack", 200, settle.AckIn),
    frames.Nack: _Kind("nack", "/v1/queues/{}/nack", 200, settle.NackIn),
    frames.Extend: _Kind("extend", "/v1/queues/{}/extend", 200, settle.ExtendIn),
    frames.Complete: _Kind("complete", "/v1/queues/{}/complete", 204, results.CompleteStepIn),
    frames.Input: _Kind("input", "", 200, results.StepInputIn),
}


async def respond(
    caller: Caller,
    channel: Channel,
    frame_type: type[frames.Request],
    frame_id: int,
    name: str,
    body: bytes,
    options: frames.RequestOptions | None = None,
) -> None:
    """Run a request that the channel counts as in flight, and write its response."""
    kind = KINDS[frame_type]
    options = options or _NO_OPTIONS
    started_s = time.monotonic()
    try:
        if time_slice.is_used_up():
            await time_slice.wait_for_next()
        if not caller.is_current():
            await caller.refresh()
        work = _execute(caller, channel, kind, name, body, options)
        document = await caller.traced(kind.route, work, options.traceparent, options.tracestate)
    except Exception as error:
        channel.write("error", frame_id, caller.refuse(kind.route, error, started_s))
    else:
        caller.meter.record_request(kind.route, kind.status, time.monotonic() - started_s)
        if frame_id:
            channel.write("ok", frame_id, document)
    finally:
        channel.end_request(len(body))


async def _execute(
    caller: Caller, channel: Channel, kind: _Kind, name: str, body: bytes, options: frames.RequestOptions
) -> object:
    kind.check_name(caller, name)
    if len(body) > (limit := min(caller.request_bytes_max, kind.in_json.encoded_bytes_max)):
        raise too_large(limit)
    form = channel.encoding.form
    wanted = kind.in_json if form == JSON else kind.packed
    if len(body) <= INLINE_BYTES:
        params = parse(body, wanted, form)
    else:
        params = await parse_large(caller.app, caller.reservation.account, body, wanted, form)
    if kind.in_json is results.StepInputIn:
        # The reply may need memory, which the caller's shared reservation would never release.
        reservation = caller.reservation.sibling()
        try:
            query = partial(submit_with, caller.submitter, reservation, None)
            return await results.read_small_input(query, name, params, caller.grant)
        finally:
            reservation.end()
    keyed, trace = read_options(kind, name, body, options)
    submit = partial(submit_with, caller.submitter, caller.reservation, keyed)
    if kind.in_json is send.SendIn:
        return await send.send(submit, name, *send.batch_of(params), trace)
    if kind.in_json is publish.PublishIn:
        return await publish.publish(submit, name, params, trace)
    if kind.in_json is settle.AckIn:
        return await settle.ack(submit, name, params, caller.client)
    if kind.in_json is settle.NackIn:
        return await settle.nack(submit, name, params, caller.client)
    if kind.in_json is results.CompleteStepIn:
        await results.complete(submit, name, params)
        return {}
    holder = Submitter(caller.app, caller.grant, ACCESS_PROBLEMS, channel.process)
    return await settle.extend(partial(submit_with, holder, caller.reservation, keyed), name, params, caller.client)


def read_options(
    kind: _Kind, name: str, body: bytes, options: frames.RequestOptions
) -> tuple[RequestKey | None, dict[str, str]]:
    """Return a frame's idempotency key, and its trace context as attributes. Raises `Problem`."""
    keyed = None
    if (key := options.idempotency_key) is not None:
        check_idempotency_key(key, "idempotency_key")
        keyed = _scope(kind.path, name).request_key(key, body)
    return keyed, trace_attributes(options.traceparent, options.tracestate) if options.traceparent else {}


@lru_cache(maxsize=256)
def _scope(path: str, name: str) -> KeyScope:
    return KeyScope.of("POST", path.format(name))
