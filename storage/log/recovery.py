"""Recovery: finds out what of the log is whole, what is torn, and what is damaged. Nothing is changed.

Completed segments are taken as they are. The newest is synced, read from the disk and scanned, for that is all that a
crash can have caught. The next frame begins a segment, whose head says where this one ended. Only while spares are
missing does it follow the last frame, if all is in order (`Opened.may_go_on`).

    the last frame does not check, and nothing follows     torn: its sync never returned, and the log ends before it
    bytes of an entry do not match its seal                damaged, with a name: others can be asked for these bytes
    a frame is missing, and the saved state has all of it  the same, for the state knows the seals of what it needs
    a frame is missing otherwise                           `has_lost_data`: the replica cannot say what it has promised

A state that was taken from another replica says so. If this log did not have that state's last entry, it begins anew
after it: what older segments have from there on counts for nothing, and of what they have before it, what was taken
takes the place.

That a frame had been durable is shown by any later one, by the head of a later segment, or by the saved state. Only for
the very last frame there may be no witness, if it was damaged before anything followed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from trimaran.storage.base.protocols import DamageError
from trimaran.storage.log.compacted_file import KEPT, TAKEN, Kept, open_kept
from trimaran.storage.log.file_index import Homes
from trimaran.storage.log.files import Files
from trimaran.storage.log.format import Head, Seal
from trimaran.storage.log.preallocation import SPARE
from trimaran.storage.log.segment import LOG, UNKNOWN, Scan, Segment, open_complete, read_head, scan, segment_name

_NAME = re.compile(rf"(\d+)\.({LOG}|{KEPT}|{TAKEN}|{SPARE})")


class Taken(NamedTuple):
    """A state that was taken from another replica, and with which the log began anew."""

    number: int
    """Files with smaller numbers were there before."""
    last_index: int
    """The last entry that it had applied."""
    last_term: int


@dataclass(frozen=True)
class Saved:
    """The saved state's knowledge of the log. It was saved when frame `frame` was durable."""

    index: int = 0
    """The last entry that it has applied."""
    term: int = 0
    """That entry's term."""
    frame: int = 0
    own: Mapping[str, bytes] = field(default_factory=dict)
    """The replica's own values as of that frame."""
    taken: Taken | None = None
    """The last state that was taken from another replica."""
    before: tuple[int, int] = (0, 0)
    """Index and term of the entry after which the contiguous log began. Older ones may be damaged, or mended."""


NOTHING = Saved()
"""A state that was never saved."""


@dataclass
class Opened:
    """The log as it was found."""

    numbers: count[int]
    """For the names of new files."""
    homes: Homes = field(default_factory=Homes)
    newest: Segment | None = None
    taken_state: Taken | None = None
    since: int = 1
    """The entry with which the log last began anew."""
    first_index: int = 1
    before_term: int = 0
    """Term of the entry before the first."""
    next_index: int = 1
    frame: int = 0
    """Number of the last frame."""
    commit_index: int = 0
    own: dict[str, bytes] = field(default_factory=dict)
    damaged: dict[int, Seal] = field(default_factory=dict)
    """Entries known to be damaged, by their seals; `UNKNOWN` where not even that is left."""
    has_lost_data: bool = False
    was_torn: bool = False
    unreadable: list[str] = field(default_factory=list)
    """Files that do not even say what they hold. They are left alone."""
    taken: list[Kept] = field(default_factory=list)
    """Bodies that came from other replicas for a state that has not come yet."""
    unused: list[tuple[str, int]] = field(default_factory=list)
    """Spares, and what was about to become a segment when the process ended, with their bytes."""

    @property
    def may_go_on(self) -> bool:
        """Whether frames may be appended to the newest segment: all is in order, and its head tells of this log."""
        if self.newest is None or self.has_lost_data or self.was_torn or self.damaged or self.unreadable:
            return False
        head = self.newest.head
        return head.since == self.since and (self.taken_state is None or self.taken_state.number < head.number)


def open_log(files: Files, saved: Saved) -> Opened:
    """Find out what is there."""
    sizes = files.sizes()
    names = sorted((int(parts[1]), parts[2], name) for name in sizes if (parts := _NAME.fullmatch(name)))
    taken_number = 0 if saved.taken is None else saved.taken.number  # there may be no file any more that had it
    found = Opened(count(max(names[-1][0] + 1 if names else 1, taken_number)))
    found.unused = [(name, sizes[name]) for _, kind, name in names if kind == SPARE]
    _open_kept(files, sizes, names, TAKEN, found.taken.append, found)
    scans = _open_segments(files, sizes, [number for number, kind, _ in names if kind == LOG], saved, found)
    has_holes = bool(found.unreadable) or any(scanned.is_cut_short for _, scanned in scans)
    _open_kept(files, sizes, names, KEPT, found.homes.add_kept, found)
    for segment, scanned in scans:
        found.damaged |= {i: seal for i, seal in scanned.damaged.items() if found.homes.find(i) is segment}
    _bound(saved, found, has_holes)
    return found


