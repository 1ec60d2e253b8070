"""Questions of a gateway to replicas: numbers, digests, local reads, and changes of the members.

They are no operations: they are not remembered, and whoever gets no answer may ask again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, cast

import msgspec

from trimaran.cluster.audit import ChangeRecord
from trimaran.cluster.client.errors import ALONE, NO_SHARD, ClusterError
from trimaran.cluster.client.links import Leader, Links
from trimaran.cluster.client.problems import WRONG_SEAL_KEY, Dates, Finding, Severity, find_problems, find_upgrade_notes
from trimaran.cluster.client.status import Status, read_status
from trimaran.cluster.metrics import GatewayMetrics
from trimaran.cluster.network.tls import Tls, WatchedCertificates
from trimaran.cluster.network.wire import (
    CONTROL_REQUEST,
    AuditRequest,
    AuditResponse,
    Connection,
    ControlRequest,
    ControlResponse,
    DigestRequest,
    DigestResponse,
    LocalReadRequest,
    LocalReadResponse,
    MemberChangeRequest,
    MemberChangeResponse,
    MetricsRequest,
    MetricsResponse,
    Notice,
    PublishChecks,
    ResyncRequest,
    ScrubRequest,
    ScrubResponse,
    SelfChecks,
)
from trimaran.cluster.raft.membership import ChangeRefusedError
from trimaran.storage.levels import LEVEL_MIN
from trimaran.storage.operations.command import Returns
from trimaran.storage.operations.entry import OutcomeT, is_query
from trimaran.storage.operations.refusals import Refused


class ShardDigest(msgspec.Struct, frozen=True):
    """The digest of one replica's state as of `applied_index`: replicas at the same index have the same."""

    shard: int
    applied_index: int
    digest: str
    records: int


@dataclass(slots=True, eq=False)
class _Change:
    """A change of the members under way. `sent_to` is where it was last sent."""

    question: bytes
    sent_to: Leader | None = None


