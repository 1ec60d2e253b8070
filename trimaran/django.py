"""A backend for Django's tasks framework: `TASKS = {"default": {"BACKEND": "trimaran.django.TrimaranBackend"}}`.

It supports Django 6, and the `django-tasks` package on earlier versions. Start a worker with `trimaran work
trimaran.django:default`.
"""

from __future__ import annotations

import json
import os
import re
import socket
from contextlib import suppress
from datetime import UTC, datetime
from importlib import import_module
from importlib.util import find_spec
from traceback import format_exception
from typing import Any

import django
from django.db import close_old_connections
from django.utils.module_loading import import_string

from trimaran.client.aliases import DJANGO_OPTIONS, translate
from trimaran.client.errors import DeadLetter, NotFound
from trimaran.client.names import NAME, sanitize_name
from trimaran.client.options import Options
from trimaran.tasks.app import App
from trimaran.tasks.running import current_task

TASKS = "django.tasks" if find_spec("django.tasks") is not None else "django_tasks"
_base = import_module(f"{TASKS}.base")
_Backend: Any = import_module(f"{TASKS}.backends.base").BaseTaskBackend
TRACEBACK_CHARACTERS_MAX = 20_000
"""Only the end of a longer traceback is stored, because a note is limited to 64 KiB."""
TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")


class TrimaranBackend(_Backend):
    """A task backend that supports `run_after`, coroutines, results and priorities.

    Its `OPTIONS` are `URL`, `KEY` and `CA`, which correspond to the arguments of `App`, and `QUEUE_SETTINGS`, a
    dictionary of settings for all its queues.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        queues = [sanitize_name(name) for name in sorted(self.queues)] or ["default"]
        settings = translate(self.options, DJANGO_OPTIONS, "OPTIONS").get("QUEUE_SETTINGS", {})
        self.app = App(
            self.options.get("URL"),
            key=self.options.get("KEY"),
            ca=self.options.get("CA"),
            queue=queues[0],
            queues=dict.fromkeys(queues, settings),
        )
        self._task = self.app.task(name="django")(self.run)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Enqueue a task, and return its `TaskResult` once a majority of the nodes has it on disk."""
        self.validate_task(task)
        record = {"task": task.module_path, "args": list(args), "kwargs": dict(kwargs)}
        result = self._result(record, "", "READY", task=task)  # Raises if an argument is not JSON serializable.
        options = Options(priority=round((task.priority - _base.TASK_MIN_PRIORITY) * 9 / 200))
        if task.run_after is not None:
            options["at"] = task.run_after
        prepared = self._task.using(queue=sanitize_name(task.queue_name), **options)
        job = prepared.enqueue(task.module_path, result.args, result.kwargs)
        object.__setattr__(result, "id", f"{job.queue}:{job.id}")
        object.__setattr__(result, "enqueued_at", datetime.now(UTC))
        self._signal("task_enqueued", result)
        return result

    def run(self, path: str, args: list[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Internal: run a task on a worker, and return the record from which `get_result` builds its result."""
        run = current_task()
        started = max(datetime.now(UTC), run.sent_at)  # The cluster's clock may be ahead of the local one.
        now = started.isoformat()
        record: dict[str, Any] = {"task": path, "args": args, "kwargs": kwargs, "errors": []}
        record |= {"enqueued_at": run.sent_at.isoformat(), "started_at": now, "last_attempted_at": now}
        record["worker_ids"] = [f"{socket.gethostname()}:{os.getpid()}"] * run.attempt
        result = self._result(record, f"{run.queue}:{run.id}", "RUNNING")
        self._signal("task_started", result)
        close_old_connections()
        try:
            task = import_string(path)
            context = [_base.TaskContext(task_result=result)] if task.takes_context else []
            record["return"] = task.call(*context, *args, **kwargs)
            self._result(record, result.id, "SUCCESSFUL")
        except Exception as error:
            trace = "".join(format_exception(error))[-TRACEBACK_CHARACTERS_MAX:]
            record["errors"] = [[f"{type(error).__module__}.{type(error).__qualname__}", trace]]
            record.pop("return", None)
            raise DeadLetter(repr(error)) from error
        finally:
            close_old_connections()
            record["finished_at"] = max(datetime.now(UTC), started).isoformat()
            if record["errors"]:
                run.progress(record)
            self._signal(
                "task_finished", self._result(record, result.id, "FAILED" if record["errors"] else "SUCCESSFUL")
            )
        if not (note := self._task.signature.result_body(record)).startswith("{"):
            raise DeadLetter(note[:1000])
        return record

    def get_result(self, result_id: str) -> Any:
        """Return the current `TaskResult` of a task. Raises `TaskResultDoesNotExist` if the id is unknown."""
        name, _, number = result_id.rpartition(":")
        missing = import_module(f"{TASKS}.exceptions").TaskResultDoesNotExist(result_id)
        if not (NAME.fullmatch(name) and re.fullmatch("[1-9][0-9]{0,14}", number)):
            raise missing
        path, message = f"/v1/queues/{name}", None
        # Fetch the message first: if the task finishes between the requests, the second one returns its result.
        with suppress(NotFound):
            message = self.app.client.request("GET", f"{path}/messages/{number}")
        try:
            status = self.app.client.request("GET", f"{path}/await?message_id={number}")
        except NotFound:
            raise missing from None
        if "note" in status and status["state"] in ("gone", "dead"):
            record = json.loads(status["note"])
            return self._result(record, result_id, "FAILED" if record["errors"] else "SUCCESSFUL")
        if message is None:
            raise missing
        arguments = json.loads(message["body"])["arguments"]
        record = {"task": arguments["path"], "args": arguments["args"], "kwargs": arguments["kwargs"]}
        record |= {"enqueued_at": message["timestamp"], "last_attempted_at": message.get("last_delivered")}
        record["worker_ids"] = [""] * message["attempts"]
        if message["state"] == "dead":  # Dead-lettered without a result: its workers died.
            record["errors"] = [["builtins.RuntimeError", status.get("reason", "")]]
        return self._result(record, result_id, {"leased": "RUNNING", "dead": "FAILED"}.get(message["state"], "READY"))

    def _result(self, record: dict[str, Any], result_id: str, status: str, task: Any = None) -> Any:
        times = {name: datetime.fromisoformat(record[name]) if record.get(name) else None for name in TIMES}
        errors = [
            _base.TaskError(exception_class_path=path, traceback=trace) for path, trace in record.get("errors", [])
        ]
        result = _base.TaskResult(
            task=import_string(record["task"]) if task is None else task,
            id=result_id,
            status=_base.TaskResultStatus(status),
            args=record["args"],
            kwargs=record["kwargs"],
            backend=self.alias,
            errors=errors,
            worker_ids=record.get("worker_ids", []),
            **times,
        )
        object.__setattr__(result, "_return_value", record.get("return"))
        return result

    def _signal(self, name: str, result: Any) -> None:
        getattr(import_module(f"{TASKS}.signals"), name).send(type(self), task_result=result)


def __getattr__(alias: str) -> App:
    """Return the `App` of the backend with this alias, so that `trimaran work trimaran.django:ALIAS` finds it."""
    if alias.startswith("_"):
        raise AttributeError(alias)
    django.setup()
    try:
        backend = import_module(TASKS).task_backends[alias]
    except django.core.exceptions.ImproperlyConfigured as error:
        raise AttributeError(str(error)) from error
    app: App = backend.app
    return app
