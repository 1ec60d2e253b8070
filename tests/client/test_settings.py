"""Queue settings in Python types."""

from datetime import timedelta

import pytest


@pytest.mark.parametrize("per", [{"per": "1m"}, {"per": 60}, {"per": timedelta(minutes=1)}, {"per_ms": 60_000}])
async def test_create_takes_durations_inside_a_rate_or_a_backoff_and_resets_no_other_setting(client, per):
    queue = await client.queue("q").create(retention=86_400, backoff={"base": "2s", "max": 30})
    await queue.create(group_rate={"messages": 5, **per})
    settings = (await queue.info())["settings"]
    assert settings["group_rate"] == {"messages": 5, "per_ms": 60_000}
    assert (settings["backoff"], settings["retention_ms"]) == ({"base_ms": 2000, "max_ms": 30_000}, 86_400_000)


@pytest.mark.parametrize("per", [{"per": "60"}, {"per": "soon"}, {"per": "1m", "per_ms": 5}])
async def test_create_refuses_an_unclear_duration_inside_a_rate(client, per):
    with pytest.raises(ValueError, match=r"duration|both"):
        await client.queue("q").create(rate={"messages": 5, **per})