class Questions:
    """The part of a gateway's client that asks. `cluster.client.client.Client` is the whole."""

    def __init__(self, node: str, own: str, tls: Tls | None, certificates: Sequence[WatchedCertificates]) -> None:
        """`node` is this one, `own` the address of its replica: "unix:PATH"."""
        self._node = node
        self._certificates = [*([tls] if tls is not None else []), *certificates]
        self._dates = Dates()
        self._seq_asked = 0
        self._questions: dict[int, asyncio.Future[ControlResponse]] = {}
        self._changes: dict[int, _Change] = {}
        self._links = Links(
            node,
            own,
            tls,
            on_outcomes=self._on_outcomes,
            on_answer=self._on_answer,
            on_leader=self._on_leader,
            on_own_lost=self._on_own_lost,
            on_lonely=self._on_lonely,
        )

    def _on_outcomes(self, payload: memoryview, source: Connection) -> None:
        raise NotImplementedError

    def _on_lonely(self) -> None:
        raise NotImplementedError

    def _on_leader(self, leader: Leader) -> None:
        """Ask `leader` again what an earlier one has not answered. Called with every report of a leader."""
        for change in self._changes.values():
            self._send_change(change, leader)

    def _on_own_lost(self) -> None:
        for question in self._questions.values():
            if not question.done():
                question.set_exception(_no_shard())

    def _on_answer(self, answer: ControlResponse) -> None:
        question = self._questions.get(answer.number)
        if question is not None and not question.done():
            question.set_result(answer)

    def _refuse_if_hopeless(self) -> None:
        """Raise `ClusterError` when nothing can come of asking."""
        own = self._links.own.report
        if own is not None and own.is_removed:
            raise ClusterError("not_done", f"{self._node} was removed from the cluster")
        if self._links.is_lonely:
            raise ClusterError("not_done", ALONE)

    def status(self) -> Status:
        """Return what this node knows of the cluster now. No I/O."""
        status = read_status(self._node, self._links)
        return msgspec.structs.replace(status, warnings=[found.what for found in self._find_problems(status)])

    def problems(self) -> list[Finding]:
        """Return what is wrong with the cluster, and with the nodes' certificates and seal keys. No I/O."""
        status = read_status(self._node, self._links)
        # These notes are not among the status's warnings: scripts wait for those to clear between two restarts.
        return self._dates.date([*self._find_problems(status), *find_upgrade_notes(status)])

    def _find_problems(self, status: Status) -> list[Finding]:
        notices = self._certificate_notices()
        for name, checks in self.self_checks().items():
            for notice in checks.notices if checks is not None else ():
                if notice.code != "certificate":
                    notices.append(notice)
                elif name != self._node:  # this node's own are listed already
                    notices.append(msgspec.structs.replace(notice, what=f"{name}: {notice.what}"))
        explained = {notice.node for notice in notices if notice.code == WRONG_SEAL_KEY}
        found = find_problems(status.nodes, status.shards[0])
        return [
            *(each for each in found if each.code != "node-unfit" or each.node not in explained),
            *(
                Finding(each.code, each.severity, each.what, each.remedy, node=each.node)
                for each in dict.fromkeys(notices)
            ),
        ]

    def _certificate_notices(self) -> list[Notice]:
        notices = []
        for watched in self._certificates:
            severity: Severity = "critical" if watched.is_expired else "warning"
            remedy = f"Renew it: {watched.remedy}."
            notices += [
                Notice("certificate", severity, what[:1].upper() + what[1:], remedy, self._node)
                for what in watched.warnings()
            ]
        return notices

    def self_checks(self) -> dict[str, SelfChecks | None]:
        """Return what each connected member has published, or None if it is about to. No I/O.

        Release 0.1.0 publishes nothing, and gets an empty result.
        """
        links = {member.name: self._links.of(member.name) for member in self._links.members}
        reports = {name: link.report for name, link in links.items() if link is not None and link.report is not None}
        return {name: each.checks if each.level_max > LEVEL_MIN else SelfChecks() for name, each in reports.items()}

    def publish_self_checks(self, checks: SelfChecks) -> None:
        """Have this node's replica report `checks`, and the problems of the node's certificates, to all gateways."""
        checks = msgspec.structs.replace(checks, notices=[*checks.notices, *self._certificate_notices()])
        own = self._links.own
        if own.connection is not None and (own.report is None or own.report.checks != checks):
            own.connection.send(CONTROL_REQUEST, msgspec.msgpack.encode(PublishChecks(0, checks)))

    # --- the leader ---------------------------------------------------------------------------------------------------

    async def change(
        self, verb: Literal["add", "remove", "move"], name: str, address: str = "", *, timeout_ms: int
    ) -> None:
        """Have the leader add a learner, or remove or move a member, and wait until that is committed.

        Asked of the next leader again when leaders change, which is harmless: what is so already is not done again.
        Raises `ChangeRefusedError`, and `ClusterError` when there is no answer after `timeout_ms`.
        """
        self._refuse_if_hopeless()
        self._seq_asked += 1
        number = self._seq_asked
        answer: asyncio.Future[ControlResponse] = asyncio.get_running_loop().create_future()
        self._questions[number] = answer
        change = self._changes[number] = _Change(
            msgspec.msgpack.encode(MemberChangeRequest(number, verb, name, address))
        )
        if self._links.leader is not None:
            self._send_change(change, self._links.leader)
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                answered = await answer
        except (TimeoutError, ClusterError):
            outcome: Literal["not_done", "unknown"] = "unknown" if change.sent_to is not None else "not_done"
            raise ClusterError(outcome, "the cluster did not answer in time") from None
        finally:
            del self._questions[number], self._changes[number]
        assert isinstance(answered, MemberChangeResponse)
        if answered.code:
            raise ChangeRefusedError(answered.code, answered.detail)

    def _send_change(self, change: _Change, leader: Leader) -> None:
        if change.sent_to != leader:
            change.sent_to = leader
            leader.connection.send(CONTROL_REQUEST, change.question)

    def access_index(self) -> int | None:
        """The log entry that last made or revoked an access key, as the leader last said; None while none is known."""
        link = self._links.of(self._links.leader.name) if self._links.leader is not None else None
        return None if link is None or link.report is None else link.report.access_index

    async def scrub(self, *, timeout_ms: int) -> int:
        """Have the leader begin a pass of the scrub, after this cluster time. Raises `ClusterError`."""
        if self._links.leader is None:
            raise ClusterError("not_done", "no leader is known")
        answer = await self._ask(ScrubRequest, timeout_ms, self._links.leader.connection)
        assert isinstance(answer, ScrubResponse)
        if answer.trouble is not None:
            raise ClusterError("not_done", answer.trouble)
        return answer.asked_ms

    async def resync(self, nodes: list[str], source: str, *, timeout_ms: int) -> None:
        """Have each of `nodes` replace its state with that of `source`. Raises `ClusterError`."""
        connections = [link.connection for name in nodes if (link := self._links.of(name)) and link.connection]
        if len(connections) < len(nodes):
            raise ClusterError("not_done", "a node is unreachable")
        asks = [self._ask(lambda number: ResyncRequest(number, source), timeout_ms, each) for each in connections]
        try:
            await asyncio.gather(*asks)
        except ClusterError as error:
            raise ClusterError("unknown", "a node did not confirm the resync in time") from error

    # --- this node's replica ------------------------------------------------------------------------------------------

    async def digest(self, *, timeout_ms: int) -> ShardDigest:
        """Return the digest of this node's own replica. Raises `ClusterError`."""
        answer = await self._ask(DigestRequest, timeout_ms)
        assert isinstance(answer, DigestResponse)
        if answer.trouble is not None:
            raise ClusterError("not_done", answer.trouble)
        return ShardDigest(0, answer.applied_index, answer.digest.hex(), answer.records)

    async def metrics(self, name: str, own: GatewayMetrics, *, timeout_ms: int) -> MetricsResponse:
        """Hand in this gateway's numbers, and get those of the node's replica and of all its gateways.

        Raises `ClusterError`.
        """
        answer = await self._ask(lambda number: MetricsRequest(number, name, own), timeout_ms)
        assert isinstance(answer, MetricsResponse)
        return answer

    async def note_changes(self, records: list[ChangeRecord], *, timeout_ms: int) -> None:
        """Add records to the audit log of this node. Raises `ClusterError`."""
        await self._ask(lambda number: AuditRequest(number, records, 0), timeout_ms)

    async def changes(self, limit: int, *, timeout_ms: int) -> tuple[list[ChangeRecord], list[str]]:
        """Return the latest records of all nodes' audit logs, the newest first, and the nodes that did not answer."""
        links = {member.name: self._links.of(member.name) for member in self._links.members}
        links[self._node] = self._links.own

        async def ask(connection: Connection | None) -> list[ChangeRecord] | None:
            if connection is None:
                return None
            try:
                answer = await self._ask(lambda number: AuditRequest(number, [], limit), timeout_ms, connection)
            except ClusterError:
                return None
            assert isinstance(answer, AuditResponse)
            return answer.records

        found = await asyncio.gather(*(ask(link.connection if link is not None else None) for link in links.values()))
        records = [record for each in found for record in each or ()]
        silent = [name for name, each in zip(links, found, strict=True) if each is None]
        return sorted(records, key=lambda record: -record.at_ms)[:limit], silent

    async def read_local(self, query: Returns[OutcomeT], *, timeout_ms: int) -> LocalReadResponse[OutcomeT | Refused]:
        """Answer `query` from what this node's own replica has applied, however stale. Raises `ClusterError`."""
        assert is_query(query), "only queries can be answered locally"
        answer = await self._ask(lambda number: LocalReadRequest(number, query), timeout_ms)
        assert isinstance(answer, LocalReadResponse)
        return cast("LocalReadResponse[OutcomeT | Refused]", answer)

    async def _ask(
        self, question: Callable[[int], ControlRequest], timeout_ms: int, connection: Connection | None = None
    ) -> ControlResponse:
        """Ask this node's replica, or the one at the other end of `connection`."""
        connection = connection or self._links.own.connection
        if connection is None:
            raise _no_shard()
        self._seq_asked += 1
        number = self._seq_asked
        answer: asyncio.Future[ControlResponse] = asyncio.get_running_loop().create_future()
        self._questions[number] = answer
        connection.send(CONTROL_REQUEST, msgspec.msgpack.encode(question(number)))
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await answer
        except TimeoutError:
            raise ClusterError("not_done", "this node's shard did not answer in time") from None
        finally:
            del self._questions[number]


def _no_shard() -> ClusterError:
    return ClusterError("not_done", NO_SHARD)
