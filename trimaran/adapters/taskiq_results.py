"""Encodes taskiq's results and progress as JSON, and refuses a return value that its caller would get changed."""

import json
import math
from collections.abc import Callable
from dataclasses import is_dataclass
from datetime import datetime, time
from typing import Any

from pydantic import BaseModel, ConfigDict, TypeAdapter
from taskiq import TaskiqResult
from taskiq.compat import parse_obj_as
from taskiq.depends.progress_tracker import TaskProgress

from trimaran.client.values.built_ins import has_zone_rules, with_built_in_lists

_ANY: TypeAdapter[Any] = TypeAdapter(Any)


class _Result(TaskiqResult[Any]):
    model_config = ConfigDict(ser_json_inf_nan="constants")


class _Progress(TaskProgress[Any]):
    model_config = ConfigDict(ser_json_inf_nan="constants")


def encode_progress(progress: TaskProgress[Any]) -> str:
    """Return a progress report as JSON."""
    return _Progress.model_construct(**dict(progress)).model_dump_json()


def encode_result(result: TaskiqResult[Any], find_return_type: Callable[[], Any]) -> str:
    """Return a result as JSON. Raises `ValueError` if the return value would not arrive as it is.

    taskiq converts the JSON to the task's return type, if it has one. That type is looked up only if it is needed.
    """
    value = with_built_in_lists(result.return_value)
    text = _Result.model_construct(**dict(result) | {"return_value": value}).model_dump_json()
    plain = json.loads(text)["return_value"]
    if not is_same(value, plain):
        return_type = find_return_type()
        if return_type is None or not is_same(value, parse_obj_as(return_type, plain)):
            raise ValueError(
                f"it would arrive changed, as {plain!r:.200}. A value that JSON lacks needs the task's return type "
                "hint, and a time must have a fixed offset, such as UTC"
            )
    return text


def is_same(sent: Any, arrived: Any) -> bool:
    """Compare two values. As in taskiq's arguments, a tuple may become a list, and a model a dictionary."""
    sent = _fields(sent)
    arrived = _fields(arrived)
    if isinstance(sent, dict) and isinstance(arrived, dict):
        return sent.keys() == arrived.keys() and all(is_same(sent[key], arrived[key]) for key in sent)
    if isinstance(sent, list | tuple) and isinstance(arrived, list | tuple):
        return len(sent) == len(arrived) and all(map(is_same, sent, arrived, strict=True))
    if isinstance(sent, float) and math.isnan(sent):
        return isinstance(arrived, float) and math.isnan(arrived)
    if isinstance(sent, datetime | time) and has_zone_rules(sent):
        return False
    return bool(sent == arrived)


def _fields(value: Any) -> Any:
    return _ANY.dump_python(value) if isinstance(value, BaseModel) or is_dataclass(value) else value
