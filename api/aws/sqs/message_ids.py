"""The `MessageId` of SQS: a UUID that every gateway derives from a message's queue, native id and send time.

The UUID is a 122-bit hash of those three values. Release 0.1.0 used a legacy format with only 12 bits for the queue, so
the copies of one publish could share an id. A message must keep its id across an upgrade, so its send time selects the
format: an upgraded cluster switches `SWITCH_DELAY_MS` after it reached level 8.
"""

from __future__ import annotations

import hashlib
import math
from functools import lru_cache

from trimaran.storage.operations.receive import Delivery
from trimaran.storage.settings import MINUTE_MS

SWITCH_DELAY_MS = 5 * MINUTE_MS
"""Time for all gateways to learn of the upgrade, and for requests that began before that to finish."""

_VARIANT = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
"""Maps a hexadecimal digit to one that has the variant bits of a UUID."""


class MessageIds:
    """Derives message ids. `upgraded_ms` is that of `AwsState`, or None while the cluster is at level 7."""

    def __init__(self, upgraded_ms: int | None) -> None:
        self._switch_ms = math.inf if upgraded_ms is None else upgraded_ms and upgraded_ms + SWITCH_DELAY_MS

    def of(self, queue: str, message_id: int, sent_ms: int) -> str:
        """Return the id of a message."""
        if sent_ms < self._switch_ms:
            digits = f"{sent_ms & (1 << 48) - 1:012x}4{_legacy_queue_hash(queue):03x}{1 << 63 | message_id:016x}"
        else:
            digits = hashlib.blake2b(f"{queue} {message_id} {sent_ms}".encode(), digest_size=16).hexdigest()
        return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{_VARIANT[digits[16]]}{digits[17:20]}-{digits[20:]}"

    def of_delivery(self, queue: str, delivery: Delivery, position: int) -> str:
        """Return the id of a received message, which does not change when it is dead-lettered."""
        dead = None if delivery.about is None else delivery.about.dead
        if dead is None:
            return self.of(queue, delivery.message_id + position, delivery.sent_ms)
        return self.of(dead.queue, dead.message_id + position, dead.sent_ms)


@lru_cache(maxsize=1024)
def _legacy_queue_hash(queue: str) -> int:
    return int.from_bytes(hashlib.blake2b(queue.encode(), digest_size=2).digest()) & 0xFFF
