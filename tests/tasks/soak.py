"""Run healthy and misbehaving tasks on three real nodes while workers and the leader are killed.

    make soak-tasks MINUTES=10

It fails unless every healthy job returns its result, every misbehaving job becomes a dead letter after exactly its
attempts, and memory stays flat. Two workers consume the queue `tasks`. They crash, and are killed in part or whole.
A third consumes `steady`, whose tasks misbehave in ways that leave the process alive. It is never killed, so its
processes show whether memory grows.

Each batch also has a pipeline with a chosen id, which is enqueued twice. Its first step returns other work in each run,
and its last waits for a signal. Each page and the merge must be enqueued once.
"""

# ruff: noqa: T201
import argparse
import asyncio
import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from statistics import median

from tests.processes.nodes import Cluster
from tests.tasks import unruly
from tests.waiting import eventually
from trimaran import TrimaranError
from trimaran.cluster.runtime.process import python
from trimaran.tasks import TaskFailed

ATTEMPTS = 5
LEASE_S = 8
POLL_S = 1.0
"""Interval between batches of jobs."""
BATCHES_PER_FAULT = 8
JOB_TIMEOUT_S = 600
GROWTH_MIB_MAX = 5
FAILS = object()
TEXT = "x" * 10_000
"""If a worker kept the arguments or results of its jobs, its memory would grow by over 20 MiB a minute."""
MISBEHAVING = [
    ("tasks", unruly.crashes, ("go",), FAILS),
    ("steady", unruly.forks, (), [-signal.SIGTERM, 3, 0]),
    ("tasks", unruly.hangs, ("gil",), FAILS),
    ("tasks", unruly.holds_the_gil, ("go", LEASE_S + 1), None),
    ("steady", unruly.hangs, ("socket",), FAILS),
    ("tasks", unruly.breaks_the_loop, ("interrupt",), FAILS),
]
"""The queue, task, arguments and expected result of jobs that take turns, because each starts several processes."""


