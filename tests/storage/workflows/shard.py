"""A shard with a manually stepped clock, for the tests of workflows."""

from hashlib import sha256

from msgspec.structs import replace

from tests.storage.harness import at_level, tick
from tests.storage.model.invariants import check_records, timers_of
from tests.storage.model.workflows import Result, Tree
from trimaran.storage import keys
from trimaran.storage.block import encode_block, messages_in
from trimaran.storage.database.memory_store import MemoryStore
from trimaran.storage.levels import LEVEL_MAX
from trimaran.storage.limits import TIMER_STEPS_MAX
from trimaran.storage.machine import apply
from trimaran.storage.operations.entry import encode_entry, encode_item
from trimaran.storage.operations.messages import GetMessage
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.operations.receive import Receive
from trimaran.storage.operations.refusals import Refused
from trimaran.storage.operations.settle import Claim
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.operations.workflows.commands import CompleteStep, ContinueMessage, PlannedNode, UploadWorkflow
from trimaran.storage.operations.workflows.queries import GetWorkflow
from trimaran.storage.queries.answer import answer
from trimaran.storage.records.workflows import DIGEST_BYTES, StepDetails
from trimaran.storage.settings import DAY_MS, QueueSettings

UPLOAD_TIMEOUT_MS = 5000


def block_of(*bodies: bytes) -> bytes:
    return encode_block([(body, b"") for body in bodies])


def _planned(node: Tree) -> PlannedNode:
    details = StepDetails(node.arguments, node.signal) if node.arguments or node.signal else None
    place = node.kind, len(node.nodes()) - 1, node.allows_failures
    return PlannedNode(*place, node.queue, node.name, node.options, details)


def upload_of(root: Tree, name="w", queue="q", first=0, count=1000) -> tuple[UploadWorkflow, bytes]:
    """Return the operation that uploads a part of a tree, and its block."""
    nodes = root.nodes()[first : first + count]
    planned = list(map(_planned, nodes))
    block = block_of(*(node.body for node in nodes if node.kind == "step"))
    digests = b"".join(sha256(repr(node.content()).encode()).digest()[:DIGEST_BYTES] for node in nodes)
    return UploadWorkflow(queue, name, first, planned, UPLOAD_TIMEOUT_MS, digests=digests), block


def continuation_of(root: Tree, claim: Claim, queue="q", first=0, count=1000) -> tuple[ContinueMessage, bytes]:
    """Return the operation that uploads a part of a message's continuation, and its block."""
    part, block = upload_of(root, first=first, count=count)
    return ContinueMessage(queue, claim.message_id, claim.token, first, part.nodes, UPLOAD_TIMEOUT_MS, "job"), block


class Shard:
    def __init__(self, store=None, now_ms=1_000_000, level=LEVEL_MAX):
        self.store, self.now_ms = at_level(store or MemoryStore(), level), now_ms

    def apply(self, items):
        index, payload = self.store.last_index + 1, encode_entry(self.now_ms, items)
        with tick(self.store):
            self.store.append(index, 1, payload)
            applied = apply(self.store, index, payload).applied
            self.store.set_applied(index, 1)
        return [each.outcome for each in applied]

    def do(self, operation, block=b""):
        return self.apply([encode_item(0, 0, operation, block)])[0]

    def ask(self, query):
        return answer(self.store, query)[0]

    def queue(self, name="q", **settings):
        self.do(PutQueue(name, QueueSettings(**settings)))

    def run_timers(self, after_ms=0):
        self.now_ms += after_ms
        assert any(not self.do(RunTimers(TIMER_STEPS_MAX)).steps for _ in range(1000))

    def receive(self, queue="q", count=100, **options):
        token = self.store.last_index + 1
        received = self.do(Receive(queue, count, 0, token, **options))
        deliveries = [] if isinstance(received, Refused) else received.deliveries
        return [Claim(token, each.message_id, each.count) for each in deliveries]

    def complete(self, queue, claim, value=None):
        operation = CompleteStep(queue, claim.message_id, claim.token, value is not None)
        return self.do(operation, b"" if value is None else block_of(value))

    def status(self, name="w", queue="q"):
        found = self.ask(GetWorkflow(queue, name))
        return found.code if isinstance(found, Refused) else found.workflow.status

    def body(self, queue, message_id):
        return bytes(next(messages_in(answer(self.store, GetMessage(queue, message_id))[1], 1)).body)

    def read(self, query) -> Result:
        """Return all pages of a result."""
        page, block = answer(self.store, query)
        values = messages_in(block, sum(item.has_value for item in page.items))
        items = [
            bytes(next(values).body) if item.has_value else "failed" if item.failure else item.members
            for item in page.items
        ]
        for position, signal in page.signals.items():
            items[position] = signal
        return items if page.resume is None else items + self.read(replace(query, start=page.resume))

    def check_nothing_remains(self):
        """Let all messages expire, and check that the workflows have left nothing behind."""
        for _ in range(30):
            self.run_timers(15 * DAY_MS)
        check_records(self.store)
        assert not [key for prefix in (b"C", keys.CHUNKS, keys.ENTRIES) for key, _ in self.store.scan(prefix)]
        assert not timers_of(self.store)
