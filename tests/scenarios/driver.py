"""Runs a client's driver: a program that takes commands on standard input and reports events, as lines of JSON."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

from tests.typescript.package import application
from tests.waiting import WAIT_TIMEOUT_S, eventually

VARIABLE = "TRIMARAN_TEST_DRIVER"
OTHER = os.environ.get(VARIABLE)
LANGUAGES = ["other"] if OTHER else ["python", "typescript"]


def command_of(language: str) -> list[str]:
    if language == "typescript":
        return ["node", str(application() / "driver.js")]
    return shlex.split(OTHER) if OTHER else [sys.executable, "-m", "tests.scenarios.python_driver"]


class Driver:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.events: list[dict[str, Any]] = []

    def do(self, command: str, **fields: Any) -> None:
        self.process.stdin.write(json.dumps({"do": command, **fields}).encode() + b"\n")

    def seen(self, event: str, **fields: Any) -> list[dict[str, Any]]:
        return [each for each in self.events if each.items() >= {"event": event, **fields}.items()]

    async def expect(self, event: str, times: int = 1, **fields: Any) -> dict[str, Any]:
        """Wait until an event has happened a number of times, and return that occurrence."""

        async def found() -> list[dict[str, Any]]:
            return self.seen(event, **fields)[times - 1 : times]

        try:
            return (await eventually(found, f"{times} of {event} {fields}"))[0]
        except AssertionError as error:
            error.add_note(f"The last events: {self.events[-20:]}")
            raise

    async def send(self, queue: str, body: str) -> dict[str, Any]:
        """Send a message, and return the event with the result."""
        self.do("send", queue=queue, body=body)
        return await self.expect("sent", body=body)

    async def exits(self, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """End the input. The driver must then exit by itself, because the client keeps nothing alive."""
        self.process.stdin.close()
        assert await asyncio.wait_for(self.process.wait(), timeout_s) == 0

    async def read(self) -> None:
        async for line in self.process.stdout:
            self.events.append(json.loads(line))


@asynccontextmanager
async def running(command: list[str], variables: Mapping[str, str], retry_timeout_ms: int) -> AsyncIterator[Driver]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command, str(retry_timeout_ms), env=os.environ | variables, stdin=pipe, stdout=pipe
    )
    driver = Driver(process)
    reading = asyncio.create_task(driver.read())
    try:
        await driver.expect("ready")
        yield driver
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        await reading
