"""A gateway's cache of the access keys, while the keys change."""

import asyncio
import itertools

import pytest

from tests.api.fake_client import FakeClient
from tests.api.keys import SEAL, make_key
from trimaran.api.access import sealing
from trimaran.api.access.key_cache import KeyCache

FIRST, SECOND = "TRIFIRSTFIRSTFIRST01", "TRISECONDSECONDSEC01"


@pytest.mark.parametrize("iterations", range(6))
async def test_key_change_at_any_stage_of_a_fetch_does_not_block_the_event_loop(iterations) -> None:
    sealing.make(SEAL)
    client, calls = FakeClient(), itertools.count()
    cache, access_index = KeyCache(client, sealing.SealFile(SEAL), 1000), client.access_index

    def counted_access_index() -> int | None:
        assert next(calls) < 1000, "the cache is in a busy loop"
        return access_index()

    client.access_index = counted_access_index
    make_key(client, FIRST, "secret", "admin")
    earlier = asyncio.create_task(cache.current())
    for _ in range(iterations):
        await asyncio.sleep(0)
    make_key(client, SECOND, "secret", "admin")
    assert (await cache.current()).keys.keys() == {FIRST, SECOND}
    assert FIRST in (await earlier).keys
