"""`GET /v1/problems`: the current problems, most severe first, each with its start time and a remedy.

The console, `trimaran doctor` and the metric `trimaran_problems` use the same list. `cluster.diagnosis` finds the
cluster's problems, which are all that `/readyz?verbose=1` shows. This module and `stuck` find those of the queues.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from trimaran.api.access.seal_check import check_against_targets
from trimaran.api.gateway.context import CLIENT, CONTEXT
from trimaran.api.http.fields import Count, Id, Time, describe
from trimaran.api.http.times import timestamp
from trimaran.api.management.actions import action
from trimaran.api.management.calls import Call
from trimaran.api.native.overview.batches import in_batches
from trimaran.api.native.overview.queue_table import Queues, visible_queues
from trimaran.api.native.problems.backups import backup_problems, missing_backups, needs_backups, read_backup_status
from trimaran.api.native.problems.descriptions import backlog
from trimaran.api.native.problems.interruptions import interruption_problems
from trimaran.api.native.problems.policies import unenforced_policies
from trimaran.api.native.problems.progress import has_old_backlog
from trimaran.api.native.problems.push import allow_list_problems, target_problems, visible_targets
from trimaran.api.native.problems.quotas import quota_problems
from trimaran.api.native.problems.stuck import StuckWork, visible_stuck_work
from trimaran.api.openapi.examples import Example
from trimaran.api.openapi.route import Section
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.client.router import ShardRouter
from trimaran.cluster.diagnosis.encryption import Encryption
from trimaran.cluster.diagnosis.problems import Finding, finding, sort_by_severity
from trimaran.cluster.problems.catalogue import Severity
from trimaran.storage.base.wording import counted
from trimaran.storage.operations.backup import BackupStatus
from trimaran.storage.operations.queues import QueueInfo
from trimaran.storage.records.push import PushTarget
from trimaran.storage.rights import Right

CHECK_INTERVAL_S = 1.0
"""The interval between background checks, and so the precision of a problem's start time."""
PER_CODE_MAX = 10
"""The maximum number of listed problems per code, so that a thousand backlogs do not hide the one full queue."""


class ProblemFoundOut(msgspec.Struct, kw_only=True):
    """A current or imminent problem."""

    code: str
    severity: Annotated[
        Severity,
        describe(
            "critical: requests are failing, or a node would not survive a restart. warning: may become critical "
            "after another failure or some hours. note: for information."
        ),
    ]
    what: str
    remedy: str
    command: Annotated[str, describe("A command that fixes the problem or shows details.")] | UnsetType = UNSET
    since: Annotated[Time, describe("When the problem began; omitted if unknown.")] | UnsetType = UNSET
    node: str | UnsetType = UNSET
    queue: str | UnsetType = UNSET
    message_id: Id | UnsetType = UNSET
    schedule: str | UnsetType = UNSET
    resource: Annotated[str, describe("The affected resource, as `trimaran keys adopt` names it.")] | UnsetType = UNSET


class ProblemsOut(msgspec.Struct):
    """The problems, most severe first. The list is empty if the cluster is healthy."""

    problems: list[ProblemFoundOut]
    more: Annotated[dict[str, Count], describe("The number of further problems that are not listed, by code.")]


async def dead_letters(queues: Queues) -> dict[str, int]:
    """Count the dead letters by the queue that holds them."""
    return {
        queue.queue: count
        async for batch in in_batches(await _suspects(queues))
        for queue in batch
        if (count := queue.dead + (_held(queue) if queue.queue in queues.sources else 0))
    }


async def _suspects(queues: Queues) -> list[QueueInfo]:
    """Return the queues that may have a problem other than a backlog."""
    both = chain(queues.at_risk, filter(None, map(queues.by_name.get, queues.sources)))
    return list({queue.queue: queue async for batch in in_batches(both) for queue in batch}.values())


def _held(queue: QueueInfo) -> int:
    return queue.ready + queue.leased + queue.delayed


def problems_of(
    queues: Queues, name: str, now_ms: int, stuck: StuckWork, targets: Sequence[PushTarget] = ()
) -> list[Finding]:
    """Return all problems of the queue `name`. `stuck` and `targets` must contain nothing about other queues."""
    own = [queues.by_name[name]] if name in queues.by_name else []
    of_targets = list(target_problems(targets))
    failing = _with_failing_target(of_targets)
    related = _related_findings(stuck, of_targets)
    overdue = _overdue(queues, own, now_ms, {*stuck.blocking, *stuck.expected, *failing})
    backlogs = [backlog(queue, related.get(name), has_acks=name in stuck.consumed) for queue in overdue]
    others = _other_problems(queues, own)
    return sort_by_severity([*of_targets, *backlogs, *others, *stuck.findings(queues.sources, failing)])


