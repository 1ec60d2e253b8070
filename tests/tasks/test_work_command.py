"""`trimaran work`: only a misbehaving task pays, and the command stops, reloads and reports as documented.

The queue allows one attempt unless a test says otherwise, so a healthy job that lost an attempt would be a dead letter.
"""

import asyncio
import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.processes.nodes import free_ports
from tests.tasks import unruly
from tests.waiting import eventually
from trimaran.cli.main import run
from trimaran.cluster.runtime.process import python
from trimaran.tasks import TaskFailed
from trimaran.testing import InMemoryCluster

pytestmark = pytest.mark.processes
extended = pytest.mark.extended
TIMEOUT_S = 90
ROOT = Path(__file__).parents[2]


class Work:
    """Runs `trimaran work` in a process group of its own, and reads the runs that its tasks record."""

    def __init__(self, directory, client):
        self.directory, self.client, self.processes = directory, client, []

    def start(self, *options, target="tests.tasks.unruly:app", cwd=ROOT, **variables):
        environment = os.environ | {"WORK_DIRECTORY": str(self.directory), "TRIMARAN_URL": self.client.url} | variables
        with (self.directory / "log").open("a") as log:
            streams = {"stdout": log, "stderr": log}
            argv = [*python("trimaran.cli.main"), "work", target, *options]
            self.processes.append(subprocess.Popen(argv, env=environment, cwd=cwd, process_group=0, **streams))
        return self.processes[-1]

    @property
    def log(self):
        return (self.directory / "log").read_text()

    def runs(self, event):
        """Return the job id, attempt and process id of each recorded event of this kind."""
        path = self.directory / "runs"
        lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
        return [tuple(map(int, numbers)) for name, *numbers in lines if name == event]

    async def has(self, event, count):
        await eventually(lambda: len(self.runs(event)) >= count, f"{count} times {event}")

    async def exit_code(self):
        return await asyncio.to_thread(self.processes[-1].wait, TIMEOUT_S)

    def unblock(self, name):
        (self.directory / name).touch()


@pytest.fixture
async def work(tmp_path, monkeypatch):
    monkeypatch.setattr("trimaran.api.stream.departures.STOP_WAIT_S", 0)  # the cluster ends with the killed workers
    async with InMemoryCluster() as client:
        unruly.app.connect(client.url)
        work = Work(tmp_path, client)
        yield work
        for process in work.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        for _, _, pid in work.runs("holds_the_gil") + work.runs("hangs"):  # These cannot notice that their parent died.
            with suppress(OSError):
                if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGKILL)
        await unruly.app.close()
        if work.processes:
            print(work.log)  # noqa: T201


def is_running(pid):
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    return False


async def result(job):
    return await job.result(TIMEOUT_S)


async def test_crash_costs_only_the_culprit_its_attempts(work):
    work.start("--concurrency", "2", WORK_ATTEMPTS="2")
    healthy, culprit = await unruly.waits.aenqueue("end"), await unruly.crashes.aenqueue("crash")
    await work.has("crashes", 1)
    await work.has("waits", 1)
    work.unblock("crash")
    with pytest.raises(TaskFailed, match="its process was killed by SIGKILL"):
        await result(culprit)
    work.unblock("end")
    assert await result(healthy) == "end"
    assert [attempt for _, attempt, _ in work.runs("waits")] == [1, 1], "the culprit's retry ran apart"
    assert [attempt for _, attempt, _ in work.runs("crashes")] == [1, 1, 2]
    await work.has("failure", 1)
    assert [run[:2] for run in work.runs("failure")] == [(culprit.id, 2)]


