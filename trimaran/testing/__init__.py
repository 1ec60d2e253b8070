"""An in-process cluster for tests. It runs the real server code on an in-memory store, with an adjustable clock.

    from trimaran.testing import InMemoryCluster

    async def test_reminder_is_delivered_after_a_day() -> None:
        async with InMemoryCluster() as client:
            reminders = await client.queue("reminders", str).create()
            await reminders.send("water the plants", delay=timedelta(days=1))
            await client.advance_time(timedelta(days=1))
            assert (await reminders.receive_batch())[0].body == "water the plants"

`with InMemoryCluster() as client:` provides a blocking client. This module needs the `server` extra and Linux or macOS.
"""

import sys
from importlib.util import find_spec

if sys.platform == "win32":
    raise ImportError(
        "trimaran.testing runs the server's code, which needs Linux or macOS. On Windows, run the tests in WSL, or "
        "against the containers of deploy/compose/compose.yaml"
    )
if find_spec("pysyncobj") is None:
    raise ImportError("trimaran.testing needs the extra `server`: pip install '/path/to/trimaran[server]'")

from trimaran.testing.cluster import AsyncTestClient, InMemoryCluster, TestClient
from trimaran.testing.enqueued import EnqueuedJob

__all__ = ["AsyncTestClient", "EnqueuedJob", "InMemoryCluster", "TestClient"]