class Soak:
    def __init__(self, cluster, directory, seed):
        self.cluster, self.directory, self.random = cluster, directory, random.Random(seed)
        self.workers, self.problems, self.counts = [], [], Counter()
        self.memory_mib, self.pages = {}, set()

    def start_worker(self, queue):
        variables = {
            "WORK_DIRECTORY": str(self.directory),
            "WORK_ATTEMPTS": str(ATTEMPTS),
            "TRIMARAN_URL": unruly.app.urls,
        }
        argv = [*python("trimaran.cli.main"), "work", "tests.tasks.unruly:app", "--queue", queue]
        with (self.directory / "workers.log").open("a") as log:
            return subprocess.Popen(
                [*argv, "--lease", f"{LEASE_S}s"],
                env=os.environ | variables,
                cwd=Path(__file__).parents[2],
                stderr=log,
                process_group=0,
            )

    async def run(self, seconds):
        (self.directory / "go").touch()
        client = await unruly.app.async_client()
        for name in ("tasks", "steady"):
            await client.queue(name).create(attempts_max=ATTEMPTS)
        self.workers += [self.start_worker(queue) for queue in ("steady", "tasks", "tasks")]
        faults = itertools.cycle([self.kill_whole_worker, self.kill_leader, self.kill_worker_process])
        misbehaving, end_s = itertools.cycle(MISBEHAVING), time.monotonic() + seconds
        async with asyncio.TaskGroup() as batches:
            for number in itertools.count(1):
                calls = [("steady", unruly.echoes, (TEXT,), TEXT)] * 20 + [("tasks", unruly.echoes, ("x",), "x")] * 5
                calls += [
                    ("tasks", unruly.echoes, ("slow", 1), "slow"),
                    ("steady", unruly.measures, (TEXT,), len(TEXT)),
                ]
                error = self.random.choice(["ValueError", "KeyboardInterrupt", "CancelledError"])
                calls.append((self.random.choice(["tasks", "steady"]), unruly.raises, (error,), FAILS))
                if number % BATCHES_PER_FAULT == 1:
                    calls.append(next(misbehaving))
                batches.create_task(self.run_batch(calls))
                batches.create_task(self.run_pipeline(f"document-{number}", is_approved_early=number % 2))
                if number % BATCHES_PER_FAULT == 0:
                    await next(faults)()
                self.measure_memory()
                await asyncio.sleep(POLL_S)
                if time.monotonic() > end_s:
                    break
            print("waiting for the remaining jobs", file=sys.stderr)
        self.check_memory()
        self.check_steps()
        if any(worker.poll() is not None for worker in self.workers):
            self.problems.append("a worker has exited by itself")

    async def run_batch(self, calls):
        jobs = await asyncio.gather(*(task.using(queue=queue).aenqueue(*args) for queue, task, args, _ in calls))
        client = await unruly.app.async_client()
        for job, (queue, task, _, expected) in zip(jobs, calls, strict=True):
            try:
                result = await job.result(JOB_TIMEOUT_S)
            except (TaskFailed, TimeoutError) as error:
                result = error
            if expected is FAILS and isinstance(result, TaskFailed):
                attempts = (await client.request("GET", f"/v1/queues/{queue}/messages/{job.id}"))["attempts"]
                is_right = attempts == ATTEMPTS
            else:
                is_right = result == expected
            self.counts[f"{task.name} {'dead-lettered' if isinstance(result, TaskFailed) else 'done'}"] += is_right
            if not is_right:
                self.problems.append(f"{job!r} ended with {result!r:.200}: {await job.history()}")

    async def run_pipeline(self, name, *, is_approved_early):
        workflow = unruly.app.chain(unruly.splits.bind(name), unruly.app.group([unruly.echoes, unruly.approval.wait()]))
        jobs = await asyncio.gather(*(workflow.aenqueue(id=name) for _ in range(2)))
        job = unruly.app.aworkflow(name)

        async def has_merged():
            return (await job.counts(unruly.merges)).succeeded or await job.status() != "running"

        try:
            if not is_approved_early:
                await eventually(has_merged, "the pages are merged", JOB_TIMEOUT_S)
            await asyncio.gather(*(job.signal(unruly.approval, name) for _ in range(2)))
            result = await job.result(JOB_TIMEOUT_S)
        except (TrimaranError, TimeoutError, AssertionError) as error:
            self.problems.append(f"{job!r} ended with {error!r:.200}")
            return
        pages, counts = result[0], await job.counts(unruly.reads)
        is_right = result == [[f"{name}/{len(pages)}/{page}" for page in range(len(pages))], name]
        is_right &= counts.succeeded == counts.total == len(pages) and not all(each.duplicate for each in jobs)
        self.pages |= {name, *pages}
        self.counts["pipelines done"] += is_right
        if not is_right:
            self.problems.append(f"{job!r} ended with {result!r:.200} and {counts}")

    def check_steps(self):
        """A step may run several times, but only as one message. The work of a split that has failed must not run."""
        runs = {tuple(line.split()[:2]) for line in (self.directory / "runs").read_text().splitlines()}
        messages = Counter(event for event, _ in runs if event.startswith("document-"))
        if wrong := (messages - Counter(self.pages)) + (Counter(self.pages) - messages):
            self.problems.append(f"these steps were not enqueued exactly once: {sorted(wrong)}")

    async def kill_whole_worker(self):
        index = self.random.choice([1, 2])
        kill(self.workers[index])
        self.workers[index] = self.start_worker("tasks")
        self.counts["whole workers killed"] += 1

    async def kill_worker_process(self):
        for pid in worker_processes(self.random.choice(self.workers[1:])):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
                self.counts["worker processes killed"] += 1

    async def kill_leader(self):
        node = self.cluster.nodes[await self.cluster.leader()]
        await asyncio.to_thread(node.kill)
        node.start()
        self.counts["leaders killed"] += 1

    def measure_memory(self):
        for pid in (self.workers[0].pid, *worker_processes(self.workers[0])):
            with suppress(FileNotFoundError):
                pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
                self.memory_mib.setdefault(pid, []).append(pages * os.sysconf("SC_PAGE_SIZE") / 2**20)

    def check_memory(self):
        """Compare the second and the last quarter of the run. The first is the warm-up."""
        if len(self.memory_mib) != 2:
            self.problems.append(f"the steady worker had {len(self.memory_mib) - 1} worker processes instead of one")
        for name, samples in zip(("supervisor", "worker process"), self.memory_mib.values(), strict=False):
            quarter = max(1, len(samples) // 4)
            early, late = median(samples[quarter : 2 * quarter]), median(samples[-quarter:])
            print(f"memory of the {name}: {early:.1f} MiB, then {late:.1f} MiB")
            if late - early > GROWTH_MIB_MAX:
                self.problems.append(f"the memory of the {name} grew by {late - early:.1f} MiB")


def worker_processes(supervisor):
    found = []
    for pid in Path(f"/proc/{supervisor.pid}/task/{supervisor.pid}/children").read_text().split():
        with suppress(FileNotFoundError, ProcessLookupError):
            found += [int(pid)] if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes() else []
    return found


def kill(supervisor):
    """Kill a worker as the loss of its machine would, including its task processes, which have their own groups."""
    groups = [supervisor.pid]
    for pid in worker_processes(supervisor) if supervisor.poll() is None else ():
        with suppress(FileNotFoundError, ProcessLookupError):
            groups += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    for group in groups:
        with suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)
    supervisor.wait()


async def soak(directory, seconds, seed):
    async with Cluster(directory) as cluster:
        unruly.app.connect(",".join(node.url for node in cluster.nodes.values()))
        run = Soak(cluster, directory, seed)
        try:
            await run.run(seconds)
        finally:
            for worker in run.workers:
                kill(worker)
            await unruly.app.close()
    return run


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="soak-tasks-"))
    run = asyncio.run(soak(directory, 60 * options.minutes, options.seed))
    print("\n".join(f"{count:7} {name}" for name, count in sorted(run.counts.items())))
    if run.problems:
        raise SystemExit("\n".join([*run.problems, f"FAILED. The logs are in {directory}"]))
    shutil.rmtree(directory)
    print("every job ended as it should, and memory stayed flat")


if __name__ == "__main__":
    main()