@extended
async def test_crash_releases_prefetched_jobs_without_counting_an_attempt(work):
    jobs = await asyncio.gather(*(unruly.quick.aenqueue() for _ in range(200)))
    culprit = await unruly.lists_the_journal_and_crashes.aenqueue("crash")
    jobs += await asyncio.gather(*(unruly.quick.aenqueue() for _ in range(30)))
    work.start("--concurrency", "1", "--lease", "10m", WORK_ATTEMPTS="2")
    await work.has("crashes", 1)
    # A job that is still in transit at the crash waits for its lease, as the manual says.
    await (queue := work.client.queue("tasks")).pause()

    async def have_arrived():
        listed = (await work.client.request("GET", f"{queue.path}/messages?limit=100"))["messages"]
        leased = {each["message_id"] for each in listed if each["state"] == "leased"}
        return leased <= {job for job, _, _ in work.runs("held")}

    await eventually(have_arrived, "all leased jobs have reached the worker", TIMEOUT_S)
    work.unblock("crash")
    await work.has("crashes", 2)
    await queue.resume()
    with pytest.raises(TaskFailed):
        await result(culprit)
    for job in jobs:
        await result(job)
    assert {attempt for _, attempt, _ in work.runs("quick")} == {1}


@extended
@pytest.mark.parametrize("how", ["stop", "cancel", "interrupt"])
async def test_task_that_breaks_the_event_loop_is_dead_lettered_alone(work, how):
    healthy = await unruly.waits.aenqueue("end")
    work.start()
    await work.has("waits", 1)
    with pytest.raises(TaskFailed):
        await result(await unruly.breaks_the_loop.aenqueue(how))
    work.unblock("end")
    assert await result(healthy) == "end"


@pytest.mark.extended
async def test_leases_survive_a_task_that_holds_the_gil_for_longer(work):
    jobs = [await unruly.waits.aenqueue("go.ended"), await unruly.holds_the_gil.aenqueue("go", 5)]
    work.start("--lease", "4s")
    await work.has("waits", 1)
    await work.has("holds_the_gil", 1)
    work.unblock("go")
    assert [await result(job) for job in jobs] == ["go.ended", None]
    assert len(work.runs("waits")) == len(work.runs("holds_the_gil")) == 1


@extended
async def test_process_that_stays_blocked_is_killed_before_new_jobs_use_up_their_attempts(work):
    work.unblock("go")
    work.start("--lease", "3s", WORK_ATTEMPTS="5")
    await eventually(lambda: "worker started" in work.log, "the worker has created the queue")
    await unruly.holds_the_gil.aenqueue("go", 600)
    await work.has("holds_the_gil", 1)
    await result(await unruly.quick.aenqueue())
    await work.has("holds_the_gil", 2)
    assert [attempt for _, attempt, _ in work.runs("holds_the_gil")] == [1, 1]


@extended
async def test_process_that_is_killed_during_its_first_start_is_replaced(work):
    (work.directory / "dies.py").write_text(
        "import os\nif not os.path.exists('died'):\n    open('died', 'w').close()\n    os.kill(os.getpid(), 9)\n"
        + APPLICATION.format(1)
    )
    main = work.start(target="dies", cwd=work.directory)
    await eventually(lambda: "worker started" in work.log or main.poll() is not None, "the worker has started")
    assert main.poll() is None


@extended
async def test_timeout_that_another_task_caused_is_not_counted(work):
    work.start()
    await unruly.holds_the_gil.aenqueue("go", 2)
    await work.has("holds_the_gil", 1)
    assert await result(await unruly.waits_briefly.aenqueue("go")) == "go"
    assert len(work.runs("waits_briefly")) == 2


@pytest.mark.extended
@pytest.mark.parametrize(
    "how", ["gil", *(pytest.param(how, marks=extended) for how in ("lock", "socket", "subprocess"))]
)
async def test_timeout_kills_a_function_and_frees_its_slot(work, how):
    healthy, hanging = await unruly.waits.aenqueue("end"), await unruly.hangs.aenqueue(how)
    after = await unruly.quick.aenqueue()
    work.start("--concurrency", "2")
    with pytest.raises(TaskFailed, match="exceeded its timeout"):
        await result(hanging)
    await result(after)
    pids = [work.runs("hangs")[0][2]]
    pids += [int((work.directory / "subprocess").read_text())] if how == "subprocess" else []
    await eventually(lambda: not any(map(is_running, pids)), "the task and its subprocess are gone")
    work.unblock("end")
    assert await result(healthy) == "end"
    assert len(work.runs("waits")) == 1


