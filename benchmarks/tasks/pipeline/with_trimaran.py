"""Trimaran's tasks, with the default settings. The split returns a group."""

import sys

from benchmarks.tasks import meter
from benchmarks.tasks.pipeline import document
from trimaran.tasks import App, Workflow

app = App(meter.BROKER)


@app.task
async def aread(page: int) -> str:
    return document.read(page)


@app.task
def read(page: int) -> str:
    return document.read(page)


@app.task
def split(pages: int, kind: str) -> Workflow:
    return app.group({"async": aread, "def": read}[kind].bind(page) for page in range(pages))


@app.task
def merge(texts: list[str]) -> int:
    return document.merge(texts)


if __name__ == "__main__":
    document.measure(lambda pages: app.chain(split.bind(pages, sys.argv[1]), merge).enqueue().result())
