"""A real Chromium for tests, steered by its own debugging protocol: where it is, and how it comes there.

`make test` gets it. One browser does for all tests; each has a page of its own.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any

from aiohttp import ClientSession, ClientWebSocketResponse

PACKAGE = "chromium"
INSTALL_S = 600
PATIENCE_S = 60.0
POLL_S = 0.02
FLAGS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-background-networking",
    "--no-first-run",
    "--hide-scrollbars",
    "--remote-debugging-port=0",
)


def find() -> str | None:
    """The program, or None."""
    return shutil.which("chromium") or shutil.which("google-chrome")


def install() -> None:
    """Get it, if this is a Debian machine that reaches its packages, and one may."""
    if find() is not None or shutil.which("apt-get") is None or os.geteuid() != 0:
        return
    sys.stderr.write(f"==> installing {PACKAGE}\n")
    argv = ["apt-get", "-q", "install", "--yes", "--no-install-recommends", PACKAGE, "fonts-dejavu-core"]
    try:
        subprocess.run(argv, stdout=subprocess.DEVNULL, timeout=INSTALL_S, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        sys.stderr.write(f"==> that failed, so pages will not be looked at in a browser: {error}\n")


class RefusedError(Exception):
    """The browser did not do what it was told."""


class Tab:
    """A page in the browser. `complaints`: what the browser says is wrong with it, its script's errors as well."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self._socket, self._number = socket, 0
        self.complaints: list[str] = []

    async def tell(self, method: str, **parameters: Any) -> Any:
        """Have the browser do something, and wait for its answer."""
        self._number += 1
        await self._socket.send_json({"id": self._number, "method": method, "params": parameters})
        async with asyncio.timeout(PATIENCE_S):
            while True:
                told = await self._socket.receive_json()
                if told.get("method") == "Log.entryAdded":
                    self.complaints.append(told["params"]["entry"]["text"])
                elif told.get("method") == "Runtime.exceptionThrown":
                    self.complaints.append(str(told["params"]["exceptionDetails"]))
                elif told.get("id") == self._number:
                    if "error" in told:
                        raise RefusedError(told)
                    return told["result"]

    async def run(self, script: str) -> Any:
        """Run a script in the page; it may be a promise."""
        told = await self.tell("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in told, told
        return told["result"].get("value")

    async def appear(self, theme: str, width: int) -> None:
        """Have the page shown so."""
        wanted = [{"name": "prefers-color-scheme", "value": theme}]
        await self.tell("Emulation.setEmulatedMedia", features=wanted)
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 500}
        await self.tell("Emulation.setDeviceMetricsOverride", **size)

    async def go(self, url: str, *, theme: str = "light", width: int = 1280) -> None:
        """Go to a page, and wait until it is there."""
        await self.appear(theme, width)
        await self.run("window.isOld = true")
        await self.tell("Page.navigate", url=url)
        await self.until("!window.isOld && document.readyState === 'complete'")

    async def until(self, condition: str) -> None:
        """Wait until something is so in the page."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                with suppress(RefusedError):  # one page gave way to the next while it was asked
                    if await self.run(condition):
                        return
                await asyncio.sleep(POLL_S)

    async def press(self, *keys: str) -> None:
        """Press keys, one after the other: Tab, Enter, ArrowLeft, or a character."""
        for key in keys:
            text = {"Enter": "\r", "Tab": "", "ArrowLeft": ""}.get(key, key)
            code = {"Enter": 13, "Tab": 9}.get(key, 0)
            pressed: dict[str, Any] = {"key": key, "windowsVirtualKeyCode": code} | ({"text": text} if text else {})
            await self.tell("Input.dispatchKeyEvent", type="keyDown" if text else "rawKeyDown", **pressed)
            await self.tell("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)


class Browser:
    """The browser, which does not outlive this process's tests."""

    def __init__(self, program: str) -> None:
        self._place = TemporaryDirectory(prefix="trimaran-browser-", ignore_cleanup_errors=True)
        argv = [program, *FLAGS, f"--user-data-dir={self._place.name}", "about:blank"]
        self._process = subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        assert self._process.stderr is not None
        said = next(line for line in self._process.stderr if "ws://" in line)
        self._address = said.split("ws://")[1].split("/")[0]
        Thread(target=self._process.stderr.read, daemon=True).start()  # a full pipe would stop it

    @asynccontextmanager
    async def tab(self) -> AsyncIterator[Tab]:
        """A page of its own, in which nothing may be complained about in the end."""
        async with ClientSession(f"http://{self._address}") as http:
            async with http.put("/json/new?about:blank") as answer:
                made = await answer.json()
            async with http.ws_connect(f"/devtools/page/{made['id']}", max_msg_size=0) as socket:
                tab = Tab(socket)
                for domain in ("Log", "Runtime", "Page"):
                    await tab.tell(f"{domain}.enable")
                yield tab
                assert tab.complaints == []
            await http.get(f"/json/close/{made['id']}")  # else it goes on asking a port that others may get

    def close(self) -> None:
        """End it."""
        self._process.terminate()
        self._process.wait(PATIENCE_S)
        self._place.cleanup()


AXE = Path(__file__).parents[1] / "clients" / "npm" / "node_modules" / "axe-core" / "axe.min.js"

if __name__ == "__main__":
    install()