@extended
async def test_timeout_records_where_the_killed_function_was(work):
    """A task process that stalls just before its timeout is killed without a report, so this may take another job."""

    async def reported_stack():
        job = await unruly.hangs.aenqueue("socket")
        with pytest.raises(TaskFailed, match="exceeded its timeout"):
            await result(job)
        message = await work.client.request("GET", f"/v1/queues/tasks/messages/{job.id}")
        return message["traceback"].partition("The task was at")[2]

    work.start()
    assert "in hangs" in await eventually(reported_stack)


@extended
async def test_timeout_kills_a_coroutine_that_blocks_the_event_loop(work):
    healthy = await unruly.waits.aenqueue("end")
    work.start()
    await work.has("waits", 1)
    with pytest.raises(TaskFailed, match="exceeded its timeout"):
        await result(await unruly.blocks_the_loop.aenqueue())
    work.unblock("end")
    assert await result(healthy) == "end"


@extended
@pytest.mark.no_fork  # the real start of a worker and its task process
async def test_task_process_is_reused_and_runs_hooks_and_stops_at_cancellation(work):
    work.start("--concurrency", "1", "--lease", "3s")
    first = await result(await unruly.reports.aenqueue(1))
    failing = await unruly.reports.aenqueue(-1)
    with pytest.raises(TaskFailed, match="no wind"):
        await result(failing)
    assert await result(await unruly.reports.aenqueue(2)) == [2, first[1]]
    assert work.runs("failure") == [(failing.id, 1, first[1])]
    assert work.runs("start")[1] == (0, 0, first[1])
    cancelled = await unruly.waits_with_a_timeout.aenqueue("never")
    await work.has("waits", 1)
    await cancelled.cancel()
    await eventually(lambda: not is_running(first[1]), "the task process is gone")
    await result(await unruly.quick.aenqueue())


@pytest.mark.extended
async def test_forked_children_get_their_signals_and_logging_is_the_applications(work):
    work.start(WORK_LOG_FORMAT="<%(name)s> %(message)s")
    before = await result(await unruly.quick.aenqueue())
    job = await unruly.forks.aenqueue()
    assert await result(job) == [-signal.SIGTERM, 3, 0]
    assert await result(await unruly.quick.aenqueue()) == before
    (line,) = [line for line in work.log.splitlines() if "task=forks" in line]
    assert line.startswith(f"<trimaran.tasks> task=forks id={job.id} queue=tasks attempt=1 outcome=done duration=")


def signal_all(work, number):
    """Signal every process of the worker, as systemd does by default."""
    os.killpg(work.processes[-1].pid, number)
    for _, _, pid in work.runs("start"):
        os.kill(pid, number)


STOPS = {
    "terminal": lambda work: os.killpg(work.processes[-1].pid, signal.SIGINT),
    "SIGINT to main": lambda work: work.processes[-1].send_signal(signal.SIGINT),
    "SIGTERM to main": lambda work: work.processes[-1].terminate(),
    "SIGTERM to all": lambda work: signal_all(work, signal.SIGTERM),
}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("how", "processes"),
    [
        pytest.param(how, processes, marks=() if (how, processes) == ("SIGTERM to all", 1) else extended)
        for how in STOPS
        for processes in (1, 2)
    ],
)
async def test_stop_lets_running_tasks_finish(work, how, processes):
    jobs = [await task.aenqueue("end") for task in (unruly.waits, unruly.waits_with_a_timeout)]
    work.start("--processes", str(processes), "--grace", "10m")
    await work.has("waits", 2)
    await work.has("start", processes + 1)
    STOPS[how](work)
    await eventually(lambda: "stopping:" in work.log, "the worker is stopping")
    work.unblock("end")
    assert await work.exit_code() == 0
    assert [await job.result(0) for job in jobs] == ["end"] * 2
    assert {run[2] for run in work.runs("stop")} >= {run[2] for run in work.runs("waits")}
    assert "Traceback" not in work.log