def _with_failing_target(of_targets: Sequence[Finding]) -> set[str]:
    """Return the queues whose push target is failing.

    The failing target explains why such a queue has old messages, so those messages are not reported separately.
    """
    return {each.queue for each in of_targets if each.code == "push-failing"}


def _related_findings(stuck: StuckWork, of_targets: Sequence[Finding]) -> dict[str, Finding]:
    """Return, by queue, the finding that would explain a backlog in that queue.

    The finding says either that pushes to the queue's target are slowed down, or that all of the queue's leases have
    lasted too long.
    """
    return stuck.hung | {each.queue: each for each in of_targets if each.code == "push-slowed"}


async def queue_problems(
    queues: Queues,
    now_ms: int,
    stuck: StuckWork,
    of_targets: Sequence[Finding] = (),
    limit: int = PER_CODE_MAX,
) -> tuple[list[Finding], int]:
    """Find the queues that are full, have an old backlog, or hold dead letters.

    When consumers fail, all queues may have a backlog at the same time. Findings are therefore built only for the
    oldest backlogs, and the number of the remaining ones is returned as well.
    """
    blocked = {*stuck.blocking, *stuck.expected, *_with_failing_target(of_targets)}
    related = _related_findings(stuck, of_targets)
    worst = list[QueueInfo]()
    count = 0
    async for batch in in_batches(queues.all):
        if overdue := _overdue(queues, batch, now_ms, blocked):
            worst = sorted(worst + overdue, key=attrgetter("oldest_ms"))[:limit]
            count = count + len(overdue)
    others = [*_other_problems(queues, batch) async for batch in in_batches(await _suspects(queues))]
    backlogs = [backlog(each, related.get(each.queue), has_acks=each.queue in stuck.consumed) for each in worst]
    return backlogs + others, count - len(worst)


def _overdue(queues: Queues, batch: list[QueueInfo], now_ms: int, blocked: Container[str]) -> list[QueueInfo]:
    """Select the queues whose messages have waited too long.

    Dead-letter queues are exempt, and so are the `blocked` queues, which get a more specific finding.
    """
    old = (queue for queue in batch if has_old_backlog(queue, now_ms))
    return [queue for queue in old if queue.queue not in queues.sources and queue.queue not in blocked]


def _other_problems(queues: Queues, batch: list[QueueInfo]) -> Iterator[Finding]:
    """Yield the problems of `batch` other than backlogs. `_suspects` must return every queue that can match here."""
    for queue in batch:
        name = queue.queue
        held = _held(queue)
        if full := _full(queue, held + queue.dead):
            what = (
                f"{name} is full and refuses messages: it has reached its {full} of {getattr(queue.settings, full):,}"
            )
            yield finding("queue-full", what, queue=name, limit=full)
        if name in queues.sources and held:
            failing = [each for each in queues.sources[name] if queues.by_name[each].counts.given_up]
            what = f"{name} holds {_dead_letters(held)} from {_names(failing or queues.sources[name])}"
            yield finding("dead-letters", what, queue=name, since_ms=queue.oldest_ms)
        if queue.dead:
            what = f"{name} holds {_dead_letters(queue.dead)} that did not move to a dead-letter queue"
            yield finding("dead-letters", what, queue=name)
        target = queue.settings.dead_letter_queue
        if target is not None and queues.is_missing(target):
            what = f"The dead-letter queue of {name} does not exist: {target}"
            yield finding("no-dead-letter-queue", what, queue=name, target=target)


def _full(queue: QueueInfo, held: int) -> str:
    """Return the name of the limit that makes the queue refuse messages, or an empty string."""
    settings = queue.settings
    if settings.overflow != "reject":
        return ""
    if 0 < settings.messages_max <= (queue.ready if settings.count_only_ready else held):
        return "messages_max"
    return "bytes_max" if 0 < settings.bytes_max <= queue.bytes else ""


def _dead_letters(count: int) -> str:
    return "1 dead letter" if count == 1 else f"{count:,} dead letters"