def _open_kept(
    files: Files,
    sizes: dict[str, int],
    names: list[tuple[int, str, str]],
    kind: str,
    add: Callable[[Kept], None],
    found: Opened,
) -> None:
    for number, each, name in names:
        if each == kind:
            try:
                add(open_kept(files, number, sizes[name], kind))
            except DamageError:
                found.unreadable.append(name)


def _open_segments(
    files: Files, sizes: dict[str, int], numbers: list[int], saved: Saved, found: Opened
) -> list[tuple[Segment, Scan]]:
    """Open the segments, the newest first, since each says where the one before ended. Returns what was scanned."""
    segments: list[Segment] = []
    scans: list[tuple[Segment, Scan]] = []
    newest: Head | None = None
    durable = saved.frame
    for number in reversed(numbers):
        name = segment_name(number)
        head = read_head(files, number)
        if head is None:
            found.unreadable.append(name)
            found.has_lost_data = found.has_lost_data or not segments
            continue
        segment = open_complete(files, head, sizes[name]) if segments else None
        if segment is None:
            files.open(name).sync()  # what only the page cache has becomes durable, or is not believed
            scanned = scan(files.read_disk(name), head, durable)
            found.was_torn |= scanned.is_torn and not segments
            if not scanned.frames and durable < head.frame:
                found.unused.append((name, sizes[name]))  # a head without a frame promises nothing
            else:
                segment = Segment(files, head, sizes[name], scanned.end, scanned.rows, scanned.place)
                scans.append((segment, scanned))
                newest = newest or head
        if segment is not None:
            segments.append(segment)
        durable = head.frame - 1
    found.taken_state = saved.taken or (Taken(*newest.taken) if newest and newest.taken else None)
    _settle(list(reversed(segments)), found.taken_state, found)
    found.own, found.frame = dict(saved.own), saved.frame
    if newest is not None:
        _read_newest(newest, *scans[0], saved, found)
    else:
        found.has_lost_data = found.has_lost_data or saved.frame > 0
    return scans


def _settle(segments: list[Segment], taken: Taken | None, found: Opened) -> None:
    """Make the segments the homes of their entries, and what was taken with a state that of older ones."""
    older = 0 if taken is None else sum(segment.head.number < taken.number for segment in segments)
    for segment in segments[:older]:
        found.homes.add_segment(segment)
    if taken is not None:
        for kept in found.taken:
            if kept.number < taken.number:
                found.homes.add_kept(kept)
        found.taken = [kept for kept in found.taken if kept.number > taken.number]
    for segment in segments[older:]:
        found.homes.add_segment(segment)


def _read_newest(head: Head, segment: Segment, scanned: Scan, saved: Saved, found: Opened) -> None:
    """Take from the newest segment's head and frames what is not in the saved state yet."""
    found.newest, found.next_index = segment, segment.end
    found.has_lost_data = found.has_lost_data or scanned.is_cut_short or scanned.missing_frame > saved.frame
    if saved.frame < head.frame:
        found.own, found.frame = dict(head.own), head.frame - 1
    for frame in scanned.frames:
        if frame.number > found.frame:
            found.own |= frame.own
            found.frame = frame.number
        found.commit_index = frame.commit


def _bound(saved: Saved, found: Opened, has_holes: bool) -> None:
    """Settle where the contiguous log begins and ends."""
    is_older = found.newest is not None and saved.taken is not None and found.newest.head.number < saved.taken.number
    if found.newest is None or is_older or saved.index >= found.next_index:
        found.since = found.first_index = found.next_index = saved.index + 1
        found.before_term = saved.term
    else:
        found.since = found.newest.head.since
        found.first_index = found.homes.unbroken_from(found.since)
        if found.first_index <= saved.before[0] + 1:
            found.first_index, found.before_term = saved.before[0] + 1, saved.before[1]
        else:
            found.before_term = _term_before(found.homes, found.first_index)
    has_unknown = any(saved.index < index and seal == UNKNOWN for index, seal in found.damaged.items())
    has_gap = saved.index + 1 < found.first_index and has_holes  # without holes, only the state is lost
    found.has_lost_data = found.has_lost_data or has_unknown or has_gap
    found.commit_index = max(saved.index, min(found.commit_index, found.next_index - 1))


def _term_before(homes: Homes, index: int) -> int:
    """The term of the entry before the contiguous log, which begins with a segment, or after a mended entry."""
    oldest = homes.find(index)
    assert isinstance(oldest, Segment)
    seal = None if oldest.first == index else homes.fingerprint(index - 1) or oldest.fingerprint(index - 1)
    return oldest.head.before_term if seal is None else seal.term
