"""Filters: which messages a subscription or a consumer wants. The policy language of SNS and EventBridge.

A filter is a JSON object. It matches if every key of it does; a key matches if any of its conditions does, on any
element if the message has an array there; `$or` matches if any of its alternatives does. Within bodies, objects nest:
what stands in one object of the filter must hold for one object of the message, if there is an array of them.
docs/filters.md is the whole language, with examples that are run as tests.

    {"kind": ["order", {"prefix": "refund."}], "total": [{"numeric": [">=", 100]}], "test": [{"exists": false}]}

A filter is compiled once (`storage.filters.compiler`). Matching is a pure function of its text and the message's bytes,
with bounded work, because every replica does it on its own: no clock, no locale, no regular expressions of strangers.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, Protocol

from trimaran.storage.block import StoredMessage
from trimaran.storage.filters.conditions import (
    Conditions,
    Members,
)
from trimaran.storage.filters.fields import Fields, attribute_fields, body_fields
from trimaran.storage.limits import (
    FILTER_STEPS_MAX,
    FILTER_TEXT_CHARACTERS_MAX,
)

FilterScope = Literal["attributes", "body"]

_EXPLANATION_STEPS_MAX = 2 * FILTER_STEPS_MAX
"""Steps that an explanation may take: it looks again at each level."""
_READ_CHARACTERS = 128
"""Characters that one part of a wildcard is looked for in a step."""
_FOLD_CHARACTERS = 8
"""Characters, not of ASCII, whose capitals are made small in a step."""
_SHOWN_CHARACTERS_MAX = 200
"""Characters of a condition or a value that an explanation repeats."""
_MISSING = object()


class Miss(NamedTuple):
    """Why a filter does not match: the key at `position`, a JSON pointer, `wanted` something else than was `found`."""

    position: str
    wanted: str
    found: str

    def __str__(self) -> str:
        return f"{self.position or 'the message'}: wanted {self.wanted}, found {self.found}"


class MatchResult(NamedTuple):
    """Whether a filter wants a message, and how many steps it took to find out.

    given_up: it would have taken too many, so the message counts as not wanted.
    """

    matched: bool
    steps: int
    given_up: bool = False


class Filter:
    """A compiled filter."""

    def __init__(self, on: FilterScope, check: Check) -> None:
        self.on = on
        self._check = check

    def fields(self, part: StoredMessage) -> Fields | None:
        """Read the fields that this and all filters `on` the same look at; None if the body cannot be read."""
        return attribute_fields(part.properties) if self.on == "attributes" else body_fields(part.body)

    def matches(self, fields: Fields | None) -> bool:
        """Whether the message with these fields is wanted."""
        return self.evaluate(fields).matched

    def evaluate(self, fields: Fields | None) -> MatchResult:
        """Whether the message with these fields is wanted, and what it took to find out."""
        if fields is None:
            return MatchResult(False, 1)
        work = _Work()
        try:
            return MatchResult(self._check.holds(fields, work), self._check.cost + FILTER_STEPS_MAX - work.left)
        except _TooMuchWork:
            return MatchResult(False, FILTER_STEPS_MAX, given_up=True)

    def explain(self, fields: Fields | None) -> Miss | None:
        """Find the first key that does not match; None if the filter matches."""
        return self.explained(fields)[0]

    def explained(self, fields: Fields | None) -> tuple[Miss | None, int]:
        """Explain, and count the steps that it took."""
        if fields is None:
            return Miss("", "a body that is one JSON object of moderate size and depth", "something else"), 1
        matched, steps, given_up = self.evaluate(fields)
        if given_up:
            wanted = f"at most {FILTER_STEPS_MAX} steps to look through its arrays and long texts"
            return Miss("", wanted, "more"), steps
        if matched:
            return None, steps
        work = _Work(_EXPLANATION_STEPS_MAX)
        try:
            miss = self._check.miss(fields, work)
        except _TooMuchWork:
            miss = Miss("", "all that the filter asks for", "much, but not that")
        return miss, steps + _EXPLANATION_STEPS_MAX - max(0, work.left)


class _TooMuchWork(Exception):
    pass


class _Work:
    """Steps that a match may still take."""

    __slots__ = ("left",)

    def __init__(self, steps_max: int = FILTER_STEPS_MAX) -> None:
        self.left = steps_max

    def pay(self, steps: int) -> None:
        """Raise `_TooMuchWork` when there is not as much left."""
        self.left -= steps
        if self.left < 0:
            raise _TooMuchWork

    def elements(self, array: list[Any], cost: int) -> list[Any]:
        """The elements of an array and of arrays in it, in order; each is paid for."""
        self.pay(len(array) * cost)
        if list not in map(type, array):
            return array
        elements = []
        pending = array[::-1]
        while pending:
            item = pending.pop()
            if type(item) is list:
                self.pay(len(item) * cost)
                pending.extend(reversed(item))
            else:
                elements.append(item)
        return elements


class Check(Protocol):
    """A part of a filter. `cost` bounds how many conditions it puts to one object."""

    cost: int

    def holds(self, fields: Fields, work: _Work) -> bool:
        """Whether it holds for an object."""

    def miss(self, fields: Fields, work: _Work) -> Miss | None:
        """Find what does not hold; None if all does."""


class KeyCheck:
    """A key with conditions. An object is no value; an array is its elements."""

    def __init__(self, key: str, conditions: Conditions, position: str, wanted: str) -> None:
        self._key = key
        self._test, self._absent, self.cost = conditions.test, conditions.absent, conditions.cost
        self._reads, self._folds = conditions.reads, conditions.folds
        self._position = position
        self._wanted = wanted

    def holds(self, fields: Fields, work: _Work) -> bool:
        """Whether a value, or one of an array, meets a condition; of a missing key, whether it may be missing."""
        value = fields.get(self._key, _MISSING)
        if type(value) is list:
            values = [element for element in work.elements(value, self.cost) if type(element) is not dict]
            if self._reads or self._folds:
                self._pay_for_texts(values, work)
            return any(map(self._test, values)) if values else self._absent
        if value is _MISSING or type(value) is dict:
            return self._absent
        if self._reads or self._folds:
            self._pay_for_texts([value], work)
        return self._test(value)

    def _pay_for_texts(self, values: list[Any], work: _Work) -> None:
        """The longer texts are, the longer it takes to look for something in them. Of long ones, a part is folded."""
        texts = [value for value in values if type(value) is str]
        if self._reads:
            work.pay(self._reads * sum(len(text) // _READ_CHARACTERS for text in texts))
        if self._folds:
            lengths = [min(len(text), FILTER_TEXT_CHARACTERS_MAX) for text in texts if not text.isascii()]
            work.pay(self._folds * sum(length // _FOLD_CHARACTERS for length in lengths))

    def miss(self, fields: Fields, work: _Work) -> Miss | None:
        """Name the key, unless it holds."""
        if self.holds(fields, work):
            return None
        return Miss(self._position, self._wanted, shown(fields[self._key]) if self._key in fields else "nothing")


class ObjectCheck:
    """A key whose fields are checked: of one object there, any of an array, or of none, which then has no fields."""

    def __init__(self, key: str, check: Check) -> None:
        self._key = key
        self._check = check
        self.cost = check.cost

    def _objects(self, fields: Fields, work: _Work) -> Sequence[Fields]:
        value = fields.get(self._key)
        if type(value) is dict:
            return (value,)
        if type(value) is list:
            objects = [element for element in work.elements(value, self.cost) if type(element) is dict]
            return objects or ({},)
        return ({},)

    def holds(self, fields: Fields, work: _Work) -> bool:
        """Whether the fields of one of the objects hold."""
        for found in self._objects(fields, work):  # noqa: SIM110  a generator takes twice as long
            if self._check.holds(found, work):
                return True
        return False

    def miss(self, fields: Fields, work: _Work) -> Miss | None:
        """Find what does not hold of the first object, unless another one holds."""
        objects = self._objects(fields, work)
        if any(self._check.holds(found, work) for found in objects):
            return None
        return self._check.miss(objects[0], work)


class AllOf:
    """Everything in an object of the filter."""

    def __init__(self, checks: list[Check]) -> None:
        self._checks = tuple(checks)
        self.cost = sum(check.cost for check in checks)

    def holds(self, fields: Fields, work: _Work) -> bool:
        """Whether every check holds."""
        for check in self._checks:  # noqa: SIM110  a generator takes twice as long
            if not check.holds(fields, work):
                return False
        return True

    def miss(self, fields: Fields, work: _Work) -> Miss | None:
        """Find the first check that does not hold."""
        misses = (check.miss(fields, work) for check in self._checks)
        return next((miss for miss in misses if miss is not None), None)


class AnyOf:
    """The alternatives of a `$or`."""

    def __init__(self, checks: list[Check], position: str) -> None:
        self._checks = tuple(checks)
        self._position = position
        self.cost = sum(check.cost for check in checks)

    def holds(self, fields: Fields, work: _Work) -> bool:
        """Whether an alternative holds."""
        for check in self._checks:  # noqa: SIM110  a generator takes twice as long
            if check.holds(fields, work):
                return True
        return False

    def miss(self, fields: Fields, work: _Work) -> Miss | None:
        """Explain the first alternative, unless one of them holds."""
        misses = [check.miss(fields, work) for check in self._checks]
        if None in misses:
            return None
        return Miss(self._position, f"one of {len(misses)} alternatives", f"none; {misses[0]}")


def shown(value: Any) -> str:
    """Write a condition or a value as JSON, cut to a length that people read."""
    if type(value) is list and not isinstance(value, Members):
        text = f"[{', '.join(map(shown, value[:10]))}{', …' if len(value) > 10 else ''}]"
    elif isinstance(value, Members):
        text = f"{{{', '.join(f'{json.dumps(key)}: {shown(item)}' for key, item in value)}}}"
    elif type(value) is dict:
        text = "an object"
    elif type(value) is str:
        text = json.dumps(value[:_SHOWN_CHARACTERS_MAX], ensure_ascii=False)
    elif value is None or type(value) is bool:
        text = json.dumps(value)
    else:
        text = str(value)
    return text if len(text) <= _SHOWN_CHARACTERS_MAX else text[: _SHOWN_CHARACTERS_MAX - 1] + "…"
