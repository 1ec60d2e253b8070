"""Reports each attempt in one log line."""

import json
import logging
import re

from trimaran.client.errors import DeadLetter
from trimaran.client.messages import describe_error
from trimaran.client.tracebacks import application_frames
from trimaran.tasks.execution import Execution
from trimaran.tasks.workflows.fallback.messages import CONTROL_TASK

LEVELS = {
    "done": logging.INFO,
    "postponed": logging.INFO,
    "interrupted": logging.WARNING,
    "retry": logging.ERROR,
    "failed": logging.ERROR,
}
TEXT_CHARACTERS_MAX = 1000
_LINE = "task=%s id=%d queue=%s attempt=%d outcome=%s duration=%.3fs"
_is_word = re.compile(r"[A-Za-z0-9_.:/-]{1,200}").fullmatch
log = logging.getLogger("trimaran.tasks")


def log_attempt(execution: Execution, duration_s: float) -> None:
    """Log an attempt. Its fields are also attributes of the record, for structured logging."""
    level = LEVELS.get(execution.outcome, logging.INFO)
    if execution.name == CONTROL_TASK and level == logging.INFO:
        level = logging.DEBUG
    if not log.isEnabledFor(level):
        return
    message = execution.message
    error = execution.error
    fields = {
        "task_name": execution.name,
        "job_id": message.id,
        "queue": message.queue.name,
        "attempt": message.attempt,
        "outcome": execution.outcome,
        "duration_s": duration_s,
    }
    values = (_quote(execution.name), message.id, message.queue.name, message.attempt, execution.outcome, duration_s)
    if error is None:
        log.log(level, _LINE, *values, extra=fields)
        return
    is_deliberate = level < logging.ERROR or (isinstance(error, DeadLetter) and error.__cause__ is None)
    trace = None if is_deliberate else (type(error), error, application_frames(error) or error.__traceback__)
    log.log(level, _LINE + " error=%s", *values, _quote(describe_error(error)), extra=fields, exc_info=trace)


def metric_name(execution: Execution) -> str:
    """Return the task's name, or "" if the call was not understood: names in messages could be without number."""
    return "" if execution.call is None else execution.name


def _quote(text: str) -> str:
    """Quote and escape text from a message or an exception, so that it cannot forge a field or a line."""
    return text if _is_word(text) else json.dumps(text[:TEXT_CHARACTERS_MAX])
