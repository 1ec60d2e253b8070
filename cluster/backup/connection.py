"""The real `Feed`: connects to the replicas as a gateway does. The writer calls it from its own thread."""

from __future__ import annotations

import asyncio
import queue
import threading
import time

import msgspec

from trimaran.cluster.backup.errors import StoppedError
from trimaran.cluster.backup.feed import View
from trimaran.cluster.client.client import ClusterClient
from trimaran.cluster.client.errors import ClusterError
from trimaran.cluster.network.tls import Tls
from trimaran.cluster.network.wire import (
    BACKUP_LEVEL,
    CONTROL_REQUEST,
    BackupRequest,
    BackupResponse,
    ControlResponse,
)
from trimaran.storage.operations.backup import RecordBackup
from trimaran.storage.operations.refusals import UPGRADE_NOT_FINISHED, Refused

RECORD_TIMEOUT_MS = 10_000

VIEW_S = 0.05
"""Interval at which the view is rebuilt."""


class BackupConnection(ClusterClient):
    """Implements `Feed`. Create, start and close it in the event loop."""

    def __init__(self, node: str, own: str, tls: Tls | None) -> None:
        """`node` is this node's name, and `own` is the address of its replica, as "unix:PATH"."""
        super().__init__(node, own, tls)
        self._links.is_backup = True
        self._loop = asyncio.get_running_loop()
        self._inbox = queue.SimpleQueue[BackupResponse | None]()
        self._stopping = threading.Event()
        self._view = self._build_view()

    # --- in the event loop --------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start connecting to the replicas."""
        await super().start()
        self._refresh_view()

    def stop(self) -> None:
        """Make `receive` raise `StoppedError`."""
        self._stopping.set()
        self._inbox.put(None)

    def _on_response(self, response: ControlResponse) -> None:
        if isinstance(response, BackupResponse):
            self._inbox.put(response)
        else:
            super()._on_response(response)

    def _refresh_view(self) -> None:
        self._view = self._build_view()
        self._loop.call_later(VIEW_S, self._refresh_view)

    def _build_view(self) -> View:
        links, own = self._links, self._links.own
        if own.report is None:
            cause = f"node {self._node} is not running here ({own.cause or 'no response'})"
            return View("", None, [], [], f"{cause}: start it, and run this as its user with its --config")
        leader = links.leader.name if links.leader is not None else None
        members = [links.of(member.name) for member in links.members]
        reports = [link.report for link in members if link is not None and link.report is not None]
        outdated = [report.node for report in reports if report.level_max < BACKUP_LEVEL]
        healthy = [
            report.node
            for report in reports
            if report.level_max >= BACKUP_LEVEL and report.has_quorum and report.trouble is None
        ]
        sources = sorted(healthy, key=lambda name: (name == leader, name != self._node, name))
        cause, has_shard_map = "the cluster has no leader: run trimaran doctor", any(r.map_version for r in reports)
        return View(links.cluster, leader, sources, outdated, cause, has_shard_map)

    def _send(self, node: str, request: bytes) -> None:
        link = self._links.of(node)
        # The node may have restarted with an older release, which would close the connection.
        if link and link.connection and link.report and link.report.level_max >= BACKUP_LEVEL:
            link.connection.send(CONTROL_REQUEST, request)

    # --- in the writer's thread ---------------------------------------------------------------------------------------

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def view(self) -> View:
        """Return the current view."""
        return self._view

    def send(self, node: str, request: BackupRequest) -> None:
        """Send a request, or drop it if `node` is not connected."""
        self._raise_if_stopping()
        self._loop.call_soon_threadsafe(self._send, node, msgspec.msgpack.encode(request))

    def receive(self, timeout_s: float) -> BackupResponse | None:
        """Return the next response, or None after `timeout_s`. Raises `StoppedError` if the process must stop."""
        self._raise_if_stopping()
        try:
            return self._inbox.get(timeout=max(0.0, timeout_s))
        except queue.Empty:
            return None

    def record(self, at_ms: int, every_ms: int) -> str | None:
        """Tell the cluster that it is backed up until `at_ms`. Return the cause if that failed."""
        self._raise_if_stopping()
        submit = self.submit(RecordBackup(at_ms, every_ms), timeout_ms=RECORD_TIMEOUT_MS)
        try:
            outcome = asyncio.run_coroutine_threadsafe(submit, self._loop).result().outcome
        except ClusterError as error:
            return error.detail
        if not isinstance(outcome, Refused):
            return None
        return "its upgrade is not finished" if outcome.code == UPGRADE_NOT_FINISHED else outcome.code

    def _raise_if_stopping(self) -> None:
        if self._stopping.is_set():
            raise StoppedError
