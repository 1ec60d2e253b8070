"""Reads the results of many jobs with few requests."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from trimaran.client.client import AsyncClient
from trimaran.client.completions import ReadAhead
from trimaran.client.errors import TaskFailed
from trimaran.client.leases import deadline_s, remaining_s
from trimaran.client.options import Duration
from trimaran.tasks.jobs import AsyncJob, Job, JobApp, JobRef
from trimaran.tasks.status import is_result
from trimaran.tasks.task import BoundTask


def batch_refs(calls: Sequence[BoundTask[Any]], places: Sequence[tuple[str, int]]) -> list[JobRef[Any]]:
    """Return the references to the jobs of a batch. A loop over their results reads ahead."""
    refs = [call.task.enqueued(*place) for call, place in zip(calls, places, strict=True)]
    readers = {queue: ReadAhead(queue, ids, is_result) for queue, ids in _ids_by_queue(refs).items()}
    for ref in refs:
        ref.ahead = readers[ref.queue]
    return refs


def refs_of(app: JobApp, jobs: Iterable[Job[Any] | AsyncJob[Any]]) -> list[JobRef[Any]]:
    """Return the references to jobs that a program has given."""
    refs = []
    for job in jobs:
        if not isinstance(job, Job | AsyncJob):
            raise TypeError(f"give jobs from enqueue(), enqueue_batch() or task.job(), not {job!r:.100}")
        if job._ref.app is not app:
            raise ValueError(f"{job!r} belongs to another App")
        refs.append(job._ref)
    return refs


async def read_results(
    client: AsyncClient, refs: Sequence[JobRef[Any]], timeout: Duration | None, allow_failures: bool
) -> list[Any]:
    """Wait for the jobs in order, and return their results."""
    until_s = deadline_s(timeout)
    readers = {queue: ReadAhead(queue, ids, is_eager=True) for queue, ids in _ids_by_queue(refs).items()}
    results = []
    for ref in refs:
        try:
            results.append(await ref.result(client, remaining_s(until_s), readers[ref.queue]))
        except TaskFailed as failure:
            if not allow_failures:
                failure.add_note(f"This is job {ref.id} of {ref.queue}, at index {len(results)}.")
                raise
            results.append(failure)
    return results


def _ids_by_queue(refs: Iterable[JobRef[Any]]) -> dict[str, list[int]]:
    ids = defaultdict[str, list[int]](list)
    for ref in refs:
        ids[ref.queue].append(ref.id)
    return ids
