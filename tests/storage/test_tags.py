"""The tag tables list exactly the operations and outcomes, and mistakes in them are reported by class name."""

from typing import get_args

import pytest

from trimaran.storage.operations.command import Command, Done
from trimaran.storage.operations.entry import AnyOperation, Outcome
from trimaran.storage.operations.tags import OPERATION_TAGS, OUTCOME_TAGS, check_unique, operation_tag


@pytest.mark.parametrize(("union", "table"), [(AnyOperation, OPERATION_TAGS), (Outcome, OUTCOME_TAGS)])
def test_tag_table_matches_the_classes(union, table):
    assert {each.__name__: each.__struct_config__.tag for each in get_args(union)} == table


def test_tag_clash_names_both_classes():
    class PinQueue(Command[Done], frozen=True, tag=OPERATION_TAGS["Send"]):
        queue: str

    with pytest.raises(TypeError, match="Send and PinQueue both have tag 4"):
        check_unique([*get_args(AnyOperation), PinQueue])


def test_missing_tag_names_the_class_and_an_unused_number():
    unused = max(OPERATION_TAGS.values()) + 1
    with pytest.raises(TypeError, match=rf"PinQueue has no tag\. Add it to OPERATION_TAGS .* {unused}\."):
        operation_tag("PinQueue")


def test_every_operation_declares_an_outcome_that_can_be_decoded():
    for operation in get_args(AnyOperation):
        (declared,) = get_args(operation.__orig_bases__[0])
        name = getattr(declared, "__forward_arg__", None) or declared.__name__
        assert name in OUTCOME_TAGS or operation.__name__ in ("Keyed", "ListPart"), operation
