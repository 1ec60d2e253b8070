"""The naive model of a workflow: a tree whose state is computed, by recursion, from the events of its messages.

The rules of queues have their own model, so this one takes those events as its input. A continuation takes its step's
place in the tree.
"""

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field

from trimaran.storage.options import Options

Value = bytes | tuple[str, str] | None
"""The result of a step. That of a signal is its name and its value."""
Result = list[Value | int | str]
"""In pre-order: the value of a step, the size of a group, or "failed"."""


@dataclass(eq=False)
class Tree:
    """A step, a chain, a group, or a step that has `continued` as its only member."""

    kind: str
    members: list[Tree] = field(default_factory=list)
    allows_failures: bool = False
    queue: str = ""
    body: bytes = b""
    options: Options | None = None
    name: str = ""
    arguments: str = ""
    signal: str = ""
    state: str = "waiting"
    value: Value = None
    has_input: bool = True
    incomplete: dict[int, Tree] = field(default_factory=dict)
    """The nodes that a run of this step has uploaded of a continuation, by number."""

    def nodes(self) -> list[Tree]:
        return [self, *(node for member in self.members for node in member.nodes())]

    def content(self) -> tuple[object, ...]:
        return self.kind, len(self.nodes()), self.allows_failures, self.queue, self.body, self.options, self.signal

    def outcome(self) -> str | None:
        """Return "succeeded" or "failed", or None until it has ended."""
        if self.kind == "step":
            return self.state if self.state in ("succeeded", "failed") else None
        outcomes = [member.outcome() for member in self.members]
        if self.kind != "group":
            return next((each for each in outcomes if each != "succeeded"), "succeeded")
        if None in outcomes:
            return None
        return "failed" if "failed" in outcomes and not self.allows_failures else "succeeded"

    def result(self) -> Result:
        if self.outcome() == "failed":
            return ["failed"]
        if self.kind == "group":
            return [len(self.members), *(item for member in self.members for item in member.result())]
        return self.members[-1].result() if self.members else [self.value]

    def sources(self, given: Tree | None = None) -> Iterator[tuple[Tree, Tree | None]]:
        """Yield each step whose predecessors have succeeded, with the node whose result is its input."""
        if self.kind == "step":
            yield self, given if self.has_input else None
        for member in self.members:
            yield from member.sources(given if self.has_input else None)
            if self.kind == "chain":
                if member.outcome() != "succeeded":
                    return
                given = member


def step(queue: str = "q", body: bytes = b"body", options: Options | None = None, **labels: str) -> Tree:
    return Tree("step", queue=queue, body=body, options=options, **labels)


def wait(signal: str, timeout_ms: int = 10**9, queue: str = "q") -> Tree:
    return step(queue, b"timed out", Options(delay_ms=timeout_ms), signal=signal)


def chain(*members: Tree) -> Tree:
    return Tree("chain", list(members))


def group(*members: Tree, allows_failures: bool = False) -> Tree:
    return Tree("group", list(members), allows_failures)


