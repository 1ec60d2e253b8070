"""Somebody who looks at the console, as a browser without a script does."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from html.parser import HTMLParser
from typing import Any
from urllib.parse import urlencode

from tests.api.fake_client import Gateway, gateway
from tests.api.validated_requests import ask

FORM = "application/x-www-form-urlencoded"


class Page(HTMLParser):
    """A page as its reader sees it: `text`, without tags; `forms`, the fields that each would send."""

    def __init__(self, status: int, headers: Any, source: str) -> None:
        super().__init__()
        self.status, self.headers, self.source = status, headers, source
        self.tags: list[str] = []
        self.forms: list[dict[str, str]] = []
        self._words: list[str] = []
        self.feed(source)
        self.text = " ".join(" ".join(self._words).split())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        named = dict(attrs)
        if tag == "form":
            self.forms.append({})
        elif (
            tag in ("input", "button")
            and self.forms
            and (name := named.get("name"))
            and named.get("type") != "checkbox"
        ):
            self.forms[-1].setdefault(name, named.get("value") or "")

    def handle_data(self, data: str) -> None:
        self._words.append(data)

    def form(self, **known: str) -> dict[str, str]:
        """The form that has these fields."""
        return next(form for form in self.forms if known.items() <= form.items())


class Visitor:
    """Looks at the pages of a gateway."""

    def __init__(self, node: Gateway, **headers: str) -> None:
        self.node, self.headers = node, {name.replace("_", "-"): value for name, value in headers.items()}

    async def look(self, path: str, **headers: str) -> Page:
        """Go to a page, and wherever it sends one."""
        async with self.node.http.get(f"/console{path}", headers=self.headers | headers) as answer:
            return Page(answer.status, answer.headers, await answer.text())

    async def send(self, path: str, form: dict[str, str], *, follow: bool = True, **headers: str) -> Page:
        """Send a form, and go on to the page that the answer names."""
        told = {"Content-Type": FORM, "Sec-Fetch-Site": "same-origin", **self.headers}
        told |= {name.replace("_", "-"): value for name, value in headers.items()}
        told = {name: value for name, value in told.items() if value}
        data = urlencode(form).encode()
        async with self.node.http.post(f"/console{path}", data=data, headers=told, allow_redirects=follow) as answer:
            return Page(answer.status, answer.headers, await answer.text())


@asynccontextmanager
async def visited() -> AsyncIterator[Visitor]:
    """A gateway without access keys, with a queue called jobs, and somebody who looks at it."""
    async with gateway() as node:
        await ask(node, "PUT", "/v1/queues/jobs", {})
        yield Visitor(node, Sec_Fetch_Site="same-origin")


def links(page: Page) -> set[str]:
    """Pages of the console that a page leads to."""
    return set(re.findall(r'href="/console(/[^"?#]*)', page.source))
