"""The document service runs with its guide's access keys, while its worker and the leader are killed at every stage."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import aiohttp
import pytest

from tests.examples.test_examples import ADMIN_KEY, ROOT, SecuredCluster
from tests.manual.guides.runner import blocks
from tests.manual.guides.transcripts import Terminal
from tests.processes.nodes import free_ports
from tests.waiting import eventually
from trimaran import AsyncClient

pytestmark = [pytest.mark.extended, pytest.mark.processes]

PAGES = 150
TEXT = "".join(f"page {number}\n" for number in range(PAGES))


def kill(process):
    """Kill a program with its children."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Service:
    """The example's programs, in a copy of its folder."""

    def __init__(self, cluster, folder, http, stack):
        self.cluster, self.folder, self.http, self.stack = cluster, folder, http, stack
        self.urls = ",".join(node.url for node in cluster.nodes.values())
        self.ocr_port, self.web_port = free_ports(2)
        shutil.copytree(
            ROOT / "examples/documents", folder, ignore=shutil.ignore_patterns("[!a-z]*", "*files", "*-data")
        )
        shutil.copy(Path(__file__).with_name("stalling_pipeline.py"), folder)
        self.variables = {"TRIMARAN_CA": str(cluster.ca), "OCR_URL": f"http://127.0.0.1:{self.ocr_port}"}

    async def deploy(self):
        (commands,) = blocks("pipelines.md", "sh", "5. Give each program its own key")
        terminal = Terminal(self.urls, self.folder)
        output = await asyncio.to_thread(terminal.run, f"set -e\n{commands}", TRIMARAN_KEY=ADMIN_KEY, **self.variables)
        keys = re.findall(r"TRIMARAN_KEY=(\S+)", output)
        assert len(keys) == 2, output
        self.worker_key, self.web_key = keys
        self.start("uvicorn", "ocr:api", "--port", str(self.ocr_port))
        self.start("uvicorn", "web:api", "--port", str(self.web_port), key=self.web_key)
        self.start_worker()

    def start(self, *argv, key=""):
        with (self.folder / "programs.log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *argv],
                cwd=self.folder,
                env=os.environ | self.variables | {"TRIMARAN_URL": self.urls, "TRIMARAN_KEY": key},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.stack.callback(kill, process)
        return process

    def start_worker(self):
        self.worker = self.start(
            "trimaran.cli.main", "work", "stalling_pipeline:app", "--lease", "3s", key=self.worker_key
        )

    async def crash(self):
        """Kill the worker and the leader together. The node returns after the others have elected a new leader."""
        leader = await self.cluster.leader()
        kill(self.worker)
        self.cluster.nodes[leader].kill()
        self.start_worker()
        others = self.cluster.nodes.keys() - {leader}

        async def has_successor():
            return await self.cluster.leader(*others) != leader

        await eventually(has_successor)
        self.cluster.nodes[leader].start()

    async def call(self, method, path, **options):
        with suppress(aiohttp.ClientConnectionError):
            async with self.http.request(
                method, f"http://127.0.0.1:{self.web_port}/documents/{path}", **options
            ) as got:
                return got.status, await got.json(content_type=None)
        return 0, None

    async def wait_for(self, condition, what):
        await eventually(condition, what, poll_s=0.1, state=lambda: self.log()[-3000:])

    async def stalls_in(self, task):
        await self.wait_for((self.folder / f"{task}.stalled").exists, f"{task} has run")

    async def shows(self, status, pages, *, merged):
        expected = {"status": status, "progress": f"{pages} of {PAGES} pages", "merged": merged}

        async def is_shown():
            return await self.call("GET", "invoice-7") == (200, expected)

        await self.wait_for(is_shown, str(expected))

    def log(self):
        return (self.folder / "programs.log").read_text()


@pytest.fixture
async def service(tmp_path):
    async with SecuredCluster(tmp_path) as cluster, aiohttp.ClientSession() as http:
        with ExitStack() as stack:
            service = Service(cluster, tmp_path / "service", http, stack)
            await service.deploy()
            await service.wait_for(lambda: service.log().count("Uvicorn running") == 2, "both servers listen")
            yield service


async def test_documents_enqueue_each_step_once_when_the_worker_and_the_leader_are_killed_at_every_stage(service):
    async with AsyncClient(service.urls, key=ADMIN_KEY, ca=str(service.cluster.ca)) as admin:
        archive = await admin.queue("archive").create()
        await admin.topic("decisions").subscribe(archive)

        assert await service.call("PUT", "invoice-7", data=TEXT) == (202, {"duplicate": False})
        await service.stalls_in("split")
        await service.crash()
        assert await service.call("PUT", "invoice-7", data=TEXT) == (202, {"duplicate": True})

        await service.stalls_in("read_page")
        await service.crash()

        await service.stalls_in("merge")
        await service.shows("running", PAGES, merged=False)
        await service.crash()

        await service.shows("running", PAGES, merged=True)
        await service.crash()
        decision = {"approved": True, "reviewer": "ann"}
        assert await service.call("POST", "invoice-7/approval", json=decision) == (204, None)

        await service.stalls_in("announce")
        await service.crash()
        assert await service.call("POST", "invoice-7/approval", json=decision) == (204, None)
        await service.shows("succeeded", PAGES, merged=True)

        sent = {name: (await admin.queue(name).info())["counts"]["sent"] for name in ("documents", "pages", "archive")}
        assert sent == {"documents": len(["split", "merge", "approval", "announce"]), "pages": PAGES, "archive": 1}
        assert [message.body for message in await archive.receive_batch()] == [
            {"document": "invoice-7", "approved": True}
        ]
    assert (service.folder / "files/invoice-7.txt").read_text() == TEXT.upper()
    assert "429 Too Many Requests" in service.log()

    assert await service.call("PUT", "invoice-8", data=TEXT) == (202, {"duplicate": False})
    assert await service.call("DELETE", "invoice-8") == (204, None)
    assert (await service.call("GET", "invoice-8"))[1]["status"] == "cancelled"
    assert "access key" not in service.log()
