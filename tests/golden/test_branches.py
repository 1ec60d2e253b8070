"""Each old branch of the rules has a golden log that fails without it."""

import functools

import pytest

from tests.golden import branches, logs, old_branches, symbols

pytestmark = pytest.mark.slow

WITHOUT_EFFECT = {
    "rules/links.py unlink SHARDS_LEVEL",
    "rules/quotas.py delete_quota MESSAGE_OVERHEAD_LEVEL",
    "rules/settle.py settle LATE_ACK_LEVEL",
    "rules/timers.py _clean TIMER_TURNS_LEVEL",
    "work/unit_of_work.py UnitOfWork.cancel_timer TIMER_TURNS_LEVEL",
    "work/unit_of_work.py UnitOfWork.forget_chunk LIFETIMES_LEVEL",
    "work/unit_of_work.py UnitOfWork.forget_chunk ORIGINS_LEVEL",
}
"""Each of these only skips the search for a kind of record that no rule writes below that level.

Today's branch of `cancel_timer` also skips the old keys if an entry's first cancellation finds no old timer. At level 7
it always finds one: the cancelled timer, or after an expiry, the timer of the message's history.
"""
BRANCHES = branches.find()
read = functools.cache(logs.read)


def notices(log):
    try:
        return logs.difference(log, logs.replay(log.script)) is not None
    except AssertionError:  # a rule has found its state inconsistent
        return True


def likeliest_first(branch):
    """The logs of the branch's level and of those below it, which have entries that take the old branch."""
    yield from read(old_branches.NAME)
    nearest = [*read(level) for level in (branch.level - 1, branch.level) if level >= symbols.LEVEL_MIN]
    yield from sorted(nearest, key=lambda log: not log.script.name.startswith("directed"))  # those are far fewer
    for level in range(branch.level - 2, symbols.LEVEL_MIN - 1, -1):
        yield from read(level)


def test_logs_of_old_branches_replay_with_the_results_of_the_releases():
    recorded = read(old_branches.NAME)
    logs.check(symbols.RELEASED_LEVEL, recorded)
    assert len(recorded) == len(old_branches.CASES), "Run `python -m tests.golden.old_branches`."


@pytest.mark.parametrize("branch", [each for each in BRANCHES if str(each) not in WITHOUT_EFFECT], ids=str)
def test_some_log_fails_without_the_old_branch(branch):
    with branches.forced(branch):
        assert any(map(notices, likeliest_first(branch))), (
            "Add a case that takes the old branch to tests/golden/old_branches.py, and run that module."
        )


@pytest.mark.parametrize("name", sorted(WITHOUT_EFFECT))
def test_branch_without_effect_changes_no_log_of_old_branches(name):
    """This also shows that forcing a branch changes nothing else."""
    [branch] = [each for each in BRANCHES if str(each) == name]
    with branches.forced(branch):
        assert not any(map(notices, read(old_branches.NAME)))
