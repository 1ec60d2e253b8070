"""Keeps a load from evicting messages: a queue that evicts gets only as many rows as it has capacity for."""

import time
from bisect import bisect_right
from contextlib import suppress
from itertools import accumulate

import msgspec

from trimaran.api.responses import QueueOut
from trimaran.cli.load.checks import body_bytes
from trimaran.cli.load.spool import Entry
from trimaran.cli.terminal.client import Client, path_of
from trimaran.cli.terminal.output import CommandError, printable
from trimaran.cli.terminal.polling import POLL_S
from trimaran.storage.properties import AttributeType, Properties, encode_properties

TIMEOUT_S = 10.0
"""How long the queue may stay full before the load stops."""
_NUMBER_BYTES_MAX = 9


def wait_for_capacity(client: Client, queue: QueueOut, batch: list[Entry], *, at_least: int) -> int:
    """Wait until `at_least` of the batch's first messages evict nothing, and return how many do. Raises `CommandError`.

    A queue that rejects instead of evicting makes this check itself.
    """
    settings = queue["settings"]
    if settings["overflow"] == "reject" or not (settings["messages_max"] or settings["bytes_max"]):
        return len(batch)
    sizes = list(accumulate(map(_stored_bytes, batch))) if settings["bytes_max"] else []
    until_s = time.monotonic() + TIMEOUT_S
    while True:
        queue = client.request("GET", path_of("queue", queue["queue"]), returns=QueueOut)
        settings = queue["settings"]
        held = queue["ready"] if settings["count_only_ready"] else queue["balance"]["held"]
        capacity = dict.fromkeys(("messages_max", "bytes_max"), len(batch))
        if settings["messages_max"]:
            capacity["messages_max"] = min(len(batch), settings["messages_max"] - held)
        if settings["bytes_max"] and sizes:
            capacity["bytes_max"] = bisect_right(sizes, settings["bytes_max"] - queue["bytes"])
        limit = min(capacity, key=capacity.__getitem__)
        if capacity[limit] >= at_least:
            return capacity[limit]
        is_empty = not queue["balance"]["held"]
        if is_empty or time.monotonic() >= until_s:
            raise CommandError(
                f"queue {printable(queue['queue'])} has no capacity for the next rows, and a load evicts no message: "
                f"{limit} is {settings[limit]:,}.\nRaise {limit}{'' if is_empty else ', or start a consumer'}."
            )
        time.sleep(POLL_S)


def _stored_bytes(entry: Entry) -> int:
    """Return the size with which a message counts against `bytes_max`. With typed attributes, it is an upper bound."""
    message = msgspec.json.decode(entry.message)
    attributes = message.get("attributes", {})
    types = {
        name: AttributeType(kind, str(attributes.get(name)))
        for name, kind in message.get("attribute_types", {}).items()
    }
    properties = Properties("body" not in message, attributes, types, routing_key=message.get("routing_key", ""))
    with suppress(OverflowError):  # The node refuses a number of more than 64 bits.
        return body_bytes(message) + len(encode_properties(properties)) + _NUMBER_BYTES_MAX * len(types)
    return 0
