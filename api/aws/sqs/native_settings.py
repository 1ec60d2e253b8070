"""Checks the queue setting `sqs` as SQS checks attributes, when it is set through the native API."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from trimaran.api.aws.errors import AwsError
from trimaran.api.aws.sqs import queue_attributes as attributes
from trimaran.api.http.problem import invalid
from trimaran.storage.settings import QueueSettings

_NATIVE = {name: setting for name, (setting, _) in attributes.SETTINGS.items()} | {
    "ContentBasedDeduplication": "dedup_by",
    "DeduplicationScope": "dedup_scope",
    "FifoQueue": "fifo",
    "RedriveAllowPolicy": "dead_letters_from",
    "RedrivePolicy": "dead_letter_queue and attempts_max",
}
"""The native settings of the attributes that have an effect."""
_DOCS = "See docs/use/sqs.md for the attributes."


def check_stored_attributes(queue: str, settings: QueueSettings, before: Mapping[str, str], *, is_strict: bool) -> None:
    """Check the members of `sqs` that differ from `before`. Raises `Problem`.

    Names that SQS does not know are refused only if `is_strict`, because programs may store their own.
    """
    checked: dict[str, str] = {}
    for name, text in settings.sqs.items():
        field = f"$.sqs.{name[:100]}"
        if before.get(name) == text or attributes.is_bookkeeping(name, text):
            continue
        if name in _NATIVE:
            raise invalid(field, "it has no effect here", f"Set {_NATIVE[name].removesuffix('_ms')} instead.")
        if is_strict or name in attributes.KNOWN:
            try:
                checked |= attributes.check_attributes({name: text}, fifo=settings.fifo)
            except AwsError as error:
                raise invalid(field, str(error), _DOCS) from None
            if checked[name] != text:
                raise invalid(field, "SQS stores this in another spelling", f'Write "{checked[name]}".')
    try:
        attributes.with_attributes(queue, replace(settings, sqs={}), checked)
    except AwsError as error:
        raise invalid("$.sqs", str(error), _DOCS) from None
