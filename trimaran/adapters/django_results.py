"""Django's `TaskResult`, built from a task's message and from the record that a worker stores as its note.

A record is a JSON object with the call (`task`, `args`, `kwargs`), its options (`priority`, `queue_name`, `run_after`),
the `TIMES`, `worker_ids`, `errors`, and after a success `return`. A task that came through the outbox has an
`outbox_id`, which replaces the message's id in the id of its result. A record that had no space for the arguments has
`without_arguments`.
"""

import builtins
import json
import re
from contextlib import suppress
from dataclasses import fields
from datetime import datetime
from typing import Any

from django.utils.module_loading import import_string

from trimaran.adapters.django_api import base, exceptions
from trimaran.adapters.django_outbox import waiting_message
from trimaran.adapters.payloads import ResultNotStored
from trimaran.client.blocking import Client
from trimaran.client.errors import NotFound
from trimaran.client.messages import NOTE_BYTES_MAX
from trimaran.client.names import NAME, sanitize_name
from trimaran.outbox.rows import ID_ATTRIBUTE

Record = dict[str, Any]
ATTRIBUTE = "django"
"""The message attribute with the task's `priority`, `queue_name`, `run_after` and `enqueued_at`, as JSON."""
TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
TRACEBACK_CHARACTERS_MAX = 20_000
SHORT_TRACEBACK_CHARACTERS = 300
ERRORS_MAX = 20
"""A record that is too large keeps only this many of its latest errors, with short tracebacks."""
_OUTBOX_ID = re.compile("[0-9a-f-]{36}")


class TaskResult(base.TaskResult):
    """Django's `TaskResult`, which raises for arguments or a return value that were too large to store."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        if name not in ("args", "kwargs"):
            raise AttributeError(name)
        raise ResultNotStored(
            f"The task got all its arguments, but they were too large to store in the {NOTE_BYTES_MAX:,} bytes of its "
            "result. Store large data elsewhere, and pass a reference."
        )

    def __repr__(self) -> str:
        try:
            return str(super().__repr__())
        except ResultNotStored:
            return f"<TaskResult {self.id}, {self.status}, without its arguments>"

    @property
    def return_value(self) -> Any:
        """The task's return value. Raises `ValueError` if there is none."""
        value = super().return_value
        if isinstance(value, ResultNotStored):
            raise value
        return value


def load_task(path: str) -> Any:
    """Import a Django task. Raises `ImportError` if the path does not lead to one."""
    task = import_string(path)
    if not isinstance(task, base.Task):
        raise ImportError(f"{path} is not a task")
    return task


def new_record(path: str, args: Any, kwargs: Any, message: dict[str, Any]) -> Record:
    """Return the record of a call that has not run yet."""
    record = {"task": path, "args": args, "kwargs": kwargs, "errors": [], "enqueued_at": message["timestamp"]}
    options: Record = json.loads(message["attributes"].get(ATTRIBUTE, "{}"))
    if ID_ATTRIBUTE in message["attributes"]:
        record["outbox_id"] = message["attributes"][ID_ATTRIBUTE]
    return record | options


def to_note(record: Record) -> str:
    """Encode a record. If it is too large, leave out the arguments, then long tracebacks, then the return value."""
    if _fits(note := _with_arguments_if_they_fit(record)):
        return note
    errors = [[path, trace[-SHORT_TRACEBACK_CHARACTERS:]] for path, trace in record["errors"][-ERRORS_MAX:]]
    record = record | {"worker_ids": [""] * (len(record["worker_ids"]) - 1) + record["worker_ids"][-1:]}
    for shortened in ([*errors[:-1], *record["errors"][-1:]], errors):
        if _fits(note := _with_arguments_if_they_fit(record | {"errors": shortened})):
            return note
    reason = (
        f"The task succeeded, but its result has {len(note.encode()):,} bytes, and at most {NOTE_BYTES_MAX:,} are "
        "stored. Store the value elsewhere, and return a reference."
    )
    return _with_arguments_if_they_fit(record | {"errors": errors, "return": None, "not_stored": reason})


def _with_arguments_if_they_fit(record: Record) -> str:
    note = _dumps(record)
    return note if _fits(note) else _dumps(record | {"args": [], "kwargs": {}, "without_arguments": True})


