"""The backup process: takes snapshots on a schedule, follows the log in between, and writes the restore points."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import NamedTuple

import msgspec

from trimaran import __version__
from trimaran.cluster.backup.catalog import (
    OBJECT_BYTES,
    Catalog,
    Point,
    Progress,
    ShardPoint,
    Snapshot,
    Uploads,
    catalogs_in,
)
from trimaran.cluster.backup.destination import Destination
from trimaran.cluster.backup.errors import (
    BackupError,
    ClusterUnavailableError,
    DamagedObjectError,
    DestinationUnreachableError,
    NotReusableError,
    PermanentError,
    StoppedError,
)
from trimaran.cluster.backup.feed import Feed
from trimaran.cluster.backup.log_tail import LogTail
from trimaran.cluster.backup.objects import Codec
from trimaran.cluster.backup.prune import prune
from trimaran.cluster.backup.snapshot import POLL_S, take_snapshot
from trimaran.cluster.backup.space import SpaceCheck, no_check
from trimaran.cluster.network.wire import BackupLogRequest, BackupLogResponse

FULL_INTERVAL_MS = 7 * 86_400_000
"""Interval between snapshots that reuse no body object. One live message keeps a whole object in use."""

LEADER_TIMEOUT_S = 10.0
"""How long a snapshot waits for a leader."""

REQUEST_TIMEOUT_S = 5.0
LOG_POLL_S = 1.0
LOG_RETRY_S = 5.0
LOG_POINT_S = 10.0
"""Interval between log points. None is written while the log does not grow."""

RECORD_S = 60.0
"""Interval at which new log points are reported to the cluster."""

RETRY_S = (1.0, 60.0)
"""Initial and maximum backoff after a failure. It doubles each time."""


class Plan(NamedTuple):
    """The interval between snapshots (0 for a single one), how long points are kept, and whether to follow the log."""

    every_ms: int = 0
    keep_ms: int | None = None
    follows: bool = False


class Listener(NamedTuple):
    """Receives each snapshot point, the failures that do not end the process, and progress."""

    on_snapshot: Callable[[Point], None]
    on_warning: Callable[[str], None]
    progress: Progress


class Writer:
    """Writes the backups of the cluster behind `feed`."""

    def __init__(
        self,
        feed: Feed,
        destination: Destination,
        codec: Codec,
        plan: Plan,
        listener: Listener,
        check_space: SpaceCheck = no_check,
    ) -> None:
        """`check_space` guards the temporary files."""
        self._feed, self._destination, self._codec = feed, destination, codec
        self._plan, self._listener, self._check_space = plan, listener, check_space
        self._token = secrets.token_hex(8)
        self._request_numbers = count(1)
        self._catalog = Catalog(destination, codec, "")
        self._number: int | None = None
        """The number of the newest point, or None until the destination has been read."""
        self._source = ""
        """The replica that retains the log for this process."""
        self._kept_after: int | None = None
        """The index after which it was last asked to retain the log."""
        self._gap_after = 0
        """The last point after which the log had a gap. Entries that appear there later may be of another history."""

    def run(self) -> None:
        """Take snapshots until `StoppedError` or `PermanentError` is raised. Other failures are retried."""
        feed, backoff_s = self._feed, RETRY_S[0]
        while True:
            due_s, has_failed = feed.monotonic() + self._plan.every_ms / 1000, False
            try:
                self.snapshot()
                backoff_s = RETRY_S[0]
            except PermanentError:
                raise
            except BackupError as error:
                self._listener.on_warning(f"{error}. Trying again in {backoff_s:.0f} s")
                due_s, has_failed, backoff_s = feed.monotonic() + backoff_s, True, min(2 * backoff_s, RETRY_S[1])
            # The log is followed even while snapshots fail, for example because the nodes lack the space for one.
            if self._plan.follows and self._number and not self._keep_following(due_s) and not has_failed:
                self._listener.on_warning("no node has the log after the last point: taking a new snapshot")
                due_s = feed.monotonic() + LOG_POLL_S
            self._wait_until(due_s)

    def _keep_following(self, until_s: float) -> bool:
        """Like `follow`, but retry failures until `until_s`."""
        while self._feed.monotonic() < until_s:
            try:
                return self.follow(until_s)
            except PermanentError:
                raise
            except BackupError as error:
                self._listener.on_warning(f"the log is not being stored: {error}")
                self._wait_until(min(until_s, self._feed.monotonic() + LOG_RETRY_S))
        return True

    def _wait_until(self, until_s: float) -> None:
        while (left_s := until_s - self._feed.monotonic()) > 0:
            self._feed.receive(min(left_s, RECORD_S))

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def snapshot(self) -> Point:
        """Write a snapshot point with every write that was acknowledged before this call, and prune.

        Raises `BackupError` or `StoppedError`.
        """
        leader = self._ask_leader()
        newest = self._read_newest()
        assert self._number is not None
        number = self._number + 1
        uploads = Uploads(self._catalog, number)
        try:
            try:
                previous = None if newest is None else self._reusable(newest, leader)
                point = self._upload_snapshot(uploads, number, newest, previous, leader)
            except NotReusableError as error:
                self._listener.on_warning(f"{error}: taking a full backup")
                uploads.discard()
                uploads = Uploads(self._catalog, number)
                point = self._upload_snapshot(uploads, number, newest, None, leader)
            self._read_newest()  # a second writer may have used this number, and even pruned it
        except BackupError as error:
            if not isinstance(error, DestinationUnreachableError):
                with suppress(BackupError):
                    uploads.discard()
                    if not isinstance(error, PermanentError):
                        self._prune(leader.clock_ms)  # the destination may be full of expired points
            raise
        self._commit(point)
        self._listener.on_snapshot(point)
        self._record(point)
        try:
            self._prune(point.at_ms)
        except BackupError as error:
            self._listener.on_warning(f"the backup is complete, but old objects were not deleted: {error}")
        return point

    def _ask_leader(self) -> BackupLogResponse:
        """Return the leader's applied index and cluster time, and select the catalog of its cluster."""
        feed = self._feed
        deadline_s = feed.monotonic() + LEADER_TIMEOUT_S
        while True:
            view = feed.view()
            if view.leader in view.outdated:
                raise PermanentError(
                    f"the release on {', '.join(view.outdated)} cannot serve backups: upgrade every node to "
                    f"{__version__} or later. Until then, copy the data directory of a stopped node"
                )
            kept_after = self._kept_after if view.leader == self._source else None
            response = self._request_log(view.leader, kept_after) if view.leader in view.sources else None
            if response is not None and response.is_current and view.cluster:
                break
            if feed.monotonic() > deadline_s:
                raise ClusterUnavailableError(view.cause)
            self._wait_until(feed.monotonic() + POLL_S)
        if view.cluster != self._catalog.cluster:
            for catalog, numbers in catalogs_in(self._destination, self._codec).items():
                catalog.intact_point(numbers, len(numbers) - 1)  # raises if the destination has another key
            self._catalog = Catalog(self._destination, self._codec, view.cluster)
            self._number, self._gap_after = None, 0
        return response

    def _read_newest(self) -> Point | None:
        """Return the newest intact point. Raises `PermanentError` if another process has written one meanwhile."""
        numbers = self._catalog.numbers()
        newest, number = self._catalog.intact_point(numbers, len(numbers) - 1), max(numbers, default=0)
        # A manifest whose upload seemed to fail may have arrived after all.
        if self._number is not None and number > self._number and (newest is None or newest.writer != self._token):
            raise self._second_writer(number)
        self._number = max(number, self._number or 0)
        return newest

    def _second_writer(self, number: int) -> PermanentError:
        return PermanentError(
            f"another backup process has written point {number} of this cluster to {self._destination.location}: run "
            "only one for each destination"
        )

    def _upload_snapshot(
        self, uploads: Uploads, number: int, newest: Point | None, previous: Snapshot | None, leader: BackupLogResponse
    ) -> Point:
        snapshot, summary, self._source = take_snapshot(
            self._feed,
            uploads,
            previous,
            min_index=leader.applied_index,
            now_ms=leader.clock_ms,
            keeps_log=self._plan.follows,
            check_space=self._check_space,
            progress=self._listener.progress,
        )
        path = uploads.add("snapshots", msgspec.json.encode(snapshot), snapshot.index)
        stored = uploads.finish()
        return Point(
            number=number,
            base=number,
            at_ms=max(leader.clock_ms, summary.clock_ms, 0 if newest is None else newest.at_ms),
            writer=self._token,
            release=__version__,
            level=summary.level,
            queues=summary.queues,
            messages=summary.messages,
            added_bytes=sum(ref.size for ref in stored.values()),
            shards=[ShardPoint(0, stored[path], [], snapshot.index, snapshot.term)],
        )

    def _reusable(self, newest: Point, leader: BackupLogResponse) -> Snapshot | None:
        """Return the snapshot whose bodies the next one can reuse, or None. Raises `NotReusableError`."""
        catalog = self._catalog
        if newest.number != self._number:  # a later manifest is damaged, and pruning assumes an unbroken chain
            return None
        if newest.shards[0].index > leader.applied_index:  # the nodes' disks were rolled back
            return None
        try:
            previous = catalog.snapshot(newest)
            sizes = self._destination.sizes(catalog.folder("bodies"))
            for bodies in previous.bodies:
                if (error := catalog.check_size(bodies.stored, sizes.get(bodies.stored.path))) is not None:
                    raise error
        except DamagedObjectError as error:
            raise NotReusableError(error.finding) from error
        return previous if leader.clock_ms - previous.full_ms < FULL_INTERVAL_MS else None

    def _commit(self, point: Point) -> None:
        if self._feed.view().has_shard_map:
            raise PermanentError("this release cannot back up a cluster with shards: no restore point was written")
        if not self._catalog.create_point(point):
            existing = self._catalog.point(point.number)
            if existing.writer != self._token:
                raise self._second_writer(point.number)
            if existing != point:
                raise BackupError(f"an earlier upload of point {point.number} has arrived late")
        self._number = point.number

    def _record(self, point: Point) -> None:
        if (cause := self._feed.record(point.at_ms, self._plan.every_ms)) is not None:
            self._listener.on_warning(f"the backup is complete, but the cluster's monitoring lacks it: {cause}")

    def _prune(self, now_ms: int) -> None:
        prune(self._catalog, None if self._plan.keep_ms is None else now_ms - self._plan.keep_ms)

    # --- the log ------------------------------------------------------------------------------------------------------

    def follow(self, until_s: float) -> bool:
        """Write log points after the newest point until `until_s`. Return False at once if the log has a gap.

        Raises `BackupError`, or `StoppedError` after writing a last point.
        """
        feed, point = self._feed, self._read_newest()
        if point is None or point.number != self._number or point.number == self._gap_after:
            return False
        self._use_source(self._source)
        recorded_s = feed.monotonic()
        while feed.monotonic() < until_s:
            tail = LogTail(self._catalog, point)
            try:
                is_complete = self._fill(tail, min(until_s, feed.monotonic() + LOG_POINT_S))
            except (StoppedError, ClusterUnavailableError):
                self._commit_log(tail)  # if the cluster is lost, these entries exist nowhere else
                raise
            point = self._commit_log(tail)
            if not is_complete:
                self._gap_after = point.number
                return False
            if feed.monotonic() - recorded_s >= RECORD_S:
                recorded_s = feed.monotonic()
                self._record(point)
        return True

    def _commit_log(self, tail: LogTail) -> Point:
        """Write a point if `tail` has entries, and return the newest point."""
        point = tail.finish(self._token)
        if point is None:
            return tail.previous
        self._commit(point)
        return point

    def _fill(self, tail: LogTail, until_s: float) -> bool:
        """Add entries to `tail` until `until_s`. Return False if no replica has the next one."""
        feed = self._feed
        while True:
            response = self._read_log(tail)
            if response is None:
                return False
            tail.add(response.entries or [])
            if feed.monotonic() >= until_s:
                return True
            if tail.index >= response.applied_index:
                self._wait_until(min(until_s, feed.monotonic() + LOG_POLL_S))

    def _read_log(self, tail: LogTail) -> BackupLogResponse | None:
        """Return the next entries from any replica, or None if those that respond no longer have them."""
        view, has_gap = self._feed.view(), False
        if view.cluster not in ("", self._catalog.cluster):  # the node was restored or recovered meanwhile
            return None
        self._kept_after = tail.previous.shards[0].index
        for node in sorted(view.sources, key=lambda name: name != self._source):
            response = self._request_log(node, self._kept_after, tail)
            if response is not None and response.entries is not None:
                if node != self._source:
                    self._use_source(node)
                return response
            has_gap |= response is not None
        if not has_gap:
            raise ClusterUnavailableError(f"no node can send the log; {view.cause}")
        return None

    def _use_source(self, node: str) -> None:
        """Read the log from `node`, and let all other replicas release theirs."""
        self._source = node
        for other in set(self._feed.view().sources) - {node}:
            self._feed.send(other, BackupLogRequest(0, 0, 0, None))

    def _request_log(self, node: str, keep_after: int | None, tail: LogTail | None = None) -> BackupLogResponse | None:
        """Return a replica's status and the entries after `tail`, or None if it does not respond."""
        feed, number = self._feed, next(self._request_numbers)
        if tail is None:
            feed.send(node, BackupLogRequest(number, 0, 0, keep_after))
        else:
            feed.send(node, BackupLogRequest(number, tail.index, OBJECT_BYTES, keep_after, (tail.term, tail.at_ms)))
        deadline_s = feed.monotonic() + REQUEST_TIMEOUT_S
        while feed.monotonic() < deadline_s and node in feed.view().sources:
            response = feed.receive(POLL_S)
            if isinstance(response, BackupLogResponse) and response.number == number:
                return response
        return None
