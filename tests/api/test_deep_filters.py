"""A filter that is nested too deeply for the JSON decoder gets a refusal that names the limit."""

from __future__ import annotations

import pytest

from trimaran.api.http.problem import Problem
from trimaran.api.http.request import parse
from trimaran.api.native.receive import ReceiveIn


def test_filter_nested_10000_deep_is_refused_with_the_depth_limit():
    with pytest.raises(Problem) as refusal:
        parse(b'{"filter":' + b'{"a":' * 10_000 + b"[1]" + b"}" * 10_001, ReceiveIn)
    assert "at most 8 deep" in str(refusal.value.document)
