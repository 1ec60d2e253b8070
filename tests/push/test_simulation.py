"""Fairness between messages and between targets, in a seeded simulation of endpoints. All times are simulated.

The tests check how long bad messages delay good ones, how many requests a limit refuses, how soon an outage ends, and
the shares of the targets.
"""

from collections import Counter

import pytest

from tests.push.mixtures import Endpoint, Mixture, measure
from tests.push.simulation import HANG, NO_CONNECTION, RESET, rest, simulate
from trimaran.api.native.problems.push import target_problems
from trimaran.api.native.push_formats import target_out
from trimaran.storage.operations.push.queries import GetPushTarget
from trimaran.storage.operations.queues import PutQueue
from trimaran.storage.settings import Backoff, QueueSettings

FAILURES = [404, 429, 500, 502, 503, 504]


pytestmark = [pytest.mark.slow, pytest.mark.seeds(3)]


@pytest.fixture
def run(request, seed, tmp_path):
    return lambda story: simulate(story, f"{request.node.name} {seed}", tmp_path)


def fails_bad(status):
    async def handle(body):
        return status if body.startswith("bad") else 200

    return handle


def responds(status, after_s=0):
    async def handle(_):
        await rest(after_s)
        return status

    return handle


@pytest.mark.parametrize(("status", "limit_s"), [*((each, 4) for each in FAILURES), (HANG, 70)])
@pytest.mark.parametrize("groups", [0, 25])
def test_run_of_bad_messages_delays_good_ones_briefly(run, status, limit_s, groups):
    async def story(world):
        await world.target("q", fails_bad(status), attempts_max=5, fifo=bool(groups))
        await world.send("q", "bad", 25, groups)
        await world.send("q", "good", 50, groups)
        assert await world.time_until_delivered("q", 50) < limit_s

    run(story)


@pytest.mark.extended
def test_hundreds_of_bad_messages_delay_good_ones_once(run):
    async def story(world):
        await world.target("q", fails_bad(500), attempts_max=5)
        await world.send("q", "bad", 400)
        await world.send("q", "good", 1)
        assert await world.time_until_delivered("q", 1) < 96
        for number in range(60):
            await world.send("q", f"good{number}", 1)
            assert await world.time_until_delivered("q", number + 2) < 3
            await rest(1)

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize("status", [*FAILURES, HANG])
def test_bad_messages_among_good_ones_use_their_attempts_and_slow_nothing(run, status):
    async def story(world):
        await world.target("q", fails_bad(status), 30, 2000, attempts_max=3, backoff=Backoff(base_ms=1000))
        for number in range(200):
            await world.send("q", "bad" * (number < 20) + str(number), 1)
            await world.send("q", f"good{number}", 9)
            assert await world.time_until_delivered("q", 10 * (number + 1) - min(number + 1, 20)) < 0.5
        assert (await world.info("q")).dead == 20

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize("status", [NO_CONNECTION, 429, 500, 503])
@pytest.mark.parametrize(("count", "outage_s"), [(1, 90), (30, 300), (1000, 30)])
def test_outage_keeps_the_attempts_and_ends_within_seconds(run, status, count, outage_s):
    async def story(world):
        await world.target("q", responds(status), attempts_max=100, backoff=Backoff("fixed", 5000))
        await world.send("q", "m", count)
        await rest(outage_s)
        attempts = {each.body: each.attempt - 1 for each in world.network.requests["q"]}
        assert sum(attempts.values()) <= (18 if count == 1 else 16) + outage_s // 15
        assert sum(each.started_s > world.now_s - 10 for each in world.network.requests["q"]) <= 450
        world.network.handlers["q"] = responds(200)
        assert await world.time_until_delivered("q", count) < 15

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize("outage_s", [1, 200])
@pytest.mark.parametrize("status", [NO_CONNECTION, 429, 503])
def test_long_requests_neither_stop_nor_slow_a_recovery(run, status, outage_s):
    async def story(world):
        await world.target("q", responds(HANG), concurrency=20, timeout_ms=1_800_000)
        await world.send("q", "long", 1)
        await rest(1)
        world.network.handlers["q"] = responds(status)
        await world.send("q", "m", 40)
        await rest(outage_s)
        world.network.handlers["q"] = responds(HANG)
        await rest(15)
        assert world.network.in_flight["q"] == 20

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize(("per_s", "status"), [(5, 429), (20, 502), (20, 503), (20, 504), (200, 429)])
def test_rate_adapts_to_an_endpoint_with_a_rate_limit(run, per_s, status):
    async def story(world):
        free_s = 0

        async def limited(_):
            nonlocal free_s
            if world.now_s < free_s:
                return status
            free_s = max(free_s, world.now_s - 0.02) + 1 / per_s
            return 200

        await world.target("q", limited, backoff=Backoff("fixed", 1000))
        await world.send("q", "m", 600)
        assert await world.time_until_delivered("q", 600) < 2 * 600 / per_s + 2
        assert len(world.network.requests["q"]) < 1.5 * 600

    run(story)


