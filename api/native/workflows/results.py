"""Storing the result of a step, and reading the input of a step or the result of a workflow."""

from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.rights import Grant
from trimaran.api.gateway.message_options import check_text
from trimaran.api.gateway.receipts import read_receipt
from trimaran.api.gateway.submit import Submit, submit, submitter_of
from trimaran.api.http.fields import describe, text
from trimaran.api.http.memory_budget import UNCOUNTED_BYTES
from trimaran.api.http.problem import SERVER, invalid
from trimaran.api.http.request import (
    MESSAGE_ID_MAX,
    RequestBody,
    queue_name,
    read,
)
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.native.workflows import access
from trimaran.api.native.workflows.state import (
    FailedStepOut,
    Next,
    Start,
    failed_step,
)
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import KEY, Route, Section
from trimaran.cluster.client.reply import Reply
from trimaran.storage.block import encode_block, messages_in
from trimaran.storage.limits import NOTE_BYTES_MAX, OPERATION_BYTES_MAX, WORKFLOW_RESULT_BYTES_MAX
from trimaran.storage.operations.workflows.commands import CompleteStep
from trimaran.storage.operations.workflows.queries import ReadStepInput, ReadWorkflowResult, ResultPage
from trimaran.storage.rights import Need, Right


class CompleteStepIn(RequestBody):
    """A step that has succeeded."""

    encoded_bytes_max = OPERATION_BYTES_MAX
    receipt: str
    result: Annotated[str, text(WORKFLOW_RESULT_BYTES_MAX, "The step's result.", least=0)] | UnsetType = UNSET
    note: Annotated[str, text(NOTE_BYTES_MAX, "A note on the message, as in an ack.", least=0)] | UnsetType = UNSET

    def members(self) -> int:
        """Count the given fields."""
        are_given = [self.result is not UNSET, self.note is not UNSET]
        return 1 + are_given.count(True)


class StepInputIn(RequestBody):
    """The parameters of the route for a step's input, as the body of a stream's frame."""

    message_id: Annotated[int, msgspec.Meta(ge=1, le=MESSAGE_ID_MAX)]
    check_only: bool = False


class ResultItemOut(msgspec.Struct):
    """A part of a result: a value, a group or a failure. It has no field if the step has no stored result."""

    result: Annotated[str, describe("The result of a step.")] | UnsetType = UNSET
    members: Annotated[int, describe("A group. The results of this many members follow.")] | UnsetType = UNSET
    failure: FailedStepOut | UnsetType = UNSET
    signal: Annotated[str, describe("The signal whose value, as JSON text, is `result`.")] | UnsetType = UNSET


class ResultPageOut(msgspec.Struct):
    """A page of a result. That of a chain is the result of its last member."""

    items: list[ResultItemOut]
    next: Next | UnsetType = UNSET


async def complete_step(request: web.Request) -> web.Response:
    """Ack a workflow's step, and store its result."""
    queue = queue_name(request)
    await complete(partial(submit, request), queue, await read(request, CompleteStepIn))
    return web.Response(status=204, headers={"Server": SERVER})


def checked_receipt(text: str, note: str) -> tuple[int, int]:
    """Return the message id and the token in a request's receipt. Raises `Problem` if that or the note is invalid."""
    if (receipt := read_receipt(text)) is None:
        raise invalid("$.receipt", "not a valid receipt", "Send the receipt exactly as it was received.")
    check_text(note, NOTE_BYTES_MAX, "$.note", empty=True)
    return receipt


async def complete(submit_operation: Submit, queue: str, params: CompleteStepIn) -> None:
    """Complete the step of a request."""
    block = b""
    receipt = checked_receipt(params.receipt, params.note or "")
    if params.result is not UNSET:
        check_text(params.result, WORKFLOW_RESULT_BYTES_MAX, "$.result", empty=True)
        block = encode_block([(params.result.encode(), b"")])
    note = None if params.note is UNSET else params.note
    await submit_operation(CompleteStep(queue, *receipt, bool(block), note), block)


@action("GET /v1/queues/{queue}/messages/{message_id}/input", Right.READ)
async def get_step_input(
    call: Call,
    queue: str,
    message_id: int,
    start: Start = 0,
    check_only: Annotated[bool, describe("Only check that the step may run.")] = False,
) -> ResultPageOut:
    """Return the result of the predecessor of a workflow's step. This fails if the workflow was cancelled."""
    return _page(await call.submit(ReadStepInput(queue, message_id, start, check_only)), call.grant)


async def read_small_input(submit_operation: Submit, queue: str, params: StepInputIn, grant: Grant) -> ResultPageOut:
    """Return the first page of a step's input for a stream, or else an empty page that leads to it.

    A large page would delay the stream's other frames. So might many failures or signals.
    """
    reply = await submit_operation(ReadStepInput(queue, params.message_id, 0, params.check_only))
    page = reply.outcome
    if len(reply.block) > UNCOUNTED_BYTES or page.signals or any(item.failure for item in page.items):
        return ResultPageOut([], 0)
    return _page(reply, grant)


@action("GET /v1/queues/{queue}/workflows/{workflow}/result", Right.LOOK)
async def get_workflow_result(call: Call, queue: str, workflow: str, start: Start = 0) -> ResultPageOut:
    """Return the result of a workflow that has succeeded. It is for its sender, and for readers of its queues."""
    found = await access.find_authorized(call, Right.LOOK, queue, workflow)
    queues = [] if access.is_own(call.grant, found.workflow, found.submission) else found.workflow.queues
    for name in queues:
        if not call.grant.may(Right.SEND, name):
            submitter_of(call.request).require(Need(Right.READ, name))
    reply = await call.submit(ReadWorkflowResult(queue, workflow, start, call.grant.only_sender(*queues)))
    failures = [item.failure for item in reply.outcome.items if item.failure is not None]
    return _page(reply, call.grant, with_text=await access.reads_failed_steps(call, found, failures))


def _page(reply: Reply[ResultPage], grant: Grant, *, with_text: bool = True) -> ResultPageOut:
    page = reply.outcome
    values = messages_in(reply.block, sum(item.has_value for item in page.items))
    items = [
        ResultItemOut(
            str(next(values).body, "utf-8") if item.has_value else UNSET,
            UNSET if item.members is None else item.members,
            UNSET if item.failure is None else failed_step(item.failure, grant, with_text=with_text),
        )
        for item in page.items
    ]
    for position, (name, value) in page.signals.items():
        items[position] = ResultItemOut(value, signal=name)
    return ResultPageOut(items, UNSET if page.resume is None else page.resume)


ROUTES = Section.WORKFLOWS.routes(
    Route("POST", "/v1/queues/{queue}/complete", complete_step, Right.RECEIVE, CompleteStepIn, {204: None}, [KEY]),
    Example("/v1/queues/images/complete", {"receipt": "142824652cd5494c54", "result": "small.png"}, 204),
    get_step_input.route,
    Example("/v1/queues/images/messages/4/input", response={"items": [{"result": "sloop.png"}]}),
    get_workflow_result.route,
    Example("/v1/queues/images/workflows/w7/result", response={"items": [{"result": "small.png"}]}),
)
