"""The application of examples/documents, which hangs once in each task, between its return and the worker's report."""

import asyncio
from pathlib import Path

from pipeline import app

STALLING_PAGE = "page 120"


async def stall_once(call, call_next):
    result = await call_next()
    marker = Path(f"{call.task.name}.stalled")
    if call.message and call.arguments.get("scan", STALLING_PAGE) == STALLING_PAGE and not marker.exists():
        marker.touch()
        await asyncio.Event().wait()
    return result


app.middleware.append(stall_once)
