"""Holds back acknowledgements and votes until the tick that produced them is durable.

Messages that promise nothing about durability are *urgent* and are sent immediately (`cluster.raft.messages`). The
buffer also collects outcomes, so that each gateway gets those of one tick in a single frame.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.network.wire import FRAME_BYTES_MAX, MemberChangeResponse
from trimaran.cluster.raft.messages import Message
from trimaran.storage.dates import Calendar
from trimaran.storage.operations.entry import ITEM_HEADER, Outcome, encode_outcome


class SendBuffer:
    """Holds the output of a tick until the caller has committed the tick and calls `release`."""

    def __init__(
        self,
        post: Callable[[str, Message], None],
        answer: Callable[[object, list[bytes]], None],
        answer_change: Callable[[object, MemberChangeResponse], None],
    ) -> None:
        """`post` sends a message to a replica. `answer` sends a gateway a frame of outcomes, and `answer_change` the
        result of a membership change.
        """
        self._post = post
        self._answer = answer
        self._answer_change = answer_change
        self._messages: list[tuple[str, Message]] = []
        self._answers: dict[object, list[tuple[bytes, bytes, bytes]]] = {}
        self._changes: list[tuple[object, MemberChangeResponse]] = []
        self.calendar = Calendar()
        """The applied calendar. Outcomes leave with dates instead of cluster times."""
        self.answer_bytes = 0
        """Total size of the outcomes that are waiting to be sent."""

    def send(self, node: str, message: Message) -> None:
        """Send a message to another replica: immediately if it is urgent, otherwise at the next `release`."""
        if message.urgent:
            self._post(node, message)
        else:
            self._messages.append((node, message))

    def reply(self, request: GatewayRequest, outcome: Outcome, block: bytes = b"", encoded: bytes = b"") -> None:
        """Queue the outcome of a request, with its block of messages. `encoded` saves encoding it again."""
        if self.calendar.steps:
            encoded = encode_outcome(self.calendar.convert(outcome))
        encoded = encoded or encode_outcome(outcome)
        header = ITEM_HEADER.pack(request.session, request.seq, len(encoded), len(block))
        self._answers.setdefault(request.gateway, []).append((header, encoded, block))
        self.answer_bytes += len(encoded) + len(block)

    def reply_to_changes(self, answers: Iterable[tuple[object, MemberChangeResponse]]) -> None:
        """Queue the responses to membership changes."""
        self._changes.extend(answers)

    def release(self) -> None:
        """Send the messages that were held back. Call this once the tick is durable."""
        messages, self._messages = self._messages, []
        for node, message in messages:
            self._post(node, message)
        changes, self._changes = self._changes, []
        for gateway, answer in changes:
            self._answer_change(gateway, answer)

    @property
    def has_outcomes(self) -> bool:
        """Whether any outcomes are waiting for `release_outcomes`."""
        return bool(self._answers)

    def release_outcomes(self) -> None:
        """Send the queued outcomes. They reflect only committed entries, which are durable on a majority."""
        if not self._answers:
            return
        answers, self._answers = self._answers, {}
        self.answer_bytes = 0
        for gateway, items in answers.items():
            frame: list[bytes] = []
            size = 0
            for item in items:
                item_bytes = sum(map(len, item))
                if frame and size + item_bytes > FRAME_BYTES_MAX // 2:
                    self._answer(gateway, frame)
                    frame = []
                    size = 0
                frame.extend(item)
                size += item_bytes
            self._answer(gateway, frame)
