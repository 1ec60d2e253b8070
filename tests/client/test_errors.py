"""The client's exception classes."""

from __future__ import annotations

import pickle

import pytest

from trimaran import Full, LeaseLost, TrimaranError, Unavailable


@pytest.mark.parametrize(
    "error",
    [
        Unavailable("no node", "unknown"),
        LeaseLost("gone"),
        Full(507, {"type": "urn:trimaran:queue-full", "title": "The queue is full", "remedy": "Ack."}),
    ],
)
def test_exceptions_survive_pickling(error: TrimaranError) -> None:
    found = pickle.loads(pickle.dumps(error))
    assert (type(found), str(found), vars(found)) == (type(error), str(error), vars(error))
