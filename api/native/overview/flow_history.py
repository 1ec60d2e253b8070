"""The chart history of all queues: rates, depth and age, in one SQLite file that all gateways of a node read.

Samples are kept in tiers of fixed length, with coarser resolution for older data. Rows are ordered by time, so a sample
of 10,000 queues is one append. An empty, idle queue has no row. The file is neither replicated nor synced: if it is
lost or damaged, the charts start empty again.

One worker thread accesses the file. Rows are passed in and out as a single JSON text, because a thread that reacquired
the GIL after each row would have to wait for the busy event loop every time.
"""

import asyncio
import hashlib
import sqlite3
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import Literal

import msgspec

from trimaran.cluster.client.errors import ClusterError
from trimaran.storage.operations.queues import QueueInfo

STEP_S = 10
TIERS = {STEP_S: 15 * 60, 60: 2 * 3600, 15 * 60: 3 * 86_400}
"""The retention of each tier in seconds, keyed by its step. That is 498 samples, which cover a weekend."""
RECENT_S = 60
"""The window over which current rates are averaged. With a shorter one, batched work makes them jump."""
READ_TIMEOUT_S = 1.0
"""How long a reader waits for the file. Pages must load even when the disk hangs."""
ALL_QUEUES = 0
"""The series id of all queues combined."""
INCOMPLETE = -1
"""The series id of a marker for times at which a shard could not be read. A queue without a row is then unknown rather
than empty, and so is the total.
"""

_SCHEMA = """
PRAGMA synchronous = OFF;
PRAGMA secure_delete = OFF;
PRAGMA temp_store = MEMORY;
CREATE TABLE IF NOT EXISTS times (step, at, covered_ms, PRIMARY KEY (step, at)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS samples (
    step, at, series, came, went, ready, oldest_s, PRIMARY KEY (step, at, series)
) WITHOUT ROWID;
"""
_INSERT = """
INSERT INTO samples SELECT ?, ?, CAST(key AS INTEGER) AS series,
    json_extract(value, '$[0]'), json_extract(value, '$[1]'), json_extract(value, '$[2]'), json_extract(value, '$[3]')
FROM json_each(?) ORDER BY series
"""
_WITHIN = "WHERE step = :fine AND at >= :at AND at < :at + :coarse"
_MERGE = (
    f"REPLACE INTO times SELECT :coarse, :at, sum(covered_ms) FROM times {_WITHIN} GROUP BY step",
    "REPLACE INTO samples SELECT :coarse, :at, series, sum(came), sum(went), max(ready), max(oldest_s) "
    f"FROM samples {_WITHIN} GROUP BY series",
)
_READ = f"""
SELECT json_group_array(json_array(
    times.at, wanted.value, covered_ms, ifnull(came, 0), ifnull(went, 0), ifnull(ready, 0), ifnull(oldest_s, 0)
))
FROM times CROSS JOIN json_each(?) AS wanted
LEFT JOIN samples ON samples.step = times.step AND samples.at = times.at AND series = wanted.value
WHERE times.step = ? AND times.at > ? AND times.at % ? = 0 AND (
    samples.series != {ALL_QUEUES} OR NOT EXISTS (
        SELECT 1 FROM samples AS marker
        WHERE marker.step = times.step AND marker.at = times.at AND marker.series = {INCOMPLETE}
    )
)
"""
_RECENT = "SELECT max(at), sum(covered_ms) FROM times WHERE step = ? AND at > ?"
_SUMS = """
SELECT json_group_array(series), json_group_array(total) FROM (
    SELECT series, sum({column}) AS total FROM samples WHERE step = ? AND at > ? AND {column} > 0 GROUP BY series
)
"""
_RATES = """
SELECT json_group_object(CAST(series AS TEXT), json_array(came * 1000.0 / :ms, went * 1000.0 / :ms)) FROM (
    SELECT series, sum(came) AS came, sum(went) AS went
    FROM times CROSS JOIN json_each(:series) AS wanted
    CROSS JOIN samples ON samples.step = times.step AND samples.at = times.at AND series = wanted.value
    WHERE times.step = :step AND times.at > :since GROUP BY series
)
"""
_WORK = """
SELECT json_group_object(name, json_array(covered_ms, came, acked)) FROM (
    SELECT wanted.key AS name, sum(covered_ms) AS covered_ms,
        sum(ifnull(came, 0)) AS came, sum(ifnull(went, 0)) AS acked
    FROM json_each(?) AS wanted
    CROSS JOIN times ON times.step = json_extract(value, '$[1]') AND times.at > json_extract(value, '$[2]')
    LEFT JOIN samples ON samples.step = times.step AND samples.at = times.at AND series = json_extract(value, '$[0]')
    GROUP BY name
)
"""
_DAMAGED = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)

