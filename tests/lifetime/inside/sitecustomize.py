"""Shortens the intervals and thresholds that have no setting, simulates the machine, and counts maintenance events.

It runs at the start of every process of the release under test. A name that no longer exists raises an error, so a
rename cannot silently restore the slow default.
"""

import atexit
import functools
import gc
import os
import resource
import select
import sys
import time
from contextlib import suppress
from importlib.machinery import PathFinder

MIB = 1024 * 1024
POLL_S = 0.01
STALL_S = 0.5
COUNTS, MACHINE, SWEEP, SIZE = (os.environ[f"LIFETIME_{name}"] for name in ("COUNTS", "MACHINE", "SWEEP", "SIZE"))


def replace(owner, **values):
    for name, value in values.items():
        getattr(owner, name)
        setattr(owner, name, value)


def count(event):
    """Append a byte to the event's file, whose size is then the count of all processes."""
    with open(os.path.join(COUNTS, event), "ab") as file:
        file.write(b".")


def fact(name):
    """Read a current property of this machine."""
    with open(os.path.join(MACHINE, f".{name}")) as file:
        return file.read()


def wait_for_disk(syncs):
    if delay_s := float(fact("sync-delay")):
        select.select((), (), (), syncs * delay_s)  # the injected latency


def slowed(sync):
    def slow_sync(descriptor):
        wait_for_disk(1)
        sync(descriptor)

    return slow_sync


def housekeeping(module):
    if SIZE == "small":
        replace(module, COMPACTION_BYTES_MIN=2 * MIB, BACKOFF_S=1.0, BACKOFF_LOW_SPACE_S=1.0)
    finish = module.Housekeeping._finish

    def counted(self, compaction):
        finish(self, compaction)
        if compaction.compacted is not None:
            count("compactions")

    module.Housekeeping._finish = counted


def lmdb_state(module):
    write = module.LmdbState.write_checkpoint

    def counted(*arguments):
        wait_for_disk(2)  # LMDB syncs the data pages, and then the meta page
        write(*arguments)
        count("checkpoints")

    module.LmdbState.write_checkpoint = counted


def tuning(module):
    # The log keeps the cached entries. In files of 1 MiB, the default cache alone can take 30 MiB of disk space.
    if SIZE == "small":
        module.Tuning.__init__ = functools.partialmethod(
            module.Tuning.__init__, log_retention_s=3.0, cache_bytes=4 * MIB
        )


def machine_clock(module):
    booted_s, uptime_s = float(fact("booted")), module.uptime_s
    replace(module, uptime_s=lambda: uptime_s() - booted_s, is_synchronized=lambda: fact("synchronized") == "True")
    replace(module, boot_id=lambda: fact("boot-id"))


def departures(module):
    """Stall a sweep that has found leases, for as long as the file `SWEEP` exists."""
    import asyncio

    def stall():
        with suppress(FileNotFoundError), open(SWEEP, "r+") as file:
            file.write("stalled")
        while os.path.exists(SWEEP):
            time.sleep(POLL_S)

    class StallingClient:
        def __init__(self, client):
            self._client = client

        def __getattr__(self, name):
            return getattr(self._client, name)

        async def submit(self, operation, **options):
            reply = await self._client.submit(operation, **options)
            if isinstance(reply.outcome, module.AbandonedLeases) and reply.outcome.claims:
                await asyncio.to_thread(stall)
            return reply

    create = module.Departures.__init__
    module.Departures.__init__ = lambda self, client, **others: create(self, StallingClient(client), **others)


def key_counts(module):
    """After each checkpoint, write the replica's number of idempotency keys to a file. No API shows that number."""
    from trimaran.storage import keys, records

    lmdb_state(module)
    write = module.LmdbState.write_checkpoint

    def recorded(self, checkpoint):
        write(self, checkpoint)
        if (shard := self.get(keys.SHARD_KEY)) is not None:
            path = os.path.join(MACHINE, f".keys-{self.path.parents[2].name}")
            with open(f"{path}.new", "w") as file:
                file.write(str(records.decode_shard(shard).keys))
            os.replace(f"{path}.new", path)

    module.LmdbState.write_checkpoint = recorded


def stalls(module):
    """Log each long delay of the event loop. The product only counts it in a histogram, which a restart clears."""
    import structlog

    probe, before = module.ProcessMeter._probe, {}

    def usage():
        with open("/proc/thread-self/schedstat") as file:
            running_ns, runnable_ns, _ = map(int, file.read().split())
        faults = resource.getrusage(resource.RUSAGE_THREAD).ru_majflt
        return {"running_ms": running_ns // 1_000_000, "runnable_ms": runnable_ns // 1_000_000, "page_reads": faults}

    def logged(self):
        now = usage()
        if (lag_s := self._loop.time() - self._due_s) >= STALL_S:
            # The rest of the time was spent on waiting for the disk or the GIL.
            spent = {name: now[name] - value for name, value in before.items()}
            structlog.get_logger().warning("the event loop stalled", seconds=round(lag_s, 1), **spent)
        before.update(now)
        probe(self)

    module.ProcessMeter._probe = logged


PRODUCTION_PATCHES = {
    "trimaran.storage.log.housekeeping": housekeeping,
    "trimaran.storage.database.lmdb_state": key_counts,
    "trimaran.cluster.runtime.machine_clock": machine_clock,
    "trimaran.cluster.metrics": stalls,
}
COMPRESSED_PATCHES = {
    "trimaran.storage.log.housekeeping": housekeeping,
    "trimaran.storage.database.lmdb_state": lmdb_state,
    "trimaran.cluster.raft.tuning": tuning,
    "trimaran.cluster.raft.clock": functools.partial(replace, STABLE_S=10.0),
    "trimaran.cluster.runtime.machine_clock": machine_clock,
    "trimaran.api.stream.departures": departures,
    "trimaran.cluster.backup.writer": functools.partial(replace, LOG_POINT_S=2.0),
}
PATCHES = PRODUCTION_PATCHES if SIZE == "production" else COMPRESSED_PATCHES


class PatchingFinder:
    """Patches a module when it is imported. Importing them all here would slow down every command."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in PATCHES:
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec


sys.meta_path.insert(0, PatchingFinder)
replace(os, fsync=slowed(os.fsync), fdatasync=slowed(os.fdatasync))
# A run starts hundreds of commands, which would spend a fifth of their time scanning the objects of their imports.
gc.set_threshold(200_000)
atexit.register(gc.freeze)
