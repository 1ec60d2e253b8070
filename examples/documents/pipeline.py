"""The tasks of the document service, and the workflow that connects them."""

import os
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from uuid import uuid4

import aiohttp

from trimaran.tasks import PREVIOUS, App, RetryLater, Workflow

OCR_URL = os.environ.get("OCR_URL", "http://127.0.0.1:8001")
FILES = Path("files")

app = App(queue="documents", queues={"pages": {"concurrency_max": 5}}, topics=["decisions"], enqueue_timeout=10)


@dataclass
class Decision:
    approved: bool
    reviewer: str


approval = app.signal("approval", Decision)


def save(name: str, text: str) -> None:
    FILES.mkdir(exist_ok=True)
    draft = FILES / uuid4().hex
    draft.write_text(text, encoding="utf-8")
    draft.replace(FILES / name)  # a reader never sees half a file


@app.task
def split(upload: str) -> Workflow:
    scans = (FILES / upload).read_text(encoding="utf-8").splitlines()
    return app.group(read_page.bind(scan) for scan in scans)


@app.task(queue="pages", timeout=30)
async def read_page(scan: str) -> str:
    async with aiohttp.request("POST", OCR_URL, data=scan) as response:
        if response.status == 429:
            raise RetryLater(response.headers.get("Retry-After", 10), whole_queue=True)
        response.raise_for_status()
        return await response.text()


@app.task
def merge(pages: list[str], document: str) -> None:
    save(f"{document}.txt", "\n".join(pages) + "\n")


@app.task
def announce(decision: Decision, document: str) -> None:
    event = {"document": document, "approved": decision.approved}
    app.client.topic("decisions").publish(event, idempotency_key=document)


def process(document: str, upload: str) -> Workflow:
    return app.chain(
        split.bind(upload),
        merge.bind(PREVIOUS, document),
        approval.wait(timeout=timedelta(days=7), default=Decision(approved=False, reviewer="")),
        announce.bind(PREVIOUS, document),
    )
