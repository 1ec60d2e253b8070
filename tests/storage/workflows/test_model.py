"""Random workflows, mixed with the operations that move or remove messages, compared with the naive model."""

from collections import Counter
from copy import deepcopy
from random import Random

import pytest
from msgspec.structs import replace

from tests.storage.model.invariants import check_records
from tests.storage.model.workflows import NaiveWorkflow, chain, group, step, wait
from tests.storage.workflows.shard import UPLOAD_TIMEOUT_MS, Shard, block_of, continuation_of, upload_of
from trimaran.storage import keys, records
from trimaran.storage.block import ROW_BYTES
from trimaran.storage.filters.budget import Budget
from trimaran.storage.filters.indexer import Indexer
from trimaran.storage.levels import LEVEL_MAX, PIPELINES_LEVEL, read_level
from trimaran.storage.limits import WORKFLOW_BLOCKED_CHECK_MS
from trimaran.storage.lookup import find_message, find_queue, state_of
from trimaran.storage.operations.backup import MarkRestored, ResumeCluster
from trimaran.storage.operations.command import Done
from trimaran.storage.operations.entry import encode_item
from trimaran.storage.operations.filter_indexes import StepIndexing
from trimaran.storage.operations.levels import RaiseLevel
from trimaran.storage.operations.messages import AwaitCompletion, CancelMessage, ChangeMessage
from trimaran.storage.operations.queues import DeleteQueue, PurgeQueue
from trimaran.storage.operations.quotas import DeleteQuota, PutQuota
from trimaran.storage.operations.redrive import RetryDeadLetter, StartRedrive, StepRedrive
from trimaran.storage.operations.refusals import (
    GROUP_REQUIRED,
    MALFORMED,
    QUEUE_NOT_FOUND,
    QUOTA_EXCEEDED,
    RESULT_FORBIDDEN,
    SIGNAL_CONFLICT,
    SIGNAL_TOO_LATE,
    STALE_RECEIPT,
    WORKFLOW_CANCELLED,
    WORKFLOW_EXISTS,
    WORKFLOW_INVALID,
    WORKFLOW_NOT_FOUND,
    Refused,
    WorkflowFault,
)
from trimaran.storage.operations.send import Send
from trimaran.storage.operations.settle import Ack, Claim, Extend, Nack
from trimaran.storage.operations.timers import RunTimers
from trimaran.storage.operations.transactions import Transaction
from trimaran.storage.operations.workflows.commands import (
    CancelJob,
    CancelWorkflow,
    CompleteStep,
    ContinueMessage,
    MessageContinued,
    SendSignal,
    SignalSent,
    UploadRepeated,
    UploadWorkflow,
)
from trimaran.storage.operations.workflows.queries import (
    FindWorkflow,
    GetWorkflow,
    ListSteps,
    ListWorkflows,
    ReadStepInput,
    ReadWorkflowResult,
)
from trimaran.storage.options import Options, Run
from trimaran.storage.queries import redrive, workflow_results
from trimaran.storage.queries import workflows as workflow_queries
from trimaran.storage.records.workflows import NodeState, Phase
from trimaran.storage.rules.redrive import is_dead_letter
from trimaran.storage.rules.workflows import enqueuing, progress
from trimaran.storage.work import history
from trimaran.storage.work.chunks import OpenChunk
from trimaran.storage.work.unit_of_work import UnitOfWork
from trimaran.storage.work.workflows import find_record

QUEUES = ("a", "b", "c", "dead")
SIGNALS = ("x", "y", "z")
IMITATOR = "imitator"
"""The producer of ordinary messages that have the key of a step."""


