"""The results of steps and groups, as workflows carry them."""

from typing import Any

import msgspec

from trimaran.tasks.signature import limit_note, read_unknown
from trimaran.tasks.workflows.results import Tasks, UnknownReader

PREFIX = "workflow result: "
"""The beginning of the note with which a workflow ends."""


class Result(msgspec.Struct, array_like=True):
    """A task's result as `Signature.result_body` encodes it, or the results of a group.

    In a group, an empty `task` repeats that of the previous result.
    """

    task: str
    value: str | list[Result]


def merge(results: list[Result], *, is_split: bool) -> Result:
    """Return the result of a group, given those of its members."""
    members: list[Result] = []
    for result in results:
        if not is_split:
            members.append(result)
        elif isinstance(result.value, list):
            members += result.value
        else:  # That part's result was too large.
            return result
    previous = ""
    for index, member in enumerate(members):
        if member.task == previous:
            members[index] = Result("", member.value)
        previous = member.task or previous
    return Result("", members)


def to_note(result: Result) -> str:
    """Encode a workflow's result. If it is too large, the note says so."""
    return limit_note(PREFIX + msgspec.json.encode(result).decode())


def from_note(note: str) -> Result:
    """Reverse `to_note`."""
    return msgspec.json.decode(note[len(PREFIX) :], type=Result) if note.startswith(PREFIX) else Result("", note)


def read(
    result: Result, tasks: Tasks, read_unknown: UnknownReader = read_unknown, previous: str = "", depth: int = 0
) -> Any:
    """Decode a result with the return types of its tasks. Raises `NoResult` if it could not be stored."""
    if isinstance(result.value, list):
        values = []
        name = ""
        for member in result.value:
            name = member.task or name
            values.append(read(member, tasks, read_unknown, name, depth + 1))
        return values
    task = tasks.get(result.task or previous)
    return read_unknown(result.value, depth) if task is None else task.signature.read_result(result.value)
