"""The ids of workflows. An id from an outbox has a mark, because the cluster may not have that workflow yet."""

import re
import time
from secrets import token_hex

CHOSEN_ID = re.compile("[A-Za-z0-9_-]{1,64}")
GENERATED_ID = re.compile(r"[0-9a-f]{32}|[A-Za-z0-9_-]{1,80}(?:\.fifo)?\.[0-9]{1,20}")
"""A random id, or the queue and the id of a job that has continued as the workflow."""
_MARK = "0b0c"
"""It follows twelve random digits, where the random UUID of any other workflow has a 4."""
_OUTBOX_ID = re.compile(f"[0-9a-f]{{12}}{_MARK}[0-9a-f]{{16}}")


def check_id(workflow_id: object) -> None:
    """Raise `ValueError` unless a caller may choose this id."""
    if not (isinstance(workflow_id, str) and CHOSEN_ID.fullmatch(workflow_id)):
        raise ValueError(
            f"{workflow_id!r:.100} cannot be the id of a workflow: use a text of 1 to 64 ASCII letters, digits, "
            "hyphens and underscores"
        )


def new_outbox_id() -> str:
    """Return 32 hexadecimal digits, which end in the current time."""
    return f"{token_hex(6)}{_MARK}{token_hex(4)}{int(time.time()):08x}"


def outbox_age_s(workflow_id: str) -> float | None:
    """Return the time since a workflow was inserted into an outbox, or None if it was enqueued directly."""
    return time.time() - int(workflow_id[-8:], 16) if _OUTBOX_ID.fullmatch(workflow_id) else None
