"""Signalling and cancelling a workflow."""

from typing import Annotated, Any, Literal

import msgspec

from trimaran.api.gateway.message_options import check_text
from trimaran.api.http.fields import describe
from trimaran.api.http.request import RequestBody
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.management.effects import Effect
from trimaran.api.management.plans import Plan
from trimaran.api.native.workflows.access import find_authorized
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import Section
from trimaran.storage.base.wording import counted
from trimaran.storage.limits import WORKFLOW_SIGNAL_BYTES_MAX
from trimaran.storage.operations.workflows.commands import CancelWorkflow, SendSignal, SignalSent
from trimaran.storage.records.workflows import NodeState
from trimaran.storage.rights import Right


class SignalIn(RequestBody):
    """The value of a signal."""

    value: Annotated[Any, describe(f"Any JSON value of up to {WORKFLOW_SIGNAL_BYTES_MAX // 1024} KiB.")]
    replace: Annotated[bool, describe("Correct an earlier value. Steps that have used it do not run again.")] = False


class SignalSentOut(msgspec.Struct):
    """The effect of a signal."""

    state: Annotated[Literal["delivered", "kept"], describe("A signal is `kept` until a step waits for it.")]
    duplicate: Annotated[bool, describe("Whether the signal had this value before.")]


@action(
    "POST /v1/queues/{queue}/workflows/{workflow}/signals/{signal}", Right.MANAGE, for_sender=True, stores_response=True
)
async def signal_workflow(call: Call, queue: str, workflow: str, signal: str, body: SignalIn) -> Plan[SignalSentOut]:
    """Send a signal. Its value is the result of the step that waits for it. The workflow's producer may send it."""
    value = msgspec.json.encode(body.value).decode()
    check_text(value, WORKFLOW_SIGNAL_BYTES_MAX, "$.value")
    await find_authorized(call, Right.MANAGE, queue, workflow)
    is_own = not call.grant.may(Right.MANAGE, queue)

    def respond(sent: SignalSent) -> SignalSentOut:
        return SignalSentOut("delivered" if sent.is_delivered else "kept", sent.is_duplicate)

    return Plan(SendSignal(queue, workflow, signal, value, body.replace, is_own), respond)


@action("POST /v1/queues/{queue}/workflows/{workflow}/cancel", Right.MANAGE, for_sender=True, stores_response=True)
async def cancel_workflow(call: Call, queue: str, workflow: str) -> Plan[None]:
    """Cancel a workflow, and remove its steps from all queues, unless it has finished. Its producer may do so too."""
    found = await find_authorized(call, Right.MANAGE, queue, workflow)
    steps = sum(found.workflow.steps[: NodeState.SUCCEEDED])
    effect = Effect("workflow-cancelled", f"workflow:{queue}:{workflow}", f"cancels {counted(steps, 'step')}", steps)
    is_own = not call.grant.may(Right.MANAGE, queue)
    return Plan(CancelWorkflow(queue, workflow, is_own), effects=[effect] if steps else [])


ROUTES = Section.WORKFLOWS.routes(
    signal_workflow.route,
    Example(
        "/v1/queues/images/workflows/w8/signals/approval",
        {"value": {"approved": True}},
        response={"state": "kept", "duplicate": False},
    ),
    cancel_workflow.route,
    Example("/v1/queues/images/workflows/w8/cancel", status=204),
)
