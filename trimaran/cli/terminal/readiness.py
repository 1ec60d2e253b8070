"""The check of `trimaran ready`. It runs every few seconds, so it imports neither the usual client nor the parser."""

from __future__ import annotations

import json
import os
import re
import socket
import sys
from contextlib import suppress

from trimaran.cli.terminal import DEFAULT_URL

PATH = "/readyz?verbose=1"
TIMEOUT_S = 2.0
NOT_APPLIED = "definitions-not-applied"

_checked: dict[str, str | None] = {}
"""The result of `report_if_ready`, which the full command uses instead of repeating the request."""


def report_if_ready(options: list[str]) -> bool:
    """Handle the usual health check: plain HTTP, and a first node that is ready. Otherwise return False."""
    if options and options[:-1] != ["--url"]:
        return False
    urls = (options[-1] if options else os.environ.get("TRIMARAN_URL", DEFAULT_URL)).split(",")
    if all(re.fullmatch(r"http://[\w.:-]+", url, re.ASCII) for url in urls):
        _checked[urls[0]] = reason = why_not_ready(urls[0])
        if reason is None:
            with suppress(OSError):  # the full command reports it
                sys.stdout.write(f"{urls[0]} is ready\n")
                sys.stdout.flush()
                return True
    return False


def why_not_ready(url: str) -> str | None:
    """Return the reason why a node is not ready, or None if it is."""
    if url in _checked:
        return _checked.pop(url)
    try:
        status, body = _ask_directly(url) or _ask(url)
        if status >= 300:
            with suppress(ValueError, LookupError, TypeError):
                return "; ".join(json.loads(body)["troubles"])
            return f"HTTP {status}"
        codes = [problem["code"] for problem in json.loads(body)["problems"]]
    except (OSError, ValueError) as error:
        reason = str(getattr(error, "reason", error))
        if isinstance(error, ConnectionResetError) and url.startswith("http:"):
            return f"{reason}; if the node has HTTPS, use https://"
        return reason
    except (LookupError, TypeError):
        return "the response is not that of a node"
    return "a definitions file was not applied; the node's log has the cause" if NOT_APPLIED in codes else None


def _ask_directly(url: str) -> tuple[int, bytes] | None:
    """Ask a node on this machine without urllib, whose import would double the time. None leaves it to `_ask`."""
    if not (local := re.fullmatch(r"http://((127\.0\.0\.1|localhost):([0-9]{1,5}))", url)):
        return None
    with socket.create_connection((local[2], int(local[3])), TIMEOUT_S) as peer, peer.makefile("rb") as reader:
        peer.sendall(f"GET {PATH} HTTP/1.0\r\nHost: {local[1]}\r\n\r\n".encode())
        response = re.fullmatch(rb"HTTP/1\.. (200|503) .*?\r\n\r\n(\{.*)", reader.read(), re.DOTALL)
    return (int(response[1]), response[2]) if response else None


def _ask(url: str) -> tuple[int, bytes]:
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import HTTPSHandler, ProxyHandler, build_opener

    secure = []
    if url.startswith("https:"):
        from trimaran.cli.terminal.ca import tls_context

        secure = [HTTPSHandler(context=tls_context())]
    try:
        try:
            response = build_opener(ProxyHandler({}), *secure).open(url + PATH, timeout=TIMEOUT_S)
        except HTTPError as refusal:
            response = refusal
        with response:
            return response.status, response.read()
    except HTTPException as error:
        raise ConnectionResetError(str(error)) from error
