"""The work of the pipeline and its timing, the same for every framework."""

from collections.abc import Callable

from benchmarks.tasks import meter
from benchmarks.tasks.pipeline import PAGES

WARM_UP_PAGES = 100


def read(page: int) -> str:
    """Return the text of a page."""
    return f"{page:>100}"


def merge(texts: list[str]) -> int:
    """Return the number of pages that have arrived in their places."""
    return sum(text == read(page) for page, text in enumerate(texts))


def measure(process: Callable[[int], int]) -> None:
    """Time one document, from enqueuing its split until the merge's result. A smaller one warms the worker up."""
    assert process(WARM_UP_PAGES) == WARM_UP_PAGES
    watch = meter.Watch()
    assert process(PAGES) == PAGES
    watch.report("pipeline", PAGES)