Direction = Literal["came", "went"]
Measured = tuple[int, int, int, int]
"""The `came`, `went`, `ready` and `oldest_s` fields of a `Sample`."""


class Sample(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One interval of `covered_ms`: messages that `came` and `went`, and the highest sampled depth and age."""

    at_s: int
    series: int
    covered_ms: int
    came: int
    went: int
    ready: int
    oldest_s: int


class Rates(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The number of messages that enter and leave a queue per second."""

    in_per_s: float = 0.0
    out_per_s: float = 0.0

    def drain_ms(self, ready: int) -> int | None:
        """Estimate the time until no message is ready. Return None if the backlog is not shrinking."""
        if not ready:
            return 0
        gain = self.out_per_s - self.in_per_s
        return round(1000 * ready / gain) if gain > 0 else None


class Work(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The number of messages that entered a queue, and that were acked, in a time of `covered_ms`."""

    covered_ms: int
    came: int
    acked: int


def work_series(series: int) -> int:
    """Return the id of a queue's second series, in which `went` counts only acks. A column for them would make the file
    unusable after a rollback.
    """
    return INCOMPLETE - 1 - series


def series_of(queue: QueueInfo) -> int:
    """Return a queue's series id, which is the same in all gateways. A recreated queue gets a new id."""
    digest = hashlib.blake2b(f"{queue.queue} {queue.created_ms}".encode(), digest_size=8).digest()
    return int.from_bytes(digest) >> 1


class FlowHistory:
    """The samples of one node. Without a `path`, nothing is stored. All methods raise `ClusterError`."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._thread = ThreadPoolExecutor(1, "flow")
        self._sums: dict[int, int] = {}
        self._sums_of: object = None

    async def add(self, now_s: int, covered_ms: int, measured: Mapping[int, Measured]) -> None:
        """Store one measurement per series, and delete expired samples."""
        at_s = now_s - now_s % STEP_S
        rows = msgspec.json.encode(measured).decode()

        def add(database: sqlite3.Connection) -> None:
            _merge(database, at_s)
            _expire(database, at_s)
            database.execute("INSERT INTO times VALUES (?, ?, ?)", (STEP_S, at_s, covered_ms))
            database.execute(_INSERT, (STEP_S, at_s, rows))

        await self._in_thread(add, None)

    async def read(self, series: list[int], step_s: int, since_s: int, every: int = 1) -> list[Sample]:
        """Read the samples of one tier, oldest first. With `every`, return only every nth sample."""

        def read(database: sqlite3.Connection) -> list[Sample]:
            (text,) = database.execute(_READ, (str(series), step_s, since_s, every * step_s)).fetchone()
            return sorted(msgspec.json.decode(text, type=list[Sample]), key=lambda sample: sample.at_s)

        return await self._in_thread(read, READ_TIMEOUT_S)

    async def rates(self, now_s: int, series: list[int]) -> dict[int, Rates] | None:
        """Read the current rates of `series`; idle ones may be missing. Return None if there are no recent samples."""

        def rates(database: sqlite3.Connection) -> dict[int, Rates] | None:
            database.execute("BEGIN")  # so that both statements see the same samples
            _, covered_ms = database.execute(_RECENT, (STEP_S, now_s - RECENT_S)).fetchone()
            if not covered_ms:
                return None
            wanted = {"ms": covered_ms, "step": STEP_S, "since": now_s - RECENT_S, "series": str(series)}
            (text,) = database.execute(_RATES, wanted).fetchone()
            return msgspec.json.decode(text, type=dict[int, Rates])

        return await self._in_thread(rates, READ_TIMEOUT_S)

    async def work(self, now_s: int, starts_s: Iterable[tuple[QueueInfo, int]]) -> dict[str, Work]:
        """Sum the samples of each queue that began after its start time. A queue is missing if there are none."""
        wanted = {}
        for queue, start_s in starts_s:
            step_s = next((step_s for step_s, kept_s in TIERS.items() if kept_s >= now_s - start_s), max(TIERS))
            wanted[queue.queue] = work_series(series_of(queue)), step_s, start_s + STEP_S

        def work(database: sqlite3.Connection) -> dict[str, Work]:
            (text,) = database.execute(_WORK, (msgspec.json.encode(wanted).decode(),)).fetchone()
            return msgspec.json.decode(text, type=dict[str, Work])

        return await self._in_thread(work, READ_TIMEOUT_S)

    async def sums(self, now_s: int, column: Direction) -> dict[int, int]:
        """Sum the recent inflow or outflow of every active series. The sums have the same order as the current rates.

        The result is cached until the next sample, because 10,000 series take about 30 ms.
        """

        def sums(database: sqlite3.Connection) -> dict[int, int]:
            window = STEP_S, now_s - RECENT_S
            recent = column, database.execute(_RECENT, window).fetchone()
            if recent != self._sums_of:
                texts = database.execute(_SUMS.format(column=column), window).fetchone()
                series, totals = (msgspec.json.decode(text, type=list[int]) for text in texts)
                self._sums = dict(zip(series, totals, strict=True))
                self._sums_of = recent
            return self._sums

        return await self._in_thread(sums, READ_TIMEOUT_S)

    async def close(self) -> None:
        """Stop the worker thread."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _in_thread[T](self, work: Callable[[sqlite3.Connection], T], timeout_s: float | None) -> T:
        try:
            async with asyncio.timeout(timeout_s):
                return await asyncio.wrap_future(self._thread.submit(self._in_transaction, work))
        except (OSError, sqlite3.Error, msgspec.DecodeError) as error:
            cause = (error.strerror or "the disk is slow") if isinstance(error, OSError) else str(error)
            raise ClusterError("not_done", f"this node's chart history is unavailable: {cause}") from error

    def _in_transaction[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run `work` in a transaction. The file is reopened each time, as another gateway or an operator may delete
        it.
        """
        if self._path is not None and not self._path.exists():
            self._path.touch(0o600)
        try:
            with closing(sqlite3.connect(self._path or ":memory:")) as database, database:
                database.executescript(_SCHEMA)
                return work(database)
        except sqlite3.DatabaseError as error:
            if self._path is not None and getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGED:
                with suppress(OSError):
                    self._path.unlink()
            raise


def _merge(database: sqlite3.Connection, at_s: int) -> None:
    """Aggregate each coarser interval that has ended since the last sample, however long ago that sample was."""
    (last_s,) = database.execute("SELECT CAST(max(at) AS INTEGER) FROM times WHERE step = ?", (STEP_S,)).fetchone()
    for fine, coarse in pairwise(TIERS):
        if last_s is not None and last_s // coarse < at_s // coarse:
            for statement in _MERGE:
                database.execute(statement, {"fine": fine, "coarse": coarse, "at": last_s - last_s % coarse})


def _expire(database: sqlite3.Connection, at_s: int) -> None:
    """Delete expired samples, and samples in the future, which exist after the clock was set back."""
    for step_s, kept_s in TIERS.items():
        for table in ("times", "samples"):
            database.execute(f"DELETE FROM {table} WHERE step = ? AND at <= ?", (step_s, at_s - kept_s))
            database.execute(f"DELETE FROM {table} WHERE step = ? AND at >= ?", (step_s, at_s))
