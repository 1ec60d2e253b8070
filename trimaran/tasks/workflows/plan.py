"""A workflow whose calls are encoded, and its translation into the requests that upload it."""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Any, Literal

import msgspec

from trimaran.tasks.signature import CallBody, write_body

ARGUMENT = "$step"
"""The argument that marks a call as a step."""
PART_NODES_MAX = 500
"""Maximum nodes in one request."""
PART_BYTES_MAX = 512 * 1024
"""Maximum size of one request, unless a single step is larger. Proxies commonly allow 1 MiB."""
LABEL_BYTES_MAX = 200
_ATTRIBUTE_FIELDS = ("attributes", "attribute_types")

Use = Literal["none", "argument", "result"]
"""Whether a result is discarded, is passed to a later step, or is part of the workflow's result."""


class StepInfo(msgspec.Struct, omit_defaults=True):
    """The value of `ARGUMENT`. `inputs` names the parameters that get the previous result."""

    use: Use = "none"
    inputs: list[str] = []


class Step(msgspec.Struct):
    """A task call, with its options in the format of the HTTP API."""

    queue: str
    call: CallBody
    options: dict[str, Any]
    inputs: list[str]
    signal: str = ""


class Group(msgspec.Struct):
    """Chains that run in parallel."""

    members: list[list[Step | Group]]
    allows_failures: bool


Chain = list[Step | Group]


class Plan(msgspec.Struct):
    """One run of a workflow. It belongs to the queue of its last step, and is labelled with its first step's task."""

    id: str
    chain: Chain
    queue: str
    name: str
    queues: set[str]
    allows_failures: bool
    total_bytes: int = 0
    """About the size of its messages."""
    signals: set[str] = set()
    has_chosen_id: bool = False

    @property
    def handle_id(self) -> str:
        """The id that `App.workflow` takes."""
        return self.id if self.has_chosen_id else f"{self.id}:{self.queue}"

    def uploads(self) -> Iterator[dict[str, Any]]:
        """Yield the bodies of the requests that upload it as a new workflow, in order."""
        fields = {"name": label(self.name)} | ({"fingerprint": self.fingerprint()} if self.has_chosen_id else {})
        return (part | fields for part in self.parts("result"))

    def fingerprint(self) -> str:
        """Return a hash of its steps. The cluster stores it, so a later release must compute the same.

        It omits the attributes, to which middleware may add the id of a web request, for example.
        """
        digest = blake2b(digest_size=16)
        for node in _nodes(self.chain, "result"):
            message = {name: value for name, value in node.get("message", {}).items() if name not in _ATTRIBUTE_FIELDS}
            digest.update(msgspec.json.encode(node | {"message": message}, order="deterministic"))
        return digest.hexdigest()

    def parts(self, use: Use) -> Iterator[dict[str, Any]]:
        """Yield its nodes in parts that each fit into a request. `use` applies to its result."""
        nodes = list[dict[str, Any]]()
        first = 0
        total = 0
        common = {"total_bytes": self.total_bytes}
        for node in _nodes(self.chain, use):
            size = len(msgspec.json.encode(node))
            if nodes and (len(nodes) == PART_NODES_MAX or total + size > PART_BYTES_MAX):
                yield common | {"first": first, "nodes": nodes}
                first += len(nodes)
                nodes = []
                total = 0
            nodes.append(node)
            total += size
        yield common | {"first": first, "nodes": nodes}


def needs_input(node: Step | Group) -> bool:
    """Whether a node takes the result of its predecessor."""
    waiting = [node]
    while waiting:
        if isinstance(node := waiting.pop(), Group):
            waiting += [member[0] for member in node.members]
        elif node.inputs:
            return True
    return False


def _nodes(chain: Chain, last_use: Use) -> Iterator[dict[str, Any]]:
    if len(chain) > 1:
        yield {"chain": _count(chain) - 1}
    for position, node in enumerate(chain, 1):
        use: Use = last_use if position == len(chain) else "argument" if needs_input(chain[position]) else "none"
        if isinstance(node, Group):
            yield {"group": sum(map(_count, node.members)), "allow_failures": node.allows_failures}
            for member in node.members:
                yield from _nodes(member, use)
        else:
            info = msgspec.Raw(msgspec.json.encode(StepInfo(use, node.inputs)))
            call = msgspec.structs.replace(node.call, arguments=(node.call.arguments or {}) | {ARGUMENT: info})
            step = {"queue": node.queue, "name": label(call.task), "message": node.options | {"body": write_body(call)}}
            yield step | {"signal": node.signal} if node.signal else step


def _count(chain: Chain) -> int:
    """Count the nodes that `_nodes` yields."""
    inner = [_count(member) for node in chain if isinstance(node, Group) for member in node.members]
    header = 1 if len(chain) > 1 else 0  # `_nodes` puts an extra "chain" node before a chain of two or more nodes.
    return header + len(chain) + sum(inner)


def label(name: str) -> str:
    """Return a task's name as the cluster stores it with a step."""
    return name.encode()[:LABEL_BYTES_MAX].decode(errors="ignore")
