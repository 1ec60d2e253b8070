"""The check of `trimaran ready`. It runs every few seconds, so it imports neither the usual client nor the parser."""

from __future__ import annotations

import json
import os
import re
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from http.client import HTTPException

from trimaran.cli.terminal import DEFAULT_URL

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
            with suppress(BrokenPipeError):
                sys.stdout.write(f"{urls[0]} is ready\n")
                sys.stdout.flush()
                return True
    return False


def why_not_ready(url: str) -> str | None:
    """Return the reason why a node is not ready, or None if it is."""
    if url in _checked:
        return _checked.pop(url)
    secure = []
    if url.startswith("https:"):
        from trimaran.cli.terminal.ca import tls_context

        secure = [urllib.request.HTTPSHandler(context=tls_context())]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), *secure)
    try:
        with opener.open(f"{url}/readyz?verbose=1", timeout=TIMEOUT_S) as response:
            codes = [problem["code"] for problem in json.load(response)["problems"]]
    except urllib.error.HTTPError as refusal:
        try:
            return "; ".join(json.load(refusal)["troubles"])
        except (OSError, HTTPException, ValueError, LookupError, TypeError):
            return f"HTTP {refusal.code}"
    except (OSError, HTTPException, ValueError) as error:
        reason = str(getattr(error, "reason", error))
        if isinstance(error, ConnectionResetError | HTTPException) and not secure:
            return f"{reason}; if the node has HTTPS, use https://"
        return reason
    except (LookupError, TypeError):
        return "the response is not that of a node"
    return "a definitions file was not applied; the node's log has the cause" if NOT_APPLIED in codes else None