@extended
@pytest.mark.parametrize("processes", ["1", "2"])
@pytest.mark.parametrize("how", ["second Ctrl-C", "grace", "SIGKILL to main"])
async def test_forced_stop_releases_running_tasks_and_leaves_no_process(work, how, processes):
    for task in (unruly.waits, unruly.waits_with_a_timeout):
        await task.aenqueue("never")
    main = work.start("--processes", processes, "--lease", "10m", "--grace", "1s" if how == "grace" else "10m")
    await work.has("waits", 2)
    if how == "SIGKILL to main":
        main.kill()
    else:
        os.killpg(main.pid, signal.SIGINT)
    if how == "second Ctrl-C":
        await eventually(lambda: "stopping:" in work.log, "the worker is stopping")
        os.killpg(main.pid, signal.SIGINT)
    assert await work.exit_code() == (-signal.SIGKILL if how == "SIGKILL to main" else 1)
    await eventually(lambda: not any(is_running(pid) for _, _, pid in work.runs("start")), "all processes are gone")
    assert [(each["state"], each["attempts"]) for each in await work.client.queue("tasks").peek()] == [("ready", 0)] * 2


@extended
async def test_stop_kills_a_process_that_is_blocked_and_releases_its_tasks(work):
    work.unblock("go")
    await unruly.holds_the_gil.aenqueue("go", 600)
    main = work.start("--grace", "0s", "--lease", "10m")
    await work.has("holds_the_gil", 1)
    main.terminate()
    assert await work.exit_code() == 1
    assert [(each["state"], each["attempts"]) for each in await work.client.queue("tasks").peek()] == [("ready", 0)]


@pytest.mark.extended
async def test_max_tasks_replaces_the_process_and_metrics_cover_all_processes(work):
    (port,) = free_ports(1)
    slow = await unruly.waits.aenqueue("end")
    jobs = [await unruly.quick.aenqueue() for _ in range(4)]
    work.start("--max-tasks", "3", "--grace", "0s", "--http", f"127.0.0.1:{port}")
    pids = [await result(job) for job in jobs]
    assert sorted(pids.count(pid) for pid in set(pids)) == [2, 2]
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:

        async def has_metrics(**expected):
            async with http.get("/metrics") as response:
                families = text_string_to_metric_families(await response.text())
            found = {
                "_".join(
                    [each.name.removeprefix("trimaran_worker_"), *map(each.labels.get, sorted(each.labels))]
                ): each.value
                for family in families
                for each in family.samples
            }
            return expected.items() <= found.items()

        counts = {"attempts_total_done_quick": 4, "attempt_seconds_count_quick": 4, "restarts_total_max_tasks": 1}
        counts |= {"attempts_total_failed_quick": 0, "attempts_total_done_waits": 0}
        await eventually(lambda: has_metrics(running_tasks=1, processes=1, **counts), "the metrics are summed")
        for route in ("/healthz", "/readyz"):
            async with http.get(route) as response:
                assert response.status == 200
    work.unblock("end")
    assert await result(slow) == "end"
    assert len(work.runs("waits")) == 1, "a process that is replaced finishes its tasks, whatever the grace period"


