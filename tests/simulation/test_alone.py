"""A node that waits for a majority."""

from __future__ import annotations

from tests.simulation.life import Life


def test_its_log_says_once_a_minute_that_it_asks() -> None:
    life = Life(1)
    with life.world.standing():
        life.boot("n1", "n2", "n3")
        assert life.serves("n1")
        life.crash()
        life.said.clear()
        life.boot("n1")
        life.go_on(50.0)
        assert [line for line in life.said if "pre-votes" in line] == [
            "n1 shard: requesting pre-votes term=1 unreachable=['n2', 'n3']"
        ]
        life.boot("n2")
        assert life.serves("n2")