@pytest.mark.parametrize("concurrency", [1, 10])
def test_message_that_always_gets_retry_after_pauses_the_others_at_most_twice(run, concurrency):
    async def story(world):
        await world.target("q", fails_bad((503, "20")), concurrency, attempts_max=3)
        await world.send("q", "bad", 1)
        await world.send("q", "good", 500)
        assert await world.time_until_delivered("q", 500) < 50
        await rest(100)
        assert {each.attempt for each in world.network.requests["q"]} == {1}

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mixture", "wait_s", "refusals"),
    [
        (Mixture(1, (429, "20")), 0.7, 0),
        (Mixture(33, 429), 0.5, 0),
        (Mixture(33, (429, "20")), 0.5, 0),
        (Mixture(90, 429), 3, 0),
        (Mixture(90, RESET), 3, 0),
        (Mixture(50, HANG), 25, 0),
        (Mixture(50, 503, period=40), 1, 0),
        (Mixture(50, (429, "20"), period=40), 1, 0),
        (Mixture(90, 500, period=100), 0.7, 0),
        (Mixture(33, 429, per_s=10), 0.5, 0),
        (Mixture(20, HANG, per_s=10), 0.7, 0),
        (Mixture(50, 500, period=40, per_s=20), 0.1, 0),
        (Mixture(0, limit=("window", 20, (429, "1"))), 8.5, 180),
        (Mixture(33, 429, limit=("rate", 50, 429)), 6, 150),
        (Mixture(10, (429, "20"), limit=("slots", 3, 503), handler_s=0.2), 18, 150),
    ],
)
def test_mixture_with_bad_messages_delays_good_ones_little_and_respects_a_limit(run, mixture, wait_s, refusals):
    async def story(world):
        found_s, refused = await measure(world, mixture)
        assert found_s < wait_s
        assert refused <= refusals

    run(story)


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [429, (429, "1")], ids=["plain", "Retry-After"])
@pytest.mark.parametrize("phase_s", [0, 0.3])
def test_quota_of_twenty_a_second_refuses_few_requests(run, refusal, phase_s):
    async def story(world):
        wait_s, refused = await measure(world, Mixture(0, limit=("window", 20, refusal), phase_s=phase_s))
        assert wait_s < 8.5
        assert refused <= 180

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mixture", "wait_s", "refusals"),
    [
        (Mixture(0, limit=("rate", 3, 429), count=120), 30, 120),
        (Mixture(0, limit=("slots", 5, 429), handler_s=1, count=200), 26, 240),
        (Mixture(0, limit=("rate", 12, (429, "2")), handler_s=0.3, count=250), 12, 90),
    ],
    ids=["three a second", "five slots", "Retry-After before the first success"],
)
def test_limit_of_a_slow_endpoint_is_found_with_few_refusals(run, mixture, wait_s, refusals):
    async def story(world):
        found_s, refused = await measure(world, mixture)
        assert found_s < wait_s
        assert refused <= refusals

    run(story)