def _names(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {counted(len(names) - 3, 'other')}" if len(names) > 3 else "")


def _missing_encryption(client: ShardRouter, queues: list[str]) -> Iterator[Finding]:
    """Report the `queues` whose SQS attributes ask for encryption, if the cluster has none."""
    if queues and Encryption(client.status(), client.shard_0.self_checks()).state == "off":
        what = f"Server-side encryption was requested for {_names(queues)}, but the storage is not encrypted"
        yield finding("encryption-off", what)


def _unenforced_policies(names: Mapping[str, list[str]]) -> Iterator[Finding]:
    """Report the queues and topics whose policy has a Deny that is not enforced. `names` has them by the reason."""
    for reason, each in names.items():
        yield finding("policy-not-enforced", f"The Policy of {_names(each)} has a Deny, but {reason}")


class Problems:
    """The most severe problems of each code, and the total counts."""

    def __init__(self, found: list[Finding], limit: int = 0) -> None:
        self._limit = limit or PER_CODE_MAX
        self.worst: list[Finding] = []
        self.counts: Counter[tuple[str, Severity]] = Counter()
        """The number of problems by code and severity."""
        self.queues = Queues()
        """The queues that the findings are based on."""
        self.stuck = StuckWork()
        """The stuck work that the findings are based on. The metrics export it too."""
        self.backup_status = BackupStatus()
        """The state of backups that the findings are based on. The metrics export it too."""
        self.push_targets: list[PushTarget] = []
        self.add(found)

    def add(self, found: list[Finding]) -> None:
        """Count the findings, and keep those that are among the most severe of their code."""
        self.counts.update((each.code, each.severity) for each in found)
        ranked = sort_by_severity(self.worst + found)
        per_code = Counter[str]()
        self.worst = []
        for each in ranked:
            per_code[each.code] += 1
            if per_code[each.code] <= self._limit:
                self.worst.append(each)

    @property
    def more(self) -> dict[str, int]:
        """The number of findings that were not kept, by code."""
        per_code = Counter[str]()
        for (code, _), count in self.counts.items():
            per_code[code] += count
        return {code: count - self._limit for code, count in per_code.items() if count > self._limit}


async def find_problems(request: web.Request, limit: int) -> Problems:
    """Find the problems that the request's access key may see. Raises `Problem`.

    At most `limit` problems with the same code are returned.
    """
    now_ms = time.time_ns() // 1_000_000
    try:
        queues = await visible_queues(request)
        stuck = await visible_stuck_work(request, now_ms)
        backup_status = await read_backup_status(request)
        targets = await visible_targets(request)
        full_quotas = await quota_problems(request, queues)
        interruptions = await interruption_problems(request)
        policies = await unenforced_policies(request, queues)
        signing_problems = await request.config_dict[CONTEXT].signing_keys.problems()
    except ClusterError as error:
        return without_queues(request.config_dict[CLIENT], error)
    cluster_problems = request.config_dict[CLIENT].problems()
    problems = Problems(
        [*cluster_problems, *signing_problems, *backup_problems(backup_status, now_ms, cluster_problems)], limit
    )
    problems.queues = queues
    problems.stuck = stuck
    problems.backup_status = backup_status
    problems.add(full_quotas)
    if needs_backups(request, queues):
        problems.add(list(missing_backups(backup_status, now_ms)))
    problems.add(list(_missing_encryption(request.config_dict[CLIENT], queues.expecting_encryption)))
    problems.add(list(_unenforced_policies(policies)))
    problems.add(list(allow_list_problems(request.config_dict[CLIENT], has_targets=bool(targets))))
    problems.add(check_against_targets(request.config_dict[CONTEXT].seal_file, targets))
    problems.add(interruptions)
    problems.push_targets = targets
    of_targets = list(target_problems(targets))
    failing = _with_failing_target(of_targets)
    found, more_waiting = await queue_problems(queues, now_ms, stuck, of_targets, limit)
    async for batch in in_batches(chain(found, of_targets, stuck.findings(queues.sources, failing))):
        problems.add(batch)
    if more_waiting:
        problems.counts["queue-waits", "warning"] += more_waiting
    return problems


def without_queues(client: ShardRouter, error: ClusterError) -> Problems:
    """Return the problems to report when the node's replica does not respond."""
    unknown = finding("queues-unknown", f"This node cannot read its queues: {error.detail}")
    return Problems([*client.problems(), unknown])


async def track_start_times(client: ShardRouter) -> None:
    """Check for problems periodically, so that their start times are known even if no client asks."""
    while True:
        client.problems()
        await asyncio.sleep(CHECK_INTERVAL_S)


def problem_out(found: Finding) -> ProblemFoundOut:
    """Convert a finding to its HTTP representation."""
    since = timestamp(found.since_ms) if found.since_ms else UNSET
    return ProblemFoundOut(
        code=found.code,
        severity=found.severity,
        what=found.what,
        remedy=found.remedy,
        command=found.command or UNSET,
        since=since,
        node=found.node or UNSET,
        queue=found.queue or UNSET,
        message_id=found.message_id or UNSET,
        schedule=found.schedule or UNSET,
        resource=found.resource or UNSET,
    )


@action("GET /v1/problems", Right.OBSERVE)
async def get_problems(call: Call) -> ProblemsOut:
    """List the current problems, most severe first, each with its start time and a remedy."""
    problems = await find_problems(call.request, PER_CODE_MAX)
    return ProblemsOut([problem_out(found) for found in problems.worst], problems.more)


ROUTES = Section.MONITORING.routes(
    get_problems.route,
    Example("/v1/problems"),
    Example("/v1/problems", response={"problems": [], "more": {}}, is_run=False),
)