class NaiveWorkflow:
    """A workflow that belongs to `queue`. For a job that continues, `root` is that job, and nothing is uploaded."""

    def __init__(self, queue: str, root: Tree) -> None:
        self.queue, self.root, self.planned = queue, root, deepcopy(root)
        self.nodes = dict(enumerate(root.nodes()))
        """Every node that has ever had a number."""
        self.size, self.uploaded, self.is_cancelled = len(self.nodes), 0, False
        self.signals: dict[str, str] = {}
        self.waits: dict[str, Tree | None] = {}
        """The first step that has waited for each signal; None once it has continued."""
        self._ending: str | None = None

    @property
    def is_uploaded(self) -> bool:
        return self.uploaded == len(self.planned.nodes())

    @property
    def is_finished(self) -> bool:
        return self.is_cancelled or (self.is_uploaded and self.root.outcome() is not None)

    @property
    def status(self) -> str:
        if self._ending or self.is_finished:
            return self._ending or "succeeded"
        if not self.is_uploaded:
            return "uploading"
        return "failed" if any(node.state == "dead" for node in self.root.nodes()) else "running"

    def conflicts_with(self, nodes: list[Tree], first: int) -> bool:
        """Whether an upload of these nodes, from number `first` on, belongs to another workflow."""
        pairs = zip(self.planned.nodes()[first : self.uploaded], nodes, strict=False)
        return any(own.content() != other.content() for own, other in pairs)

    def due_steps(self) -> list[Tree]:
        """Return the steps that only a full or missing queue may hold back."""
        return [each for each, _ in self.root.sources() if each.state == "waiting" and self.is_uploaded]

    def steps(self) -> dict[int, tuple[Tree, str]]:
        """Return the stored steps and their states by number, when no timer is due."""
        due, idle = self.due_steps(), "cancelled" if self.is_finished else "waiting"
        stored = self.root.nodes()[: None if self.is_uploaded else self.uploaded or 1]
        stored += [each for host in stored for each in host.incomplete.values()]
        return {
            number: (node, "blocked" if node in due else idle if node.state == "waiting" else node.state)
            for number, node in self.nodes.items()
            if node in stored and node.kind in ("step", "continued")
        }

    def cancel(self) -> None:
        self.is_cancelled, self._ending = True, self._ending or "cancelled"
        for node in self.root.nodes():
            node.state = node.state if node.state in ("succeeded", "failed") else "cancelled"

    def continue_step(self, host: Tree, root: Tree, first: int, count: int) -> None:
        """Store a part of a continuation. With its last part, it takes the place of `host`."""
        nodes = root.nodes()
        if root.kind != "step":
            start = min(host.incomplete) if first else self.size
            self.size = max(self.size, start + len(nodes))
            host.incomplete = dict(enumerate(nodes[: first + count], start))
            self.nodes |= host.incomplete
            if len(host.incomplete) < len(nodes):
                return
        self.uploaded = len(self.planned.nodes())
        self.waits = {name: None if node is host else node for name, node in self.waits.items()}
        if root.kind == "step":
            vars(host).update(vars(root))
        else:
            host.kind, host.members, host.state, host.incomplete = "continued", [root], "succeeded", {}
        host.has_input = False

    def is_waiting(self, name: str, is_delayed: bool) -> bool:
        """Whether a signal would complete a step. `is_delayed`: its message is delayed, and was never delivered."""
        node = self.waits.get(name)
        return node is not None and (node.state == "waiting" or (node.state == "active" and is_delayed))

    def signal(self, name: str, value: str) -> None:
        self.signals[name] = value
        if (node := self.waits.get(name)) is not None:
            self._end(node, "succeeded", (name, value))

    def observe(self, number: int, event: str, value: bytes | None) -> None:
        """Apply an event of a step: due, or of its message: sent, active, dead, acked, expired or cancelled."""
        node = self.nodes[number]
        if event in ("due", "sent"):
            assert node in self.due_steps(), "a step is enqueued once, after its predecessors"
        if event == "sent":
            node.state = "active"
        elif event == "due" and node.signal in self.waits:
            self._fail(node, "failed")
        elif event == "due" and node.signal:
            self.waits[node.signal] = node
            if node.signal in self.signals:
                self.signal(node.signal, self.signals[node.signal])
        elif node.state not in ("active", "dead"):
            return
        elif event == "acked":
            self._end(node, "succeeded", value)
        elif event == "active" or (event == "dead" and not self._is_tolerated(node)):
            node.state = event
        else:
            self._fail(node, "failed" if node.state == "dead" else event)

    def _is_tolerated(self, node: Tree) -> bool:
        return any(each.allows_failures and node in each.nodes() for each in self.root.nodes())

    def _fail(self, node: Tree, ending: str) -> None:
        if not self._is_tolerated(node):
            self._ending = self._ending or ending
        self._end(node, "failed")

    def _end(self, node: Tree, state: str, value: Value = None) -> None:
        node.state, node.value, node.incomplete = state, value, {}
