"""A replica without a cluster, on the real log and a disk in memory, that knows what it has promised.

It does by chance all that a replica does with its log: appends, takes back, applies, saves its state, consumes, drops
and moves. Whatever the disk does meanwhile, `restart` holds what is found against the naive model: a list of entries.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from time import sleep

from msgspec.structs import replace

from tests.simulation.files import MemoryFiles
from trimaran.storage.base.background import no_pause
from trimaran.storage.log.body_export import PartialEntry
from trimaran.storage.log.compaction import Compaction
from trimaran.storage.log.files import Files
from trimaran.storage.log.format import fingerprint_of
from trimaran.storage.log.log import DiskLog
from trimaran.storage.log.recovery import Checkpoint

SEGMENT_BYTES = 96 * 1024

Needed = dict[int, list[tuple[int, int]]]


@dataclass
class Model:
    """All that the log shall hold."""

    entries: list[tuple[int, bytes]] = field(default_factory=list)
    """Term and payload of each, from index 1 on."""
    metadata: dict[str, bytes] = field(default_factory=dict)

    def copy(self) -> Model:
        return Model(list(self.entries), dict(self.metadata))


@dataclass
class State:
    """What applying has made of the entries. Implements `storage.log.live_ranges.LiveRanges`."""

    index: int = 0
    needed: Needed = field(default_factory=dict)

    def first(self, index: int) -> int | None:
        return min((each for each in self.needed if each >= index), default=None)

    def ranges(self, first: int, end: int) -> Iterator[tuple[int, list[tuple[int, int]]]]:
        yield from sorted((index, ranges) for index, ranges in self.needed.items() if first <= index < end)


class Replica:
    """One replica, through any number of lives."""

    def __init__(self, seed: int, folder: Files | None = None) -> None:
        self.random = Random(seed)
        self.files = MemoryFiles(self.random)
        self.folder: Files = folder or self.files
        """Where the log is."""
        self.is_full = False
        """Whether only acks are taken."""
        self.model = Model()
        """As of the open tick."""
        self.promised = Model()
        """As of the last sync: this was acknowledged."""
        self.state, self.saved_state = State(), State()
        self.checkpoint = Checkpoint()
        self.term = 1
        self.commit_index = 0
        self.compacting: Compaction | None = None
        self.log = self.open()

    def open(self) -> DiskLog:
        return DiskLog(
            self.folder,
            self.checkpoint,
            segment_bytes=SEGMENT_BYTES,
            spares=4,
            salt=self.salt,
        )

    def salt(self) -> int:
        """A number that nobody knows before."""
        return self.random.getrandbits(63)

    # --- what a replica does ------------------------------------------------------------------------------------------

    def run_until_crash(self) -> None:
        """Go on until the disk or the process ends it."""
        while True:
            self.tick()

    def tick(self) -> None:
        """One tick, and what is done between two."""
        self.change()
        self.commit()
        self.promised = self.model.copy()
        self.commit_index = self.random.randint(self.commit_index, len(self.model.entries))
        self.apply()
        if self.random.random() < 0.3 or self.is_full:
            self.request_checkpoint()
        if self.random.random() < 0.3 or self.is_full:
            self.log.keep_from(self.commit_index if self.is_full else self.random.randint(0, self.commit_index))
        if self.random.random() < 0.3 or self.is_full:
            self.log.drop(self.live_ranges())
        if self.random.random() < 0.2:
            self.compact()
        if self.random.random() < 0.1:
            self.log.spares.fill(lambda _: None)

    def commit(self) -> None:
        """Make the tick durable."""
        self.log.write(self.commit_index)
        self.log.sync()

    def live_ranges(self) -> State:
        """By what files are dropped and moved."""
        return self.saved_state

    def change(self) -> None:
        """Append, take back, and change own values."""
        random, entries = self.random, self.model.entries
        if random.random() < (0.02 if self.is_full else 0.1) and len(entries) > self.commit_index:
            self.term += 1
            index = random.randint(max(self.commit_index + 1, self.log.first_index), len(entries))
            self.log.truncate(index)
            del entries[index - 1 :]
        for _ in range(random.choice((0, 1, 1, 1, 2, 5))):
            size = random.choice((0, 10, 300, 3_000, 9_000, random.randrange(60_000)))
            payload = random.randbytes(min(size, 300) if self.is_full else size)
            entries.append((self.term, payload))
            self.log.append(len(entries), self.term, payload)
        if random.random() < 0.1:
            name = random.choice(("hard", "cluster"))
            self.model.metadata[name] = random.randbytes(random.randrange(1, 50))
            self.log.set_metadata(name, self.model.metadata[name])

    def apply(self) -> None:
        """Apply what is committed, and consume some of what waits."""
        random, state = self.random, self.state
        for index in range(state.index + 1, self.commit_index + 1):
            size = len(self.model.entries[index - 1][1])
            cuts = sorted(random.randint(0, size) for _ in range(4))
            ranges = [(a, b - a) for a, b in ((cuts[0], cuts[1]), (cuts[2], cuts[3])) if b > a]
            if ranges and random.random() < 0.7 and not self.is_full:
                state.needed[index] = ranges
        state.index = self.commit_index
        for index in list(state.needed):
            if random.random() < 0.1:
                state.needed[index].pop()
                if not state.needed[index]:
                    del state.needed[index]

    def request_checkpoint(self) -> None:
        """Make the state durable, which knows up to where the log was."""
        self.saved_state = deepcopy(self.state)
        index = self.state.index
        term = self.model.entries[index - 1][0] if index else 0
        self.checkpoint = replace(
            self.checkpoint, index=index, term=term, frame=self.log.frame, metadata=dict(self.model.metadata)
        )

    def compact(self) -> None:
        """Begin to move what is left of files that are mostly dead, or end it some ticks later."""
        if self.compacting is None:
            self.compacting = self.log.start_compaction(self.live_ranges())
        else:
            self.compacting.run(lambda _: None)
            self.log.finish_compaction(self.compacting)
            self.compacting = None

    def repair(self) -> None:
        """Give some entry its bytes anew, as if it had been damaged."""
        self.request_checkpoint()
        log, entries = self.log, self.model.entries
        recent = range(max(self.checkpoint.index + 1, log.first_index), len(entries) + 1)
        if recent and self.random.random() < 0.5:
            index = self.random.choice(recent)
            log.rewrite({index: entries[index - 1][1]})
        elif self.saved_state.needed:
            index, ranges = self.random.choice(list(self.saved_state.needed.items()))
            term, payload = entries[index - 1]
            log.keep_from(index + 1)
            self.checkpoint = log.describe_checkpoint(self.checkpoint.index, self.checkpoint.term)
            fragments = [(offset, payload[offset : offset + size]) for offset, size in ranges]
            assert log.add_repaired(
                [PartialEntry(index, fingerprint_of(index, term, payload), fragments)], [(index, index + 1)]
            )

    # --- another replica ----------------------------------------------------------------------------------------------

    def disagree(self) -> None:
        """Append what nobody will commit."""
        for _ in range(self.random.randrange(4)):
            self.model.entries.append((self.term, self.random.randbytes(self.random.randrange(20_000))))
            self.log.append(len(self.model.entries), *self.model.entries[-1])
        self.term += 1
        self.commit()
        self.promised = self.model.copy()

    def take_from(self, giver: Replica) -> None:
        """Take all that the other one has, and then its state in the place of this one's."""
        body_import = self.log.body_import
        while (upto := max(self.checkpoint.index, body_import.upto)) < giver.checkpoint.index:
            body_import.add(
                giver.log.start_export(giver.live_ranges(), upto, self.random.randrange(1, 200_000)).read(no_pause)
            )
        body_import.finish()
        while not body_import.is_done:
            sleep(0)
        index, term = giver.checkpoint.index, giver.checkpoint.term
        if index <= self.checkpoint.index:
            return
        snapshot = self.checkpoint.snapshot
        if not self.log.contains_entry(index, term):
            snapshot, self.model.entries = self.log.reset_after(index, term), giver.model.entries[:index]
        self.saved_state = deepcopy(giver.saved_state)
        self.checkpoint = Checkpoint(index, term, self.log.frame, dict(self.model.metadata), snapshot)
        self.promised = self.model.copy()
        self.restart(power=False)

    # --- what must hold -----------------------------------------------------------------------------------------------

    def restart(self, *, power: bool = True) -> None:
        """End the process, open the log again, and look whether everything promised is there."""
        self.files.restart(power=power)
        self.log, self.compacting = self.open(), None
        assert not self.log.has_lost_data
        assert not self.log.unreadable
        assert not self.log.damaged
        if not self.holds(self.model):
            self.model = self.promised.copy()  # the frame that was being written is gone, all of it
        self.promised = self.model.copy()
        self.check()
        self.state = deepcopy(self.saved_state)
        self.commit_index = max(self.state.index, self.log.commit_index)
        assert self.commit_index <= len(self.model.entries)

    def check(self) -> None:
        """The log holds what the model has, and every range that the state needs."""
        assert self.holds(self.model)
        for index, ranges in self.saved_state.needed.items():
            payload = self.model.entries[index - 1][1]
            for offset, size in ranges:
                assert self.log.read(index, offset, size) == payload[offset : offset + size]

    def holds(self, model: Model) -> bool:
        """Whether the log has exactly the model's entries, as far back as it goes, and its own values."""
        metadata = {name: value for name in ("hard", "cluster") if (value := self.log.metadata(name)) is not None}
        if self.log.last_index != len(model.entries) or metadata != model.metadata:
            return False
        first = self.log.first_index
        before_term = model.entries[first - 2][0] if first > 1 else 0
        return self.log.term(first - 1) == before_term and all(
            (logged := self.log.get_entry(index)) is not None
            and (logged.term, logged.payload) == model.entries[index - 1]
            for index in range(first, len(model.entries) + 1)
        )
