"""Mistakes in the tags of operations and outcomes are reported by class name."""

from typing import get_args

import pytest

from trimaran.storage.operations.command import Command, Done
from trimaran.storage.operations.entry import AnyOperation, Outcome
from trimaran.storage.operations.tags import check_tags


def test_tag_clash_names_both_classes():
    class PinQueue(Command[Done], frozen=True, tag=4):
        queue: str

    with pytest.raises(TypeError, match="Send and PinQueue both have tag 4"):
        check_tags([*get_args(AnyOperation), PinQueue])


def test_missing_tag_names_the_class_and_an_unused_number():
    class PinQueue(Command[Done], frozen=True):
        queue: str

    unused = max(each.__struct_config__.tag for each in get_args(AnyOperation)) + 1
    with pytest.raises(TypeError, match=rf"PinQueue has no numeric tag\. Add tag={unused} "):
        check_tags([*get_args(AnyOperation), PinQueue])


def test_every_operation_declares_an_outcome_that_can_be_decoded():
    outcomes = {each.__name__ for each in get_args(Outcome)}
    for operation in get_args(AnyOperation):
        (declared,) = get_args(operation.__orig_bases__[0])
        name = getattr(declared, "__forward_arg__", None) or declared.__name__
        assert name in outcomes or operation.__name__ in ("Keyed", "ListPart"), operation