@extended
async def test_crash_of_a_process_that_is_being_replaced_is_recovered(work):
    healthy, culprit = await unruly.waits.aenqueue("end"), await unruly.crashes.aenqueue("crash")
    work.start("--max-tasks", "2")
    await work.has("start", 2)
    work.unblock("crash")
    with pytest.raises(TaskFailed, match="SIGKILL"):
        await result(culprit)
    work.unblock("end")
    assert await result(healthy) == "end"
    await eventually(lambda: sum(is_running(pid) for _, _, pid in work.runs("start")) == 1, "one process is left")


@extended
async def test_max_tasks_of_one_keeps_the_concurrency_limit_and_takes_large_arguments(work):
    await work.client.queue("steady").create(fair=True)  # This rules out the ageing that the worker declares.
    work.start("--max-tasks", "1", "--concurrency", "1", WORK_DECLARES_AGEING="1")
    first = await unruly.waits.aenqueue("end")
    await work.has("waits", 1)
    jobs = [await unruly.measures.aenqueue("x" * 900_000) for _ in range(2)]
    await eventually(lambda: "replacing worker process" in work.log, "the first process is leaving")
    with pytest.raises(TimeoutError):
        await jobs[0].result(5)
    assert len(work.runs("start")) == 1
    work.unblock("end")
    assert [await result(job) for job in (first, *jobs)] == ["end", 900_000, 900_000]
    assert work.log.count("trimaran queues set steady ") == 1, "only the first process logs a difference"


async def test_supervisor_is_present_for_its_process_but_not_for_one_that_cannot_start(work):
    subscriptions = work.client.node.shard.announcer._counts
    work.start(WORK_IMPORT_ONCE=str(work.directory / "imported"))
    await eventually(lambda: list(subscriptions.values()) == [2, 2], "both have subscribed under one name")
    [(_, _, pid)] = work.runs("start")
    os.kill(pid, signal.SIGKILL)
    await eventually(lambda: not subscriptions, "the consumer is absent")
    assert work.processes[-1].poll() is None


@extended
async def test_task_process_that_cannot_start_postpones_the_job(work):
    work.start(WORK_IMPORT_ONCE=str(work.directory / "imported"))
    await unruly.measures.aenqueue("x")

    async def is_postponed():
        return [(each["state"], each["attempts"]) for each in await work.client.queue("tasks").peek()] == [
            ("delayed", 0)
        ]

    await eventually(is_postponed, "the job is postponed", TIMEOUT_S)
    assert "could not start a task process: it exited with code 1" in work.log


@extended
async def test_max_memory_replaces_the_process(work):
    work.start("--max-memory", "200MiB")
    first = await result(await unruly.leaks.aenqueue(0))
    assert await result(await unruly.leaks.aenqueue(200)) == first
    await eventually(lambda: not is_running(first), "the process has exited")
    assert await result(await unruly.leaks.aenqueue(0)) != first


APPLICATION = """
from trimaran.tasks import App
app = App()
@app.task
def version():
    return {}
"""


@extended
async def test_reload_runs_changed_code_and_survives_a_syntax_error(work):
    source, queue = work.directory / "changing.py", work.client.queue("tasks")
    source.write_text(APPLICATION.format("1"))
    work.start("--reload", target="changing", cwd=work.directory)

    async def version():
        return (await queue.wait_for(await queue.send('{"task": "version"}'), timeout=TIMEOUT_S))["note"]

    await eventually(lambda: "worker started" in work.log, "the worker has started")
    assert await version() == "1"
    source.write_text(APPLICATION.format("(("))
    await eventually(lambda: "waiting for a source file to change" in work.log, "the error is reported")
    assert "SyntaxError" in work.log
    source.write_text(APPLICATION.format("333"))
    assert await version() == "333"


@extended
@pytest.mark.parametrize(
    ("source", "code", "text"), [("", 2, "app in broken is not an App"), ("1 / 0", 1, "ZeroDivisionError")]
)
async def test_application_that_cannot_be_loaded_ends_the_command(work, source, code, text):
    (work.directory / "broken.py").write_text(source)
    work.start("--processes", "2", target="broken", cwd=work.directory)
    assert await work.exit_code() == code
    assert text in work.log


