"""Decides where a stopped load continues, and refuses if that would be a guess."""

import time
from itertools import islice
from typing import Any

import msgspec
from msgspec.structs import replace

from trimaran.api.responses import PageOut, QueueOut
from trimaran.cli.load.journal import Position, Unconfirmed, checksum_of
from trimaran.cli.load.spool import Entry, Spool
from trimaran.cli.terminal.client import RESPONSE_TIMEOUT_S, RETRY_TIMEOUT_S, Client, Refused, path_of
from trimaran.cli.terminal.output import CommandError
from trimaran.common.balances import lost
from trimaran.storage.base.wording import counted
from trimaran.storage.limits import KEY_WINDOW_MIN_MS

REPEATABLE_S = KEY_WINDOW_MIN_MS / 1000 - 90
"""The age up to which a batch may be sent again under its idempotency key. The margin is for the retries."""
IN_FLIGHT_S = RETRY_TIMEOUT_S + RESPONSE_TIMEOUT_S
"""The age up to which a node may still store a batch whose sender has ended."""
_CONTENT = ("body", "body_base64", "group", "key", "dedup_id")


def resume(client: Client, queue: QueueOut, spool: Spool, position: Position) -> Position:
    """Return the position to continue from. An unconfirmed batch in it is safe to send again. Raises `CommandError`."""
    pending = position.unconfirmed
    count = position.count
    checksum = position.checksum
    batch = list(islice(spool, count, count + pending.count)) if pending else []
    if checksum_of(islice(spool, count)) != checksum or (pending and checksum_of(batch, checksum) != pending.checksum):
        raise _undecided(position, "The lines that it sent, or the options, have changed since")
    added = queue["last_id"] - position.last_id
    losses = lost(queue["balance"]["left_by"]) - position.lost
    if losses > 0:
        raise _undecided(position, f"Since it began, {describe_losses(losses)}")
    if added < 0 or losses < 0:
        raise _undecided(position, "The queue has been restored to an earlier state")
    if pending is None:
        return replace(position, last_id=queue["last_id"])
    age_s = time.time() - pending.sent_s
    if pending.sender == client.key_id and 0 <= age_s < REPEATABLE_S:
        return position
    messages = [msgspec.json.decode(entry.message) for entry in batch]
    may_shrink = queue["settings"]["dedup_by"] == "content" or any({"dedup_id", "unique"} & set(m) for m in messages)
    if added < (1 if may_shrink else len(batch)):  # A batch is atomic, so it was not stored.
        if 0 <= age_s < IN_FLIGHT_S:
            raise CommandError(
                "the last batch of an earlier send, with another access key, may still arrive. Nothing was sent.\n"
                f"Repeat the command in {IN_FLIGHT_S - age_s + 1:.0f} seconds."
            )
        return replace(position, last_id=queue["last_id"], unconfirmed=None)
    if added >= len(batch) and _is_in_queue(client, queue["queue"], position.last_id, messages):
        return replace(after(position, pending), last_id=queue["last_id"])
    raise CommandError(
        f"an earlier send of this file stopped, and the queue no longer shows whether its last batch arrived. "
        f"The batch has {counted(len(batch), 'message')}, and the queue has received {added:,} since, "
        f"from all senders. Nothing was sent.\n{describe_unconfirmed(position, batch)}"
    )


def after(position: Position, batch: Unconfirmed) -> Position:
    """Return the position behind a batch that was stored."""
    count = position.count + batch.count
    return replace(position, count=count, last_line=batch.last_line, checksum=batch.checksum, unconfirmed=None)


def describe_losses(count: int) -> str:
    """Say that the queue has lost messages, which may be rows of this load."""
    return f"{counted(count, 'message')} of the queue expired, or got dropped, deleted or purged"


def describe_unconfirmed(position: Position, batch: list[Entry]) -> str:
    """Name the lines of a batch whose outcome is unknown, and the flags that settle it by hand."""
    first = batch[0].line
    last = batch[-1].line
    again = "--start-over" if first == position.from_line else f"--from-line {first}"
    return (
        f"Lines {first} to {last} were not confirmed: either all of them were stored, or none.\n"
        f"To send them again, repeat the command with {again}. If they have arrived, use --from-line {last + 1}."
    )


def _is_in_queue(client: Client, queue: str, last_id: int, messages: list[dict[str, Any]]) -> bool:
    """Whether the ids after `last_id` belong to these messages, as far as the queue still holds and shows them."""
    path = f"{path_of('queue', queue, 'messages')}?after={last_id}&limit={len(messages)}"
    try:
        page = client.request("GET", path, returns=PageOut)["messages"]
    except Refused as refused:
        if refused.status != 403:
            raise
        return False
    held = [(each, offset) for each in page if (offset := each["message_id"] - last_id - 1) < len(messages)]
    return bool(held) and all(each.get(name) == messages[at].get(name) for each, at in held for name in _CONTENT)


def _undecided(position: Position, reason: str) -> CommandError:
    pending = position.unconfirmed
    doubt = f", and perhaps up to line {pending.last_line}" if pending else ""
    rest = f", or --from-line {position.last_line + 1} for the rest" if position.count else ""
    return CommandError(
        f"an earlier send of this file stopped after {counted(position.count, 'message')}, "
        f"up to line {position.last_line}{doubt}. {reason}. Nothing was sent.\n"
        f"Add --start-over to send the whole file{rest}."
    )