def _dumps(record: Record) -> str:
    """Return compact JSON. A lone surrogate becomes the escape sequence that JSON has for it."""
    return json.dumps(record, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace").decode()


def _fits(note: str) -> bool:
    return len(note.encode()) <= NOTE_BYTES_MAX


def fetch(client: Client, result_id: str, outbox: str | None = None) -> tuple[Record, str]:
    """Return a task's current record and status. `outbox` is a database's alias. Raises `TaskResultDoesNotExist`."""
    queue, _, number = result_id.rpartition(":")
    missing = exceptions.TaskResultDoesNotExist(result_id)
    if NAME.fullmatch(queue) and _OUTBOX_ID.fullmatch(number):
        try:  # A row is deleted only after it was sent, so look into the table first.
            if outbox and (waiting := waiting_message(outbox, queue, number)):
                return _update({}, waiting), "READY"
            number = str(client.request("GET", f"/v1/queues/{queue}/await?key={number}")["message_id"])
        except NotFound, ValueError, TypeError, KeyError:
            raise missing from None
    if not (NAME.fullmatch(queue) and re.fullmatch("[1-9][0-9]{0,14}", number)):
        raise missing
    # Fetch the message first: if the task finishes between the requests, the second one returns its result.
    message = _message(client, queue, number)
    try:
        completion = client.request("GET", f"/v1/queues/{queue}/await?message_id={number}")
    except NotFound:
        raise missing from None
    final = completion.get("fate", {})
    if message is None and "queue" in final and "message_id" in final:
        # The message has moved to a dead-letter queue.
        message = _message(client, final["queue"], final["message_id"])
    try:
        record: Record = json.loads(completion.get("note", "{}"))
        if message is not None:
            record = _update(record, message)
        attempts = len(record["worker_ids"])
    except ValueError, TypeError, KeyError:
        # Nothing is stored, or the message is not a Django task.
        raise missing from None
    if completion["state"] not in ("gone", "dead"):
        return record | {"finished_at": None}, "RUNNING" if completion["state"] == "leased" else "READY"
    if "return" in record:
        return record, "SUCCESSFUL"
    # The task was acked without its result, because the disks were full. The note is from an earlier attempt.
    if final.get("event") == "acked":
        raise missing
    if not record.get("finished_at") or record.get("recorded_attempts", attempts) < attempts:
        # The last attempt could not record its end, or the task was removed while it waited.
        reason = completion.get("reason") or final.get("reason") or f"the task was {final.get('event')}"
        record["errors"].append([_exception_path(reason), reason])
        record["finished_at"] = final.get("timestamp") or record.get("last_attempted_at")
    return record, "FAILED"


def _message(client: Client, queue: str, number: object) -> dict[str, Any] | None:
    with suppress(NotFound):
        message: dict[str, Any] = client.request("GET", f"/v1/queues/{queue}/messages/{number}")
        return message
    return None


def _update(stored: Record, message: dict[str, Any]) -> Record:
    """Combine a stored record, if any, with the message, which has all arguments and knows of all attempts."""
    body = json.loads(message["body"])
    call = body["arguments"]
    record = new_record(call.get("path", body["task"]), call.get("args", []), call.get("kwargs", {}), message)
    record = record | stored | {"args": record["args"], "kwargs": record["kwargs"], "without_arguments": False}
    workers = record.setdefault("worker_ids", [])
    record["recorded_attempts"] = len(workers)
    if message["attempts"] > len(workers):
        workers += [""] * (message["attempts"] - len(workers))
        record["last_attempted_at"] = message.get("last_delivered")
        record.setdefault("started_at", message.get("last_delivered"))
    return record


def _exception_path(reason: str) -> str:
    """Return the built-in exception that a dead letter's reason starts with, such as `TimeoutError('…')`."""
    name = re.split(r"\W", reason, maxsplit=1)[0]
    kind = getattr(builtins, name, None)
    return f"builtins.{name if isinstance(kind, type) and issubclass(kind, BaseException) else 'RuntimeError'}"


def to_result(backend: Any, record: Record, result_id: str, status: str, task: Any = None) -> Any:
    """Return the `TaskResult` for a record. Raises `TypeError` if an argument is not JSON serializable."""
    queue = result_id.rpartition(":")[0]
    result = TaskResult(
        task=task or _task(backend, record, queue),
        id=f"{queue}:{record['outbox_id']}" if "outbox_id" in record else result_id,
        status=base.TaskResultStatus(status),
        args=record["args"],
        kwargs=record["kwargs"],
        backend=backend.alias,
        errors=[base.TaskError(exception_class_path=path, traceback=trace) for path, trace in record.get("errors", [])],
        worker_ids=list(record.get("worker_ids", [])),
        **{name: _time(record, name) for name in TIMES},
    )
    value = ResultNotStored(record["not_stored"]) if "not_stored" in record else record.get("return")
    object.__setattr__(result, "_return_value", value)
    if record.get("without_arguments"):
        object.__delattr__(result, "args")
        object.__delattr__(result, "kwargs")
    return result


def _time(record: Record, name: str) -> datetime | None:
    return datetime.fromisoformat(record[name]) if record.get(name) else None


def _task(backend: Any, record: Record, queue: str) -> Any:
    """Return the task with the options that it was enqueued with. It is not validated, as settings may have changed."""
    try:
        known = load_task(record["task"])
        kind = type(known)
        values = {field.name: getattr(known, field.name) for field in fields(known)}
    except ImportError as error:
        kind = base.Task
        values = {field.name: field.default for field in fields(base.Task)}
        values["func"] = _stand_in(record["task"], str(error))
    names = (record.get("queue_name", values["queue_name"]), *backend.queues)
    values["queue_name"] = next((name for name in names if sanitize_name(name) == queue), queue)
    values |= {"backend": backend.alias, "priority": record.get("priority", values["priority"])}
    values["run_after"] = _time(record, "run_after")
    task = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(task, name, value)
    return task


def _stand_in(path: str, reason: str) -> Any:
    """Return a function in place of a task's function that was renamed or removed."""

    def function(*args: Any, **kwargs: Any) -> None:
        raise ImportError(reason)

    function.__module__, _, function.__name__ = path.rpartition(".")
    function.__qualname__ = function.__name__
    return function
