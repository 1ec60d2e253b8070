"""The SQS actions on message move tasks, which are the cluster's redrive tasks."""

import base64
import binascii
import re

import msgspec

from trimaran.api.aws.calls import REFUSALS, Call, check_range, invalid
from trimaran.api.aws.errors import AwsError, sqs
from trimaran.api.aws.names import Location, queue_of_arn
from trimaran.api.aws.shapes import sqs as shapes
from trimaran.api.aws.sqs.queue_attributes import sends_dead_letters
from trimaran.storage.operations import refusals
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import Outcome
from trimaran.storage.operations.queues import ListQueues
from trimaran.storage.operations.redrive import (
    CancelRedrive,
    GetRedrive,
    ListRedrives,
    RedriveTask,
    StartRedrive,
)
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.records import Redrive
from trimaran.storage.rules.redrive import CANCELLED, FINISHED, RUNNING, STOPPED
from trimaran.storage.settings import Rate

RATE_MAX = 500
"""Maximum rate of a task, in messages per second."""
LIST_MAX = 10
"""Maximum number of tasks in a response."""
_PAGE = 1000
_TASK = "00000000-0000-4000-8000-"
"""The prefix of every task id. An id is a UUID that ends with the task's number."""
_NUMBER = re.compile(_TASK + "([0-9a-f]{12})")
_STATUS = {RUNNING: "RUNNING", FINISHED: "COMPLETED", CANCELLED: "CANCELLED", STOPPED: "FAILED"}


class _Handle(msgspec.Struct, rename="camel"):
    """The content of a task handle. Clients receive it as base64-encoded JSON."""

    task_id: str
    source_arn: str


async def start_message_move_task(call: Call, request: shapes.StartMessageMoveTask) -> shapes.TaskStarted:
    """Start moving dead letters to their source queues, or to a given destination."""
    source = _parse_queue_arn(request.source_arn, "SourceArn")
    to = ""
    rate_limit = request.max_number_of_messages_per_second
    reason = f"Value must be between 1 and {RATE_MAX}, if provided."
    check_range(rate_limit, "MaxNumberOfMessagesPerSecond", 1, RATE_MAX, reason)
    if request.destination_arn:
        to = _parse_queue_arn(request.destination_arn, "DestinationArn")
    await _do(call, ListRedrives(source), "SourceArn")
    if not await _takes_dead_letters(call, source):
        raise invalid("Source queue must be configured as a Dead Letter Queue.")
    rate = None if rate_limit is None else Rate(rate_limit, 1000, max(1, rate_limit // 10))
    outcome = await _do(call, StartRedrive(source, to, rate=rate), "SourceArn")
    return shapes.TaskStarted(task_handle=_handle(outcome, call.location.at(request.source_arn)))


async def cancel_message_move_task(call: Call, request: shapes.CancelMessageMoveTask) -> shapes.TaskCancelled:
    """Cancel a running task."""
    queue, task = _read_handle(request.task_handle)
    found = await _do(call, GetRedrive(queue, task), "SourceArn")
    if found.redrive.state != RUNNING:
        raise sqs("ResourceNotFoundException", "Task does not exist.")
    outcome = await _do(call, CancelRedrive(queue, task), "SourceArn")
    return shapes.TaskCancelled(approximate_number_of_messages_moved=outcome.redrive.moved)


async def list_message_move_tasks(call: Call, request: shapes.ListMessageMoveTasks) -> shapes.MoveTasks:
    """Return a queue's latest tasks, newest first. `MaxResults` defaults to 1."""
    source = _parse_queue_arn(request.source_arn, "SourceArn")
    reason = f"Value must be between 1 and {LIST_MAX}, if provided."
    check_range(request.max_results, "MaxResults", 1, LIST_MAX, reason)
    outcome = await _do(call, ListRedrives(source), "SourceArn")
    location = call.location.at(request.source_arn)
    tasks = [_to_move_task(task, location) for task in outcome.tasks if not task.redrive.undoes]
    return shapes.MoveTasks(results=tasks[: request.max_results or 1])


async def _do[OutcomeT: Outcome](call: Call, operation: Returns[OutcomeT], parameter: str) -> OutcomeT:
    """Submit an operation. If its queue does not exist, the error names `parameter`. Raises `AwsError`."""
    try:
        return (await call.do(operation)).outcome
    except AwsError as error:
        if error.shape != "QueueDoesNotExist":
            raise
        content = f"The resource that you specified for the {parameter} parameter doesn't exist."
        raise sqs("ResourceNotFoundException", content) from None


def _to_move_task(task: RedriveTask, location: Location) -> shapes.MoveTask:
    redrive = task.redrive
    per_second = None if redrive.rate is None else redrive.rate.messages * 1000 // redrive.rate.per_ms
    return shapes.MoveTask(
        status=_STATUS[redrive.state],
        source_arn=location.queue_arn(task.queue),
        started_timestamp=redrive.started_ms,
        approximate_number_of_messages_moved=redrive.moved,
        approximate_number_of_messages_to_move=redrive.messages,
        destination_arn=location.queue_arn(redrive.to) if redrive.to else None,
        max_number_of_messages_per_second=per_second,
        failure_reason=_failure(redrive),
        task_handle=_handle(task, location) if redrive.state == RUNNING else None,
    )


def _failure(redrive: Redrive) -> str | None:
    """Return the AWS error code for a task's failure, or None if it has not failed."""
    if not redrive.cause:
        return None
    if redrive.cause == refusals.REDRIVE_TO_NOT_FOUND:
        return "AWS.SimpleQueueService.NonExistentQueue"
    return REFUSALS[redrive.cause](Refused(redrive.cause)).code


async def _takes_dead_letters(call: Call, queue: str) -> bool:
    """Whether any queue uses this one as its dead-letter queue. SQS moves messages only out of such queues."""
    after = ""
    while True:
        outcome = (await call.do(ListQueues(after, _PAGE))).outcome
        if any(queue in info.dead_letter_queues or sends_dead_letters(info, queue) for info in outcome.queues):
            return True
        if not outcome.queues:
            return False
        after = outcome.queues[-1].queue


def _parse_queue_arn(arn: str, parameter: str) -> str:
    """Return the queue name in an ARN. Raises `AwsError`."""
    queue = queue_of_arn(arn)
    if queue is None:
        form = "arn:<partition>:<service>:<region>:<account-id>:<resource-id>"
        raise invalid(f"You must use this format to specify the {parameter}: {form}")
    return queue


def _handle(task: RedriveTask, location: Location) -> str:
    content = msgspec.json.encode(_Handle(f"{_TASK}{task.redrive.task:012x}", location.queue_arn(task.queue)))
    return base64.b64encode(content).decode()


def _read_handle(handle: str) -> tuple[str, int]:
    """Return the queue and task number in a handle. The number is 0 for a foreign task id. Raises `AwsError`."""
    try:
        content = msgspec.json.decode(base64.b64decode(handle, validate=True), type=_Handle)
    except binascii.Error, ValueError:
        content = None
    queue = None if content is None else queue_of_arn(content.source_arn)
    if content is None or queue is None:
        raise invalid("Value for parameter TaskHandle is invalid.")
    number = _NUMBER.fullmatch(content.task_id)
    return queue, int(number[1], 16) if number is not None else 0
