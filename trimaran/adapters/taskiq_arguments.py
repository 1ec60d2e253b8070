"""Encodes taskiq's calls, and refuses an argument that its task would get changed."""

from datetime import datetime, time
from typing import Any

from pydantic import ConfigDict
from taskiq import BrokerMessage, TaskiqMessage
from taskiq.formatters.proxy_formatter import ProxyFormatter

from trimaran.adapters.taskiq_results import is_same
from trimaran.client.values.annotations import signature_of
from trimaran.client.values.built_ins import has_zone_rules, with_built_in_lists
from trimaran.client.values.hints import resolve
from trimaran.client.values.records import fields_of, is_record


class _Message(TaskiqMessage):
    model_config = ConfigDict(ser_json_inf_nan="constants")


class CheckingFormatter(ProxyFormatter):
    """taskiq's default format, in which NaN and infinity do not become `None`."""

    def dumps(self, message: TaskiqMessage) -> BrokerMessage:
        """Encode a call. Raises `TypeError` if an argument would arrive changed."""
        plain = _plain(message)
        if not is_same([message.args, message.kwargs], [plain["args"], plain["kwargs"]]):
            message = message.model_copy(update=with_built_in_lists({"args": message.args, "kwargs": message.kwargs}))
            plain = _plain(message)
            self._check(message, plain)
        return BrokerMessage(
            task_id=message.task_id,
            task_name=message.task_name,
            message=self.broker.serializer.dumpb(plain),
            labels=message.labels,
        )

    def _check(self, message: TaskiqMessage, plain: dict[str, Any]) -> None:
        """The worker converts an argument to its type hint. Only the worker knows the hints of an unknown task."""
        task = self.broker.find_task(message.task_name)
        declared = signature_of(task.original_func if task else lambda *args, **kwargs: None)
        sent = declared.bind_partial(*message.args, **message.kwargs).arguments
        arrived = declared.bind_partial(*plain["args"], **plain["kwargs"]).arguments
        for name, value in sent.items():
            is_unhinted = task and resolve(declared.parameters[name].annotation, task.original_func).type is Any
            if _has_named_zone(value) or (is_unhinted and not is_same(value, arrived[name])):
                raise TypeError(
                    f"the argument {name} of task {message.task_name} would arrive changed. A value that JSON lacks "
                    "needs a type hint, and a time must have a fixed offset, such as UTC"
                )


def _plain(message: TaskiqMessage) -> dict[str, Any]:
    return _Message.model_construct(**dict(message)).model_dump(mode="json")


def _has_named_zone(value: Any) -> bool:
    """Whether a value holds a time whose zone is more than the offset that JSON keeps."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_named_zone, value))
    if is_record(type(value)):
        return _has_named_zone(fields_of(value))
    return isinstance(value, datetime | time) and has_zone_rules(value)
