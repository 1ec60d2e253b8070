"""Shortens the intervals and thresholds that have no setting, and counts maintenance events.

It runs at the start of every process of the release under test. A name that no longer exists raises an error, so a
rename cannot silently restore the slow default.
"""

import atexit
import functools
import gc
import os
import sys
from importlib.machinery import PathFinder

MIB = 1024 * 1024
COUNTS, BOOT = os.environ["TRIMARAN_LIFETIME_COUNTS"], os.environ["TRIMARAN_LIFETIME_BOOT"]


def replace(owner, **values):
    for name, value in values.items():
        getattr(owner, name)
        setattr(owner, name, value)


def count(event):
    """Append a byte to the event's file, whose size is then the count of all processes."""
    with open(os.path.join(COUNTS, event), "ab") as file:
        file.write(b".")


def housekeeping(module):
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
        write(*arguments)
        count("checkpoints")

    module.LmdbState.write_checkpoint = counted


def tuning(module):
    module.Tuning.__init__ = functools.partialmethod(module.Tuning.__init__, log_retention_s=3.0)


def machine_clock(module):
    """After days of downtime the machines have just booted, and no time service vouches for their clocks."""
    with open(BOOT) as file:
        boot_s, uptime_s = float(file.read()), module.uptime_s
    replace(module, uptime_s=lambda: uptime_s() - boot_s, is_synchronized=lambda: False)


PATCHES = {
    "trimaran.storage.log.housekeeping": housekeeping,
    "trimaran.storage.database.lmdb_state": lmdb_state,
    "trimaran.cluster.raft.tuning": tuning,
    "trimaran.cluster.raft.clock": functools.partial(replace, STABLE_S=10.0),
    "trimaran.cluster.runtime.machine_clock": machine_clock,
    "trimaran.cluster.backup.writer": functools.partial(replace, LOG_POINT_S=2.0),
}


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
# A run starts hundreds of commands, which would spend a fifth of their time scanning the objects of their imports.
gc.set_threshold(200_000)
atexit.register(gc.freeze)
