"""The outbox: holds acknowledgements and votes back until the tick in which they were given is durable.

Only messages that promise nothing are urgent, and leave at once (`cluster.raft.messages`). Outcomes are gathered
here, too, so that each gateway gets those of a tick in one frame.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from trimaran.cluster.leader.dispatcher import GatewayRequest
from trimaran.cluster.network.wire import FRAME_BYTES_MAX, MemberChangeResponse
from trimaran.cluster.raft.messages import Message
from trimaran.storage.operations.entry import ITEM_HEADER, Outcome, encode_outcome


class Outbox:
    """Holds what was said in a tick until its caller has committed it, and calls `release`."""

    def __init__(
        self,
        post: Callable[[str, Message], None],
        answer: Callable[[object, list[bytes]], None],
        tell: Callable[[object, MemberChangeResponse], None],
    ) -> None:
        """`post` to replicas, `answer` gateways (by parts of frames), `tell` them what became of a membership."""
        self._post, self._answer, self._tell = post, answer, tell
        self._messages: list[tuple[str, Message]] = []
        self._answers: dict[object, list[tuple[bytes, bytes, bytes]]] = {}
        self._changes: list[tuple[object, MemberChangeResponse]] = []
        self.answer_bytes = 0
        """Bytes of the answers that wait."""

    def send(self, node: str, message: Message) -> None:
        """Send a message to another replica: at once if it is urgent, else with `release`."""
        if message.urgent:
            self._post(node, message)
        else:
            self._messages.append((node, message))

    def reply(self, request: GatewayRequest, outcome: Outcome) -> None:
        """Answer a request."""
        self.reply_encoded(request, encode_outcome(outcome), b"")

    def reply_encoded(self, request: GatewayRequest, outcome: bytes, block: bytes) -> None:
        """Answer a request, with the messages that belong to its outcome."""
        header = ITEM_HEADER.pack(request.session, request.seq, len(outcome), len(block))
        self._answers.setdefault(request.gateway, []).append((header, outcome, block))
        self.answer_bytes += len(outcome) + len(block)

    def reply_to_changes(self, answers: Iterable[tuple[object, MemberChangeResponse]]) -> None:
        """Answer those who asked for changes of the members."""
        self._changes.extend(answers)

    def release(self) -> None:
        """Send what makes a promise: the tick is durable."""
        messages, self._messages = self._messages, []
        for node, message in messages:
            self._post(node, message)
        changes, self._changes = self._changes, []
        for gateway, answer in changes:
            self._tell(gateway, answer)

    @property
    def has_outcomes(self) -> bool:
        """Whether outcomes wait for `release_outcomes`."""
        return bool(self._answers)

    def release_outcomes(self) -> None:
        """Send the outcomes of requests. They tell of committed entries only, which a majority has on its disks."""
        if not self._answers:
            return
        answers, self._answers, self.answer_bytes = self._answers, {}, 0
        for gateway, items in answers.items():
            frame: list[bytes] = []
            size = 0
            for item in items:
                item_bytes = sum(map(len, item))
                if frame and size + item_bytes > FRAME_BYTES_MAX // 2:
                    self._answer(gateway, frame)
                    frame, size = [], 0
                frame.extend(item)
                size += item_bytes
            self._answer(gateway, frame)