@pytest.mark.extended
@pytest.mark.parametrize("interval_s", [0.5, 7])
@pytest.mark.parametrize("limit", [("rate", 5, 429), ("slots", 0, 500)], ids=["limited customer", "bad messages"])
def test_new_messages_pass_retries(run, limit, interval_s):
    async def story(world):
        limited = Endpoint(Mixture(0, limit=limit), lambda: world.now_s)

        async def handle(body):
            await rest(0.2)
            return await limited(body) if body.startswith("other") else 200

        await world.target("q", handle, 100)
        for number in range(40):
            await world.send("q", f"good{number}", 1)
            await world.send("q", f"other{number}", 4)
        await rest(2)
        for number in range(int(21 / interval_s)):
            await rest(interval_s - 0.5)
            await world.send("q", f"new{number}", 1)
            await rest(0.5)
            sent_s[f"new{number} 0"] = world.now_s - 0.5
        await rest(3)
        assert max(world.network.delivered_s["q"][body] - at_s for body, at_s in sent_s.items()) < 3

    sent_s = {}
    run(story)


@pytest.mark.extended
def test_slowed_target_says_so_until_its_limit_ends(run):
    async def story(world):
        async def shown():
            await rest(5)
            target = (await world.do(GetPushTarget("q"))).target
            out = target_out(target, None)
            return out.state, out.slowed is True, [(each.code, each.severity) for each in target_problems([target])]

        await world.target("q", Endpoint(Mixture(0, limit=("rate", 10, 429)), lambda: world.now_s))
        await world.send("q", "m", 400)
        assert await shown() == ("active", True, [("push-slowed", "note")])
        world.network.handlers["q"] = responds(200)
        await rest(5)
        assert await shown() == ("active", False, [])

    run(story)


def test_fifo_group_continues_after_a_long_outage_of_the_cluster_has_held_up_its_ack(run):
    async def story(world):
        await world.target("q", responds(200, after_s=2), timeout_ms=1_800_000, fifo=True)
        await world.send("q", "m", 2, groups=1)
        await rest(1)
        world.link.is_cut = True
        await rest(70)
        world.link.is_cut = False
        await world.time_until_delivered("q", 2, limit_s=10)

    run(story)


def test_stopping_pusher_returns_the_messages_of_its_receive_in_flight(run):
    async def story(world):
        world.reply_s = 0.2
        await world.target("q", responds(200), timeout_ms=1_800_000, fifo=True)
        await world.send("q", "m", 1, groups=1)
        while not (await world.info("q")).leased:
            await rest(0.1)
        await world.stop_pusher(0)
        assert ((await world.info("q")).ready, world.network.requests["q"]) == (1, [])

    run(story)


@pytest.mark.extended
def test_rejected_messages_do_not_end_an_outage(run):
    async def validates_only(body):
        return 422 if body.endswith("0") else 500

    async def story(world):
        await world.target("q", validates_only, attempts_max=3)
        await world.send("q", "m", 200)
        await rest(60)
        valid = {each.body: each.attempt - 1 for each in world.network.requests["q"] if not each.body.endswith("0")}
        assert (len(valid), sum(valid.values()) <= 13) == (180, True)

    run(story)


@pytest.mark.extended
def test_target_reaches_its_concurrency_beside_many_busy_ones(run):
    async def story(world):
        world.commit_s = 0.1
        for number in range(100):
            await world.target(f"fast{number}", responds(200), concurrency=2)
            await world.send(f"fast{number}", "m", 40)
        await world.target("slow", responds(200, after_s=3), concurrency=40)
        await world.send("slow", "m", 400)
        await rest(5)
        assert world.network.in_flight["slow"] == 40
        done = [len(world.network.delivered_s[f"fast{number}"]) for number in range(100)]
        assert 0 < max(done) / 2 <= min(done) < 40

    run(story)


@pytest.mark.extended
def test_many_dead_endpoints_share_one_rate_of_probes(run, monkeypatch):
    monkeypatch.setattr("trimaran.api.push.circuit_breaker.NODE_PROBES_PER_S_MAX", 2)

    async def story(world):
        for number in range(20):
            await world.target(f"q{number}", responds(NO_CONNECTION))
            await world.send(f"q{number}", "m", 30)
        await rest(100)
        requests = [each for queue in world.network.requests.values() for each in queue]
        assert 0 < sum(each.started_s > world.now_s - 50 for each in requests) <= 2 * 50 + 20

    run(story)


