"""Dead letters, evictions and moves in the naive model."""

from typing import TYPE_CHECKING

from tests.storage.model.state import Message, Queue, rank
from trimaran.storage import limits
from trimaran.storage.options import Options
from trimaran.storage.records import DEAD, DeadLetterInfo
from trimaran.storage.rules.dead_letters import EXPIRED, OVERFLOW

if TYPE_CHECKING:
    from tests.storage.model.naive import Naive


def expired_before(message: Message) -> int:
    """Return how many times in a row the message was moved on expiry without a delivery in between."""
    return 0 if message.dead is None or message.redriven or message.attempts else message.dead.expired


def oldest_ready(queue: Queue, count: int, size: int) -> list[Message]:
    """Return the oldest ready messages that amount to `count` messages and `size` bytes, or else all ready ones."""
    found: list[Message] = []
    for message in queue.messages:
        if message.state == "ready" and (len(found) < count or sum(each.bytes for each in found) < size):
            found.append(message)
    return found


class DeadLetters:
    def __init__(self, naive: Naive) -> None:
        self._naive = naive

    def keep(self, queue: Queue, message: Message, why: str, traceback: str = "") -> None:
        message.traceback = traceback
        message.due_ms, message.dead, message.redriven = DEAD, self.info(queue, message, why), 0
        queue.counts.given_up += 1
        self._naive.given_up += 1
        self._naive.touched(queue, message)

    def info(self, queue: Queue, message: Message, why: str) -> DeadLetterInfo:
        delivered = (self._naive.name_of(queue), message.message_id, why, message.attempts, message.consumer)
        times = message.sent_ms, message.first_ms, message.last_ms, self._naive.now_ms
        return DeadLetterInfo(*delivered, *times, expired_before(message) + 1 if why == EXPIRED else 0)

    def destination(self, queue: Queue, sizes: list[int], sources: tuple[Queue, ...] = ()) -> Queue | None:
        destination = self._naive.queues.get(queue.settings.dead_letter_queue or "")
        if destination is None or destination.settings.fifo != queue.settings.fifo:
            return None
        return destination if self.can_take(destination, sizes, (*sources, queue)) else None

    def can_take(self, queue: Queue, sizes: list[int], sources: tuple[Queue, ...]) -> bool:
        """From level 14 on, a full queue takes dead letters if it can evict older messages."""
        settings = queue.settings
        if any(queue is source for source in sources):
            return False
        if queue.has_capacity(len(sizes), sum(sizes)):
            return True
        if self._naive.level < 14 or settings.overflow == "reject" or 0 < settings.bytes_max < max(sizes):
            return False
        if not queue.count("ready") and not queue.has_capacity(1, max(sizes)):
            return False
        excess = [0] * queue.excess(0)
        return settings.overflow == "drop_oldest" or self.destination(queue, sizes + excess, sources) is not None

    def move(self, queue: Queue, message: Message, why: str, is_final: bool = False, traceback: str = "") -> bool:
        """Move a message to the dead-letter queue, if that can accept it."""
        destination = self.destination(queue, [message.bytes])
        if destination is None or (destination.settings.fifo and not message.options.group):
            return False
        message.traceback = traceback
        moved = self.give_up(queue, message, destination, why)
        if self._naive.level >= 8 and message.receipt and not is_final:
            queue.forwards[message.message_id] = message.receipt, moved, self._naive.now_ms + limits.LATE_ACK_MS
        return True

    def give_up(
        self, queue: Queue, message: Message, destination: Queue, why: str, sources: tuple[Queue, ...] = ()
    ) -> Message:
        queue.counts.given_up += 1
        self._naive.given_up += 1
        excess, bytes_max = destination.excess(1), destination.settings.bytes_max
        moved = self.transfer(queue, message, destination, self.info(queue, message, why), why=why)
        if self._naive.level >= 14 and destination.settings.overflow != "reject":
            leaving = oldest_ready(destination, excess, bytes_max and destination.bytes - bytes_max)
            self.evict(destination, leaving, (*sources, queue))
        return moved

    def evict(self, queue: Queue, leaving: list[Message], sources: tuple[Queue, ...] = ()) -> bool:
        """Evict all of these messages, or none."""
        if queue.settings.overflow == "drop_oldest" or not leaving:
            for message in leaving:
                queue.counts.dropped += 1
                self._naive.remove(queue, message, "dropped")
            return True
        destination = self.destination(queue, [message.bytes for message in leaving], sources)
        for message in leaving if destination else ():
            message.traceback = ""
            moved = self.give_up(queue, message, destination, OVERFLOW, sources)
            if self._naive.level >= 8 and message.receipt:
                queue.forwards[message.message_id] = message.receipt, moved, self._naive.now_ms + limits.LATE_ACK_MS
        return destination is not None

    def transfer(
        self,
        queue: Queue,
        message: Message,
        destination: Queue,
        dead: DeadLetterInfo | None,
        due_ms: int = 0,
        why: str = "",
    ) -> Message:
        naive, old = self._naive, message.options
        ranked = 0 if destination.settings.groups else old.priority
        kept = Options(
            old.priority if naive.level >= 14 else ranked,
            old.group,
            old.key,
            dedup_id=old.dedup_id,
            schedule=old.schedule,
            occurrence_ms=old.occurrence_ms,
            producer=old.producer,
        )
        moved = Message(destination.next_id, message.content, naive.now_ms, kept, due_ms=due_ms, dead=dead)
        if naive.level >= 14 and message.state == "delayed" and not message.attempts and not message.ready_ms:
            moved.due_ms, moved.date = message.due_ms, message.date
        naive.lifetimes.moved(queue, message, moved)
        if naive.level >= 10:
            moved.origin = message.origin_in(naive.name_of(queue))
        moved.topic, moved.publish_id = message.topic, message.publish_id
        moved.traceback, moved.sender = message.traceback, message.sender
        moved.rank = rank(destination.settings, ranked, naive.now_ms)
        if destination.is_done and (dead is None or dead.queue != naive.name_of(destination)):
            destination.begin_batch()
        naive.arrive(destination, moved, "moved_in")
        naive.links.join(naive.name_of(queue), naive.name_of(destination))
        destination.activity.use(naive.now_ms)
        naive.remove(queue, message, "moved", why)
        return moved
