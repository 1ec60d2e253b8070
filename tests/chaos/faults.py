"""The catalogue of faults. Each is a small class: `inject` starts the fault and describes it, and `heal` removes it.

Faults in different layers (nodes, network, clients, clock) may overlap, but each layer has one at a time. A fault that
destroys a node's data runs alone, because nothing is guaranteed when one node has lost its data and another is
partitioned. A fault that waits for nodes to become ready also runs alone.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import zip_longest

from tests.chaos.fault import Fault
from tests.chaos.fault_calls import KillAtCommit, KillAtCopy, KillAtInstall, KillCopier, SyncFails, Wipe, WriteFails
from tests.chaos.fault_clients import SilentClients, SlowClients
from tests.chaos.fault_clocks import (
    ClockJump,
    PausedMachines,
    RepairedClocks,
    StepAll,
    StepAndRestart,
    StepMost,
    StepOne,
    WrongClockAtStart,
    WrongYearAtStart,
)
from tests.chaos.fault_disks import DiskFull, DiskLow, FewFlippedBits, FlippedBits, LostTail, PowerCut
from tests.chaos.fault_keys import RotateKey
from tests.chaos.fault_logs import CutLog, DeletedLog
from tests.chaos.fault_members import GrowAndShrink, Replace
from tests.chaos.fault_networks import Cut, CutAll, CutHalves, CutLeader, CutOneWay, CutRing, Loss, SlowLinks
from tests.chaos.fault_parts import DeletedFiles, FrozenProcess
from tests.chaos.fault_processes import (
    Freeze,
    Kill,
    KillAll,
    KillLeader,
    KillMajority,
    Pause,
    PauseLeader,
    PauseMajority,
    RollingRestart,
)
from tests.chaos.fault_releases import SwitchBySnapshot, SwitchRelease
from tests.chaos.fault_syncs import SlowDisks, SlowLeaderDisk

FAMILIES: dict[str, tuple[type[Fault], ...]] = {
    "processes": (Kill, KillLeader, KillMajority, KillAll, Pause, PauseLeader, PauseMajority, Freeze, RollingRestart),
    "system calls": (KillAtCommit, SyncFails, WriteFails),
    "copies": (Wipe, KillAtCopy, KillAtInstall, KillCopier),
    "disks": (PowerCut, DiskLow, DiskFull, SlowDisks, SlowLeaderDisk),
    "damage": (FlippedBits, FewFlippedBits, LostTail, CutLog, DeletedLog),
    "networks": (Cut, CutLeader, CutHalves, CutAll, CutOneWay, CutRing, Loss, SlowLinks),
    "clients": (SilentClients, SlowClients),
    "members": (Replace, GrowAndShrink),
    "releases": (SwitchRelease, SwitchBySnapshot),
    "parts": (FrozenProcess, DeletedFiles),
    "keys": (RotateKey,),
    "clocks": (
        ClockJump,
        StepAll,
        StepMost,
        StepOne,
        StepAndRestart,
        RepairedClocks,
        PausedMachines,
        WrongClockAtStart,
        WrongYearAtStart,
    ),
}
FAULTS = {kind.name: kind for kinds in FAMILIES.values() for kind in kinds}
"""Every fault by its name."""


def spread(names: Sequence[str], rng: random.Random) -> list[str]:
    """Return the faults in a random order in which every family occurs once before any occurs twice."""
    families = [[kind.name for kind in kinds if kind.name in names] for kinds in FAMILIES.values()]
    rng.shuffle(families)
    for family in families:
        rng.shuffle(family)
    return [name for turn in zip_longest(*families) for name in turn if name is not None]