class Comparison(Shard):
    """Passes the events of messages on to the model. A second shard applies the same operations in larger entries."""

    def __init__(self, seed, monkeypatch):
        self.random = Random(seed)
        level = PIPELINES_LEVEL - 1 if seed % 3 == 0 else LEVEL_MAX
        super().__init__(now_ms=self.pick(1, 1_000_000), level=level)
        self.batched, self.items, self.events, self.claims = Shard(now_ms=self.now_ms, level=level), [], [], []
        self.extras, self.runs, self.run, self.uncounted, self.deleted = {}, {}, None, set(), set()
        monkeypatch.setattr(workflow_results, "PAGE_NODES_MAX", self.pick(1, 2, 500))
        monkeypatch.setattr(workflow_queries, "LIST_MAX", self.pick(3, 200))
        self.workflows, self.deadlines, self.fifo_share = {}, {}, self.pick(0, 0, 0.3, 1)
        for owner, name, spy in (
            (enqueuing, "send_stored", lambda _work, _queue, _chunk, options: self.note(options, "sent")),
            (progress, "_start", self.on_start),
            (OpenChunk, "update", self.on_update),
            (OpenChunk, "drop", self.on_drop),
            (UnitOfWork, "forget_chunk", self.on_forget),
        ):
            monkeypatch.setattr(owner, name, _preceded(getattr(owner, name), spy))
        for name in QUEUES:
            self.configure(name)

    def pick(self, *choices):
        return self.random.choice(choices)

    @property
    def has_pipelines(self):
        return read_level(self.store) >= PIPELINES_LEVEL

    # --- events ---

    def on_start(self, _work, workflow, node):
        if node.kind == "step":
            self.events.append((workflow.record.id, node.number, "due"))

    def note(self, extras, event):
        if _is_step(extras):
            _, name, number = extras.key.split("/")
            self.events.append((name, int(number), event))

    def on_update(self, chunk):
        for segment in chunk.segments:
            is_dead = segment.due_ms == records.DEAD or is_dead_letter(chunk.queue, segment)
            self.note(chunk.record.extras, "dead" if is_dead else "active")

    def on_drop(self, chunk, segment, event):
        if event == history.ACKED:
            is_consumed = segment.attempts and segment.due_ms != records.DEAD and is_dead_letter(chunk.queue, segment)
            self.note(chunk.record.extras, "consumed" if is_consumed else "acked")
        elif event != history.MOVED:
            self.note(chunk.record.extras, "expired" if event == history.EXPIRED else "cancelled")

    def on_forget(self, _work, _number, _chunk_id, chunk):
        if chunk.segments:
            self.note(chunk.extras, "cancelled")

    def do(self, operation, block=b""):
        if self.batched.now_ms != self.now_ms:
            self.batched.apply(self.items)
            _lead(self.batched)
            check_records(self.batched.store)
            self.batched.now_ms, self.items = self.now_ms, []
        if not isinstance(operation, StepRedrive | StepIndexing):  # these depend on the state of their shard
            self.items.append(encode_item(0, 0, operation, block))
        self.events.clear()
        outcome = super().do(operation, block)
        assert outcome != Refused(MALFORMED), operation
        if not isinstance(outcome, Refused):
            self.follow(operation, block)
        return outcome

    def follow(self, operation, block):
        match operation:
            case UploadWorkflow(workflow=name) if not self.workflows[name].is_cancelled:
                if operation.first == self.workflows[name].uploaded:
                    self.workflows[name].uploaded += len(operation.nodes)
                    self.deadlines[name] = self.now_ms + UPLOAD_TIMEOUT_MS
            case ContinueMessage():
                self.follow_continuation(operation, *self.run)
            case SendSignal(workflow=name):
                self.workflows[name].signal(operation.signal, operation.value)
            case CancelWorkflow(workflow=name):
                self.follow_cancellation(name)
            case CancelJob(queue=queue, message_id=message_id) if f"{queue}.{message_id}" in self.workflows:
                self.follow_cancellation(f"{queue}.{message_id}")
            case DeleteQueue(queue=queue):
                for name in [name for name, each in self.workflows.items() if each.queue == queue]:
                    assert self.status(name, queue) == WORKFLOW_NOT_FOUND
                    del self.workflows[name]
                    self.deleted.add(name)
        completes = isinstance(operation, CompleteStep)
        meanings = {"consumed": "acked" if completes else "cancelled"}
        value = block[ROW_BYTES:] if completes and block else None
        for name, number, event in self.events:
            if name in self.workflows or event in ("due", "sent"):
                self.workflows[name].observe(number, meanings.get(event, event), value)
        for name, model in list(self.workflows.items()):
            if (status := self.status(name, model.queue)) == WORKFLOW_NOT_FOUND:
                assert isinstance(operation, RunTimers)
                assert model.is_finished or (not model.is_uploaded and self.deadlines[name] <= self.now_ms)
                del self.workflows[name]
            else:
                assert status == model.status or (status, model.status) == ("running", "succeeded")

    def follow_continuation(self, operation, name, host, root):
        if name not in self.workflows:
            self.workflows[name] = NaiveWorkflow(operation.queue, host)
        self.deadlines[name] = self.now_ms + UPLOAD_TIMEOUT_MS
        if operation.first + len(operation.nodes) == len(root.nodes()) and self.workflows[name].is_uploaded:
            # The ack of the host is not its end.
            self.events.remove(next(each for each in self.events if each[2] in ("acked", "consumed")))
        self.workflows[name].continue_step(host, root, operation.first, len(operation.nodes))

    def follow_cancellation(self, name):
        """A cancellation may overtake an end that has not reached the root."""
        model = self.workflows[name]
        if not model.is_finished or self.record(name).is_cancelled:
            model.cancel()

    # --- comparisons ---

    def record(self, name):
        return self.ask(GetWorkflow(self.workflows[name].queue, name)).workflow

    def pages(self, query, field):
        page = self.ask(query)
        rest = [] if page.resume is None else self.pages(replace(query, start=page.resume), field)
        return getattr(page, field) + rest

    def is_delayed(self, name, node):
        """Whether the message of a step is delayed, and was never delivered."""
        nodes = self.workflows[name].nodes
        for queue, message_id, extras in self.messages():
            if _step_of(extras)[0] == name and nodes[_step_of(extras)[1]] is node:
                segment = find_message(self.store, find_queue(self.store, queue), message_id)[2]
                return state_of(segment) == "delayed" and not segment.attempts
        return False

    def is_waiting(self, name, signal):
        model = self.workflows[name]
        return model.is_waiting(signal, self.is_delayed(name, model.waits.get(signal)))

    def messages(self):
        queues = filter(None, (find_queue(self.store, name) for name in QUEUES))
        return [
            (queue.name, keys.read_u64(key[5:]), records.decode_chunk(value).extras)
            for queue in queues
            for key, value in self.store.scan(keys.chunk_prefix(queue.number))
        ]

    def compare(self):
        self.run_timers()
        check_records(self.store)
        for name, model in self.workflows.items():
            info = self.ask(GetWorkflow(model.queue, name))
            assert (info.workflow.status, info.workflow.phase > Phase.RUNNING) == (model.status, model.is_finished)
            self.compare_steps(name, model, info)
            self.compare_signals(name, model, info)
            assert set(info.blocking) == {each.queue for each in model.due_steps()}
            assert info.workflow in self.pages(ListWorkflows(model.queue, 3, model.status), "workflows")
            if self.has_pipelines:
                assert self.ask(FindWorkflow(name)).workflows == [info.workflow]
            if "." in name:
                job = self.ask(AwaitCompletion(model.queue, int(name.split(".")[1])))
                assert job.workflow == (name if model.is_uploaded else "")
            if model.status == "succeeded":
                self.compare_result(ReadWorkflowResult(model.queue, name), model, model.root)
        for queue, message_id, extras in self.messages():
            query = ReadStepInput(queue, message_id)
            if not _is_step(extras) or extras.key.split("/")[1] not in self.workflows:
                assert isinstance(self.ask(query), Refused)
                continue
            _, name, number = extras.key.split("/")
            model = self.workflows[name]
            assert not model.is_cancelled
            assert self.body(queue, message_id) == model.nodes[int(number)].body
            if (source := dict(model.root.sources())[model.nodes[int(number)]]) is None:
                assert self.read(query) == []
            else:
                self.compare_result(query, model, source)

    def compare_result(self, query, model, node):
        """A start that the client has made up must reveal nothing outside the result."""
        result = node.result()
        assert self.read(query) == result
        made_up = self.read(replace(query, start=self.random.randint(-1, model.size)))
        assert made_up == result[len(result) - len(made_up) :]

    def compare_steps(self, name, model, info):
        expected = {number: (node.name, state) for number, (node, state) in model.steps().items()}
        listed = {
            node.number: (node.name, "succeeded" if node.kind == "continued" else node.state.name.lower())
            for node in self.pages(ListSteps(model.queue, name), "steps")
        }
        if model.is_cancelled:  # it keeps the abandoned steps that had not been discarded yet
            expected |= {number: (model.nodes[number].name, "cancelled") for number in listed.keys() - expected.keys()}
        assert listed == expected
        counts = Counter(expected.values())
        by_name = {each: [counts[each, state.name.lower()] for state in NodeState] for each, _ in counts}
        assert info.workflow.steps == [sum(each[state] for each in by_name.values()) for state in NodeState]
        assert info.counts == ({} if name in self.uncounted else by_name)
        if self.has_pipelines:
            for number, details in self.ask(ListSteps(model.queue, name)).details.items():
                assert (details.arguments, details.signal) == (
                    model.nodes[number].arguments,
                    model.nodes[number].signal,
                )

    def compare_signals(self, name, model, info):
        waits = [] if model.is_cancelled else model.waits
        expected = {each: "waiting" if self.is_waiting(name, each) else "timed_out" for each in waits}
        assert info.signals == expected | {
            each: "delivered" if each in model.waits else "kept" for each in model.signals
        }

    # --- actions ---

    def configure(self, name):
        existing = find_queue(self.store, name)
        fifo = existing.settings.fifo if existing else self.random.random() < self.fifo_share
        target = self.pick(None, *(each for each in ("dead", "dead", "a") if each != name))
        limit = self.pick({}, {}, {"messages_max": 2}, {"messages_max": 5}, {"bytes_max": 2000})
        moves = ["dead_letter"] if target else []
        self.queue(
            name,
            fifo=fifo,
            lease_ms=1000,
            attempts_max=self.pick(0, 1, 1, 3),
            dead_letter_queue=target,
            retention_ms=self.pick(60_000, 10**9),
            on_expiry=self.pick("drop", *moves),
            overflow=self.pick("reject", "drop_oldest", *moves) if limit and not fifo else "reject",
            history_ms=self.pick(0, 60_000),
            fair=self.pick(False, False, True),
            **limit,
        )

    def tree(self, depth):
        if not depth or self.random.random() < 0.25:
            options = Options(group=self.pick("g", "h"), delay_ms=self.pick(-1, -1, 300), ttl_ms=self.pick(0, 0, 1500))
            body = self.random.randbytes(self.pick(0, 4, 900))
            queue, arguments = self.pick(*QUEUES[:3]), self.pick("", "n=é") if self.has_pipelines else ""
            if self.has_pipelines and self.random.random() < 0.2:
                return wait(self.pick(*SIGNALS), self.pick(300, 3000, 10**9), queue)
            options = options if self.fifo_share else self.pick(None, options)
            return step(queue, body, options, name=self.pick("", "n", "nn"), arguments=arguments)
        members = [self.tree(depth - 1) for _ in range(self.pick(0, 1, 2, 2, 3, 4))]
        if members and self.pick(False, True):
            return chain(*members)
        return group(*members, allows_failures=self.pick(False, True))

    def upload(self, queue):
        incomplete = [name for name, each in self.workflows.items() if not each.is_uploaded and "." not in name]
        name = self.pick(f"w{self.store.last_index}", *incomplete)
        model = self.workflows.setdefault(name, NaiveWorkflow(queue, self.tree(self.pick(1, 2, 3))))
        if not self.has_pipelines:
            self.uncounted.add(name)
        first = model.uploaded
        part = upload_of(model.planned, name, model.queue, first, self.pick(1, 3, 100, 100))
        for _ in range(self.pick(1, 2)):
            is_duplicate = self.has_pipelines and (model.uploaded > first or model.is_cancelled)
            assert isinstance(self.do(*part), UploadRepeated) == is_duplicate
        if not model.uploaded:
            del self.workflows[name]
        else:
            self.upload_again(name, model)

    def upload_again(self, name, model):
        """Repeat any range of the stored nodes, perhaps after changing one node of the workflow."""
        root, first = deepcopy(model.planned), self.random.randrange(model.uploaded)
        self.pick(*root.nodes()).body += self.pick(b"", b"other")
        count = self.random.randint(1, model.uploaded - first)
        outcome = self.do(*upload_of(root, name, model.queue, first, count))
        assert (outcome == Refused(WORKFLOW_EXISTS)) == model.conflicts_with(root.nodes()[first:][:count], first)
        assert isinstance(outcome, (Refused, UploadRepeated)) or not self.has_pipelines

    def send(self, queue):
        count = self.pick(1, 3)
        runs = [Run(count, Options(group="g"))] if self.fifo_share else []
        self.do(Send(queue, count, runs), block_of(*[b"job"] * count))

    def is_valid(self, queue, claim):
        """Whether a receipt could still ack its message. The second ack undoes the first."""
        return self.do(Transaction([Ack(queue, [claim]), Ack(queue, [Claim(2**40, 1, 1)])])).step == 1

    def continue_message(self, _queue):
        """Upload the next part of a run's continuation, or begin another continuation."""
        if not self.claims or not self.has_pipelines:
            return
        queue, claim = receipt = self.pick(
            *self.pick(self.claims, self.claims[-2:], list(self.runs)[-3:] or self.claims)
        )
        root, first = self.runs.pop(receipt, None) or (self.tree(self.pick(0, 1, 2)), 0)
        if first and self.random.random() < 0.1:
            root, first = self.tree(2), 0
        name, number = _step_of(self.extras.get(receipt))
        if (host := self.workflows[name].nodes[number] if name in self.workflows else None) is None or (
            host.state not in ("active", "dead")
        ):
            name = f"{queue}.{claim.message_id}"
            host = self.workflows[name].root if first and name in self.workflows else step(name="job", state="active")
        if name in self.deleted:  # the steps of the deleted workflow could be mistaken for those of a new one
            return
        part = continuation_of(root, claim, queue, first, self.pick(1, 2, 3, 100))
        expected = self.refusals_of_continuation(receipt, name, host, first)
        if not expected and not first:
            host.incomplete = {}
            if name in self.workflows and not self.workflows[name].is_uploaded:
                del self.workflows[name]
        self.run, uploaded, size = (name, host, root), first + len(part[0].nodes), len(root.nodes())
        outcome = self.do(*part)
        if not isinstance(outcome, Refused):
            assert (expected, outcome) == (set(), MessageContinued(uploaded, size, name))
            assert self.is_valid(*receipt) == (uploaded < size)
            if uploaded < size:
                self.runs[receipt] = root, uploaded
                if (other := self.random.randrange(1, size)) != uploaded:
                    assert self.do(*continuation_of(root, claim, queue, other)).code == WORKFLOW_INVALID
        elif outcome.code == WORKFLOW_INVALID:
            assert outcome.detail.startswith(WorkflowFault.QUOTA.value)
        else:
            assert outcome.code in (expected or (QUEUE_NOT_FOUND, QUOTA_EXCEEDED, GROUP_REQUIRED))

    def rerun(self, queue):
        """Let a run that is uploading lose its lease, so that another one can begin."""
        if self.runs:
            queue, claim = self.pick(*list(self.runs)[-2:])
            self.do(Nack(queue, [claim], 0, unseen=self.pick(False, True)))
            self.lease(queue)

    def refusals_of_continuation(self, receipt, name, host, first):
        """Return the possible refusals, if the receipt or the workflow rules a part out."""
        if not self.is_valid(*receipt):
            return {STALE_RECEIPT, QUEUE_NOT_FOUND}
        extras, model = self.extras[receipt], self.workflows.get(name)
        named = extras and extras.key and find_record(self.store, extras.key.split("/")[1])
        if (named and named.is_cancelled) or (model and model.is_cancelled):
            return {WORKFLOW_CANCELLED}
        return {WORKFLOW_NOT_FOUND} if first and not host.incomplete else set()

    def signal(self, _queue):
        running = [(name, model) for name, model in self.workflows.items() if not model.is_finished]
        waits = [(name, node.signal) for name, model in running for node in model.nodes.values() if node.signal]
        if not self.workflows or not self.has_pipelines:
            return
        name, signal = self.pick((self.pick(*self.workflows), self.pick(*SIGNALS)), *waits[-6:])
        model, value, replaces = self.workflows[name], self.pick("1", '"é"'), self.pick(False, False, True)
        old, has_wait = model.signals.get(signal), signal in model.waits
        if "." in name and not model.is_uploaded:
            expected = Refused(WORKFLOW_NOT_FOUND)
        elif old not in (None, value) and not replaces:
            expected = Refused(SIGNAL_CONFLICT)
        elif old != value and (
            self.record(name).phase > Phase.RUNNING or (old is None and has_wait and not self.is_waiting(name, signal))
        ):
            expected = Refused(SIGNAL_TOO_LATE)
        else:
            expected = SignalSent(has_wait, old == value)
        outcome = self.do(SendSignal(model.queue, name, signal, value, replaces))
        if isinstance(outcome, SignalSent):
            assert outcome == expected
        else:
            assert outcome == expected or outcome.code == QUOTA_EXCEEDED

    def cancel_job(self, _queue):
        if not self.has_pipelines:
            return
        jobs = [(name.split(".")[0], int(name.split(".")[1])) for name in self.workflows if "." in name]
        queue, message_id = self.pick(*self.pick(jobs, [each[:2] for each in self.messages()]) or [("a", 1)])
        model, has_message = self.workflows.get(name := f"{queue}.{message_id}"), self.has_message(queue, message_id)
        exists = has_message or (model is not None and self.record(name).phase is Phase.RUNNING)
        assert (self.do(CancelJob(queue, message_id, "other key")) == Refused(RESULT_FORBIDDEN)) == exists
        assert (self.do(CancelJob(queue, message_id)) == Done()) == exists
        assert not self.has_message(queue, message_id)

    def has_message(self, name, message_id):
        return bool((queue := find_queue(self.store, name)) and find_message(self.store, queue, message_id))

    def raise_level(self, _queue):
        if not self.has_pipelines:
            self.do(RaiseLevel(LEVEL_MAX))

    def lease(self, queue):
        claims = self.receive(queue, self.pick(1, 3), filter=self.pick("", "", "", '{"x": [{"exists": false}]}'))
        claims = [Claim(each.token, each.message_id + offset, 1) for each in claims for offset in range(each.count)]
        for claim in claims:
            found = find_message(self.store, find_queue(self.store, queue), claim.message_id)
            self.extras[queue, claim] = found[1].extras
        self.claims = self.claims[-8:] + [(queue, claim) for claim in claims]
        _lead(self)

    def settle(self, _queue):
        if not self.claims:
            return
        queue, claim = self.pick(*self.claims)
        if self.pick(True, True, False):
            self.claims.remove((queue, claim))
        if self.random.random() < 0.45:
            self.complete(queue, claim, self.pick(None, b"", self.random.randbytes(5)))
            return
        settle = self.pick(
            Ack(queue, [claim] * self.pick(1, 2)),
            Nack(queue, [claim], self.pick(0, 200), unseen=self.pick(False, False, True)),
            Nack(queue, [claim], give_up=True),
            Extend(queue, [claim], 1000, late=True),
        )
        stale = Ack(queue, [Claim(2**40, 1, 1)])
        self.do(self.pick(settle, settle, Transaction([settle]), Transaction([settle, stale])))

    def edit(self, _queue):
        queue, message_id, extras = self.pick(("a", 1, None), *self.messages())
        imitation = Options(group="g", key=extras.key if extras else "", producer=IMITATOR)
        operation = self.pick(
            CancelMessage(queue, message_id),
            ChangeMessage(queue, message_id, self.pick(-1, 0, 200), ttl_ms=self.pick(-1, 100), properties=b"\x80"),
            RetryDeadLetter(queue, message_id),
            RetryDeadLetter(queue, message_id),
            Send(queue, 1, self.pick([], [Run(1, imitation)])),
        )
        self.do(operation, block_of(b"other") if isinstance(operation, Send) else b"")

    def redrive(self, queue, undo=0):
        started = self.do(StartRedrive(queue, "" if undo else self.pick("", "", "b"), undo=undo))
        _lead(self)
        if not isinstance(started, Refused) and self.pick(False, True):
            self.redrive(queue, started.redrive.task)

    def cancel(self, queue):
        name = self.pick("none", *self.workflows)
        if self.do(CancelWorkflow(queue, name)) == Done() and self.workflows[name].is_cancelled:
            if "." in name:
                assert not self.has_message(self.workflows[name].queue, int(name.split(".")[1]))
            for place, message_id, extras in self.messages():
                if _is_step(extras) and extras.key.startswith(f"workflow/{name}/"):
                    assert self.ask(ReadStepInput(place, message_id)) == Refused(WORKFLOW_CANCELLED)

    def manage(self, queue):
        quota = PutQuota(records.Quota(self.pick("*", "a"), stored_bytes=self.pick(20_000, 10**6)))
        self.do(self.pick(PurgeQueue(queue), DeleteQueue(queue), quota, quota, DeleteQuota("*")))

    def restore(self, queue):
        self.run_timers()
        self.do(MarkRestored(1000, False, self.now_ms))
        self.settle(queue)
        self.do(CancelWorkflow(queue, self.pick("none", *self.workflows)))
        self.do(ResumeCluster())

    def wait(self, _queue):
        self.now_ms += self.pick(0, 0, 0, 0, 100, 100, 600, 600, 1000, self.pick(1000, 61_000))
        self.do(RunTimers(self.pick(1, 3, 100)))

    def act(self):
        weights = {self.upload: 8, self.lease: 25, self.settle: 30, self.edit: 8, self.redrive: 4, self.cancel: 3}
        weights |= {self.manage: 2, self.configure: 6, self.restore: 0.5, self.wait: 10, lambda _: self.compare(): 4}
        weights |= {self.send: 4, self.continue_message: 22, self.signal: 8, self.cancel_job: 1, self.raise_level: 0.5}
        weights |= {self.rerun: 3}
        self.random.choices(list(weights), list(weights.values()))[0](self.pick(*QUEUES))

    def finish(self):
        """Remove all limits. Then no step is blocked, and every workflow ends without a cancellation."""
        for pattern in "*a":
            self.do(DeleteQuota(pattern))
        for name in QUEUES:
            existing = find_queue(self.store, name)
            self.queue(name, fifo=existing is not None and existing.settings.fifo)
        self.now_ms += WORKFLOW_BLOCKED_CHECK_MS
        self.compare()
        assert not any(model.due_steps() for model in self.workflows.values())
        while claims := [(name, claim) for name in QUEUES for claim in self.receive(name)]:
            for name, claim in claims:
                self.complete(name, claim, b"last")
        self.compare()
        self.check_nothing_remains()


def _is_step(extras):
    return extras is not None and extras.key and extras.producer != IMITATOR


def _step_of(extras):
    """Return the workflow and the node of a message."""
    _, name, number = extras.key.split("/") if _is_step(extras) else ("", "", "0")
    return name, int(number)


def _lead(shard):
    """Take the leader's steps of redrives and of indexing."""
    while (operation := redrive.next_step(shard.store, shard.now_ms, Budget())) is not None:
        shard.do(operation)
    if (indexing := Indexer(shard.store).next(Budget())) is not None:
        shard.do(indexing)


def _preceded(function, spy):
    def call(*arguments, **options):
        spy(*arguments)
        return function(*arguments, **options)

    return call


@pytest.mark.extended
@pytest.mark.seeds(300)
def test_workflows_agree_with_the_model(seed, monkeypatch):
    comparison = Comparison(seed, monkeypatch)
    for _ in range(500):
        comparison.act()
    comparison.finish()


@pytest.mark.parametrize("seed", [8, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (9, 19, 29))])
def test_workflows_agree_with_the_model_on_a_few_seeds(seed, monkeypatch):
    test_workflows_agree_with_the_model(seed, monkeypatch)
