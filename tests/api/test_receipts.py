"""Receipts are parsed into claims that cover exactly the named messages, in any order or grouping."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import astuple

from trimaran.api.gateway.receipts import read_receipt, read_receipts, receipt
from trimaran.storage.limits import ID_END
from trimaran.storage.operations.settle import Claim

RUNS = st.builds(
    lambda first, count, token: [receipt(first + at, token) for at in range(count)],
    st.sampled_from([0, 1, 3, 14, ID_END - 2]),
    st.integers(1, 4),
    st.sampled_from([5, 77]),
)


def test_receipts_of_one_lease_are_merged_into_one_claim() -> None:
    texts = [receipt(n, 77) for n in (1, 2, 3)] + [receipt(9, 77), "forged", receipt(10, 5)]
    known, rounds, _ = astuple(read_receipts(texts))
    assert rounds == [[Claim(77, 1, 3), Claim(77, 9, 1), Claim(5, 10, 1)]]
    assert known == [(1, 77), (2, 77), (3, 77), (9, 77), None, (10, 5)]
    assert read_receipts(texts[:3]).rounds == [[Claim(77, 1, 3)]]


@given(st.lists(RUNS | st.just(["forged"]), max_size=3))
@example([[receipt(ID_END - 1, 5), receipt(ID_END, 5)]])
@example([[receipt(1, 5), receipt(2, 77), receipt(3, 5)]])
def test_claims_cover_exactly_the_given_receipts(runs: list[list[str]]) -> None:
    texts = [text for run in runs for text in run]
    settling, each = read_receipts(texts), [read_receipt(text) for text in texts]
    assert settling.known == each
    claimed = [(claim.message_id + at, claim.token) for claim in settling.claims for at in range(claim.count)]
    assert sorted(claimed) == sorted(set(filter(None, each)))


@pytest.mark.parametrize("text", ["", "x", "é", receipt(1, 2) + "A", receipt(1, 2)[:-1], "A" * 23, receipt(2**63, 2)])
def test_malformed_receipts_are_rejected(text: str) -> None:
    assert read_receipt(text) is None
