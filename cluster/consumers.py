"""Relays a gateway's `ConsumersRequest` to the gateways of all nodes, which have no connections to each other."""

from __future__ import annotations

import asyncio

import msgspec

from trimaran.cluster.network.connection import Connection
from trimaran.cluster.network.wire import (
    CONTROL_REQUEST,
    CONTROL_RESPONSE,
    ConsumersReport,
    ConsumersRequest,
    ConsumersResponse,
)
from trimaran.storage.levels import LIVE_CONSUMERS_LEVEL

WAIT_S = 0.5
"""How long the response waits for a gateway, which may be frozen or cut off."""
RELAYED_MAX = 20_000
"""Consumers in one response, which must fit into a frame."""


class ConsumersRelay:
    """A replica's requests in flight: for each, its sender and number, and the reports of the other gateways."""

    def __init__(self) -> None:
        self._number = 0
        self._pending: dict[int, tuple[Connection, int, dict[Connection, ConsumersReport | None]]] = {}

    def ask(self, sender: Connection, request: ConsumersRequest, gateways: set[Connection]) -> None:
        """Pass a request on to the other gateways that support it."""
        self._number += 1
        reports: dict[Connection, ConsumersReport | None] = {}
        self._pending[self._number] = sender, request.number, reports
        encoded = msgspec.msgpack.encode(msgspec.structs.replace(request, number=self._number))
        for each in gateways - {sender}:
            if each.peer is not None and each.peer.level_max >= LIVE_CONSUMERS_LEVEL and not each.peer.is_backup:
                reports[each] = None
                each.send(CONTROL_REQUEST, encoded)
        asyncio.get_running_loop().call_later(WAIT_S if reports else 0, self._respond, self._number)

    def add(self, gateway: Connection, report: ConsumersReport) -> None:
        """Keep a report unless it is late or too much, and respond if it was the last one."""
        if report.number in self._pending:
            reports = self._pending[report.number][2]
            if sum(len(each.consumers) for each in (report, *reports.values()) if each) <= RELAYED_MAX:
                reports[gateway] = report
            if all(reports.values()):
                self._respond(report.number)

    def _respond(self, number: int) -> None:
        if number in self._pending:
            sender, senders_number, reports = self._pending.pop(number)
            by_node = [(each.peer.name, report) for each, report in reports.items() if each.peer is not None]
            sender.send(CONTROL_RESPONSE, msgspec.msgpack.encode(ConsumersResponse(senders_number, by_node)))