@pytest.mark.parametrize(
    ("file", "source"),
    [
        ("tasks.py", "int('eighty')"),
        pytest.param("__init__.py", "int('eighty')", marks=extended),
        pytest.param("__init__.py", "import missing_library", marks=extended),
    ],
)
async def test_import_error_of_the_application_has_a_traceback(work, file, source):
    (work.directory / "broken").mkdir()
    (work.directory / "broken" / file).write_text(source)
    work.start(target="broken.tasks", cwd=work.directory)
    assert await work.exit_code() == 2
    assert f'{file}", line 1' in work.log


@extended
async def test_waiting_step_in_a_task_process_frees_its_slot(work, without_record):
    queue = await work.client.queue("steady").create(messages_max=1)
    blocker = await unruly.quick.using(queue="steady", delay=3600).aenqueue()
    job = await unruly.app.chain(unruly.measures.bind("x"), unruly.quick.using(queue="steady")).aenqueue()
    work.start("--concurrency", "1")
    await eventually(lambda: "waits to continue its workflow" in work.log, "the step waits")
    await queue.reschedule(blocker.id, delay=0)
    assert await job.result(20) == await result(blocker)


@pytest.mark.extended
async def test_context_of_a_failure_hook_does_not_reach_the_next_job_of_a_task_process(work):
    work.start("--concurrency", "1")
    for _ in range(2):
        with pytest.raises(TaskFailed, match="set by the start hook"):
            await result(await unruly.fails_with_its_context.aenqueue())


@extended
async def test_start_hook_that_fails_costs_no_attempt_in_any_process(work):
    outage, job = work.directory / "database is down", await unruly.quick.aenqueue()
    outage.touch()
    work.start()
    await eventually(lambda: work.processes[-1].poll() or work.runs("quick"), "the worker has decided")
    assert (work.processes[-1].poll(), await job.status()) == (1, "ready")
    outage.unlink()
    work.start()
    pid = await result(job)
    outage.touch()
    apart = await unruly.measures.aenqueue("x")
    await eventually(lambda: "outcome=postponed" in work.log, "the task process has not started")
    os.kill(pid, signal.SIGTERM)
    await eventually(lambda: "trying again" in work.log, "the replacement has not started")
    outage.unlink()
    await work.client.advance_time(10)
    assert await result(apart) == 1


@extended
@pytest.mark.parametrize("process", ["worker process", "task process"])
async def test_start_hook_that_keeps_failing_in_later_processes_stops_the_worker(work, process):
    work.start()
    pid = await result(await unruly.quick.aenqueue())
    (work.directory / "database is down").touch()
    if process == "worker process":
        os.kill(pid, signal.SIGTERM)
    else:
        await unruly.app.aenqueue_batch([unruly.measures.bind("x")] * 5)
    await eventually(lambda: work.processes[-1].poll() is not None, "the worker has exited", 90)
    assert work.processes[-1].poll() == 1
    assert "a start hook failed" in work.log


@pytest.mark.parametrize(
    ("option", "value", "text"),
    [("--http", "9700", "give HOST:PORT"), ("--max-memory", "much", "not a size"), ("--lease", "10ms", "between 1s")],
)
def test_work_rejects_invalid_options(option, value, text, capsys):
    assert run(["work", "shop:app", option, value]) == 2
    assert text in capsys.readouterr().err


@pytest.mark.extended
async def test_printed_lines_appear_at_once_and_survive_a_timeout(work):
    work.start(PYTHONUNBUFFERED="")
    await result(await unruly.prints.aenqueue())
    assert "printed by a task\n" in work.log
    with pytest.raises(TaskFailed, match="timeout"):
        await result(await unruly.prints_and_hangs.aenqueue())
    assert "printed before the timeout\n" in work.log