@pytest.mark.parametrize(("fifo", "is_killed", "wait_s"), [(0, 0, 0), (0, 1, 10), (1, 0, 540), (1, 1, 550)])
def test_request_of_a_stopped_pusher_moves_on_soon_unless_a_group_could_overlap(run, fifo, is_killed, wait_s):
    async def story(world):
        await world.target("q", responds(HANG), timeout_ms=600_000, fifo=bool(fifo))
        await world.send("q", "m", 1, groups=1)
        await rest(60)
        world.network.handlers["q"] = responds(200)
        await (world.kill_pusher() if is_killed else world.stop_pusher(0))
        world.start_pusher()
        assert wait_s - 6 < await world.time_until_delivered("q", 1) < wait_s + 1
        assert [each.attempt for each in world.network.requests["q"]] == [1, 1 + is_killed]

    run(story)


@pytest.mark.parametrize("concurrency", [3, 10])
def test_long_request_is_not_repeated_when_its_lease_ends_in_an_outage_of_the_cluster(run, concurrency):
    async def story(world):
        await world.target("q", responds(200, after_s=100), concurrency, 600_000)
        await world.send("q", "m", 3)
        await rest(20)
        world.link.is_cut = True
        await rest(30)
        assert (await world.info("q")).ready == 3
        world.link.is_cut = False
        await rest(4)
        assert (await world.info("q")).leased == 3
        await rest(60)
        assert (len(world.network.requests["q"]), (await world.info("q")).counts.acked) == (3, 3)

    run(story)


@pytest.mark.extended
def test_fast_endpoint_does_not_wait_for_commits_and_a_stall_returns_the_messages_leased_ahead(run):
    async def story(world):
        world.commit_s = 0.01
        await world.target("q", responds(200))
        await world.send("q", "m", 4000)
        assert await world.time_until_delivered("q", 2000) < 1.2  # one commit for ten messages would take 2.4 s
        world.network.handlers["q"] = responds(HANG)
        await rest(3)
        assert ((await world.info("q")).leased, world.network.in_flight_max["q"]) == (10, 10)
        world.network.handlers["q"] = responds(200)
        await world.time_until_delivered("q", 4000)
        assert Counter(each.attempt for each in world.network.requests["q"])[1] >= 4000

    run(story)


@pytest.mark.extended
def test_random_endpoints_restarts_and_changes_lose_nothing_and_keep_groups_in_order(run):
    async def story(world):
        rng, queues = world.rng, {f"q{number}": number % 2 == 0 for number in range(4)}
        for queue, fifo in queues.items():
            await world.target(queue, responds(200), 5, 3000, fifo=fifo, backoff=Backoff("fixed", 500))
        for step in range(30):
            queue = rng.choice(list(queues))
            status = rng.choice([200, 200, 400, NO_CONNECTION, HANG, *FAILURES])
            world.network.handlers[queue] = responds(status, rng.choice([0, 0.1, 2]))
            for each in queues:
                await world.send(each, f"{step:02}", 10, groups=1)
            if rng.random() < 0.2:
                await (world.kill_pusher() if rng.random() < 0.5 else world.stop_pusher(rng.choice([0, 5])))
                world.start_pusher()
            elif rng.random() < 0.2:
                settings = QueueSettings(fifo=queues[queue], backoff=Backoff("fixed", 500 + step))
                await world.do(PutQueue(queue, settings))
            await rest(rng.uniform(0, 5))
        world.network.handlers |= dict.fromkeys(queues, responds(200))
        for queue, fifo in queues.items():
            await world.time_until_delivered(queue, 300, limit_s=120)
            assert world.network.in_flight_max[queue] <= 5
            assert len({(each.body, each.webhook_id) for each in world.network.requests[queue]}) == 300
            assert not fifo or not list(world.network.overlapping(queue))
            order = list(world.network.delivered_s[queue])
            assert not fifo or sorted(order, key=lambda body: body[:2]) == sorted(order)

    run(story)
