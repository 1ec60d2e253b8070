"""Timer lanes: from level 8 on, timers take turns, so that one queue's backlog of timers cannot delay another queue.

A *lane* holds the timers of one kind for one queue, in the order of their due times. Kinds that do not name a queue by
its number have one lane each. The timers that were set at level 7 stay under their old keys and form `OLD_LANE`.

Every lane with timers has one *turn*: a key that is due no later than the lane's first timer, or that is due already.
`storage.rules.timers` serves the turns in order. A lane that still has due timers after its turn moves behind all lanes
that are due.

Cancelling a timer leaves the turn unchanged, and so does setting a timer that is later than the turn. Receives and acks
on a busy queue therefore write no turns, and a turn may find nothing to do. Future turns are rounded down to whole
seconds, so that the idle turns of thousands of queues share one log entry per second.
"""

from trimaran.storage import keys
from trimaran.storage.base.protocols import State
from trimaran.storage.limits import TIMER_TURN_ROUNDING_MS
from trimaran.storage.work.interfaces import Work


def first_timer(state: State, lane: bytes) -> bytes | None:
    """Find the key of the lane's earliest timer."""
    found = state.first(keys.lane_prefix(lane))
    return None if found is None else found[0]


def ensure_turn(work: Work, lane: bytes, due_ms: int) -> None:
    """Make sure that the lane has a turn by `due_ms`. A turn that is due already keeps its place."""
    turn = work.turns.get(lane) or work.state.get(keys.lane_key(lane))
    if turn is not None:
        work.turns[lane] = turn
        if keys.read_turn(turn)[0] <= max(due_ms, work.now_ms):
            return
        work.state.delete(turn)
    _put_turn(work, lane, _turn_ms(work, due_ms), 0)


def renew_turn(work: Work, lane: bytes, steps: int) -> None:
    """Replace the lane's turn by one for its first timer, or remove it if the lane is empty.

    `steps` is the number of timer steps that this entry has done: it orders the lanes that still have timers due.
    """
    turn = work.state.get(keys.lane_key(lane))
    if turn is None:
        return
    work.state.delete(turn)
    timer = first_timer(work.state, lane)
    if timer is None:
        work.state.delete(keys.lane_key(lane))
        work.turns.pop(lane, None)
    elif (due_ms := keys.read_timer(timer)[0]) > work.now_ms:
        _put_turn(work, lane, _turn_ms(work, due_ms), 0)
    else:
        _put_turn(work, lane, work.now_ms, work.index, steps)


def _turn_ms(work: Work, due_ms: int) -> int:
    rounded_ms = due_ms - due_ms % TIMER_TURN_ROUNDING_MS
    return rounded_ms if rounded_ms > work.now_ms else due_ms


def _put_turn(work: Work, lane: bytes, turn_ms: int, index: int, steps: int = 0) -> None:
    turn = work.turns[lane] = keys.turn_key(turn_ms, index, steps, lane)
    work.state.put(turn, keys.PRESENT)
    work.state.put(keys.lane_key(lane), turn)
    work.due_ms = min(work.due_ms, turn_ms)
