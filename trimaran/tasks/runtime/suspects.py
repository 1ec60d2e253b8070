"""Recognizes, from a job's history, that an earlier attempt has ended the process in which it ran.

`trimaran.client.suspects` handles the jobs that may have killed their whole worker.
"""

from contextlib import suppress

from trimaran.client.errors import TrimaranError
from trimaran.client.messages import AsyncMessage

PROCESS_ENDED = "its process "
"""Part of the failure reason of every attempt whose process crashed or had to be killed."""


async def has_ended_process(message: AsyncMessage[str]) -> bool:
    """Whether a process crashed or was killed during an earlier attempt. Without a response, the answer is no."""
    with suppress(TrimaranError):
        history = await message.queue.client.nodes.request("GET", f"{message.queue.path}/messages/{message.id}/history")
        return any(PROCESS_ENDED in event.get("reason", "") for event in history.document["events"])
    return False
