"""A wrapper of the Python client for commands. It tries each node once, and its errors suggest commands."""

import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Protocol, cast, overload
from urllib.parse import quote, unquote

from trimaran.cli.terminal.ca import ca_file, tls_context
from trimaran.cli.terminal.output import CommandError, Exit, UsageError, print_stderr, printable
from trimaran.cli.terminal.prompt import confirm
from trimaran.cli.terminal.saved_key import credentials, missing_key_remedy
from trimaran.cli.terminal.similar_names import locate, queue_outside_path, similar_name
from trimaran.client import errors
from trimaran.client.background import in_background
from trimaran.client.credentials import KEY_VARIABLE, TOKEN_FILE_VARIABLE
from trimaran.common.advice import with_name_as_argument
from trimaran.storage.levels import LAST_RELEASE, LEVEL_SERVED
lazy from trimaran.api.input.effects import phrases_of, sentence_of
lazy from trimaran.api.responses import EffectsOut, Status
lazy from trimaran.cli.terminal.quick_connection import QuickConnection
lazy from trimaran.client.nodes import Nodes, RequestOptions
lazy from trimaran.client.transport.attempts import JSON

RESPONSE_TIMEOUT_S = 30.0
"""Response timeout, in addition to a request's own wait. It is longer than a node holds any request."""
RETRY_TIMEOUT_S = 30.0
"""How long a command that runs for long retries a request, to outlast a restart or a request quota."""
QUICK_REQUESTS_MAX = 4
"""How many requests a command sends with a connection for each, before importing aiohttp for its pool is worthwhile."""


class Unavailable(CommandError):
    """No node could serve the request. The message has the reason for each node."""

    code = Exit.UNAVAILABLE

    def __init__(self, message: str, *, is_unknown: bool = False) -> None:
        super().__init__(message)
        self.is_unknown = is_unknown
        """Whether the request may have taken effect."""


@contextmanager
def explaining_unknown_outcome(advice: str) -> Iterator[None]:
    """Add the line `advice` to the error of a request that may have taken effect."""
    try:
        yield
    except Unavailable as error:
        if error.is_unknown:
            error.args = (f"{error}\n{advice}",)
        raise


REMEDIES = {
    "confirmation-required": "That is more than you have confirmed, so nothing was changed. Try again, or add --yes",
    "queue-not-found": "Create it: trimaran queues create {name}",
    "topic-not-found": "Create it: trimaran topics create {name}",
    "schedule-not-found": "List the schedules: trimaran schedules",
    "push-target-not-found": "Set one: trimaran push set {name} URL",
    "managed-by-sns": "Change it through SNS, or delete it with its queue: trimaran topics unsubscribe TOPIC NAME",
}
"""Remedies that name a command, to replace those that name an HTTP request. `name` is the queue, topic or schedule."""
LISTED_BY = {"queue-not-found": "queues", "topic-not-found": "topics", "push-target-not-found": "push"}
"""Maps the type of a not-found error to the command group that can list such resources.

If a deletion fails with one of these errors, the hint is to run, for example, `trimaran queues list`. The usual hint in
`REMEDIES` is to create the resource, which makes no sense for a deletion.
"""


class Refused(CommandError):
    """A node rejected the request. `problem` is its RFC 9457 response."""

    def __init__(
        self, status: int, problem: dict[str, Any], path: str = "", method: str = "", content: Any = None
    ) -> None:
        slug = str(problem.get("type", "")).rpartition(":")[2]
        # A request with several steps, such as a transaction, can refer to several queues. The node's error then says
        # which queue is missing, and which field of the request named that queue.
        is_step = slug == "queue-not-found" and {"queue", "field"} <= problem.keys()
        queue = problem["queue"] if is_step else queue_outside_path(slug, path, content)
        self._missing = locate(slug, path, queue)
        self.get: Callable[[str], dict[str, Any]] | None = None
        """A function that sends a GET request to the cluster. `describe` uses it to look for a similar name."""
        if slug in REMEDIES:
            name = printable(queue or unquote("".join(path.partition("?")[0].split("/")[3:4])))
            problem = problem | {"remedy": with_name_as_argument(REMEDIES[slug].format(name=name), name)}
            if method == "DELETE" and slug in LISTED_BY:
                problem["remedy"] = f"Check the name: trimaran {LISTED_BY[slug]} list"
            if slug.endswith("-not-found"):
                problem["detail"] = f"{name}, in {problem['field']}" if is_step else name
        elif (slug, status) == ("http", 404):
            problem = problem | {"remedy": "Check --url. If it is right, this command needs a node of a newer release."}
        elif slug == "unauthorized" and problem.get("subtype") == "key-required":
            problem = problem | {"remedy": missing_key_remedy()}
        super().__init__(explain(status, problem))
        self.status = status
        self.problem = problem
        self.slug = slug
        self.is_unknown = status == 500
        """Whether the request may have taken effect."""

    def describe(self) -> str:
        """Return the error's text. If a name was not found, add a "Did you mean" hint with a similar existing name.

        Finding that name takes further requests to the cluster. The hint replaces the usual remedy, which would tell
        the user to create a resource with the mistyped name.
        """
        if self.get is not None and self._missing is not None:
            with suppress(CommandError):
                if similar := similar_name(self.get, *self._missing):
                    cause = explain(self.status, self.problem | {"remedy": ""})
                    return f'{cause}\nDid you mean "{printable(similar)}"?'
        return str(self)


def _with_parameter(path: str, name: str, value: str) -> str:
    return f"{path}{'&' if '?' in path else '?'}{name}={value}" if value else path


def explain(status: int, problem: dict[str, Any]) -> str:
    """Format a problem as one line for the cause and, if there is one, another for the remedy."""
    title, detail, remedy = (
        printable(str(problem.get(name) or "")).rstrip(".") for name in ("title", "detail", "remedy")
    )
    line = errors.describe_cause(title, detail) or f"HTTP {status}"
    return f"{line}\n{remedy}." if remedy else line


class Client:
    """A client for one or more nodes. It tries the node that responded last first."""

    may_ask = True
    """Whether a demand for confirmation becomes a question. If not, it is raised as `Refused` unless `yes` is set."""
    _has_checked_nodes = False
    _requests = 0

    def __init__(self, urls: str, *, retry_timeout_s: float = 0, key: str | None = None) -> None:
        """Create a client for the comma-separated `urls`. Raises `UsageError`.

        It uses the access key `key` if that is given, and otherwise the user's credentials.
        """
        if not urls:
            raise UsageError("--url is empty: give at least one, such as http://127.0.0.1:7700")
        if authority := ca_file():
            tls_context()  # fail early, with a clear error, if the file is unusable
        used = credentials(urls) if key is None else key
        try:
            self._nodes = Nodes(urls, used, str(authority or ""), retry_timeout_s=retry_timeout_s, media_type=JSON)
        except ValueError as error:
            raise UsageError(f"--url {error}") from error
        self.urls = self._nodes.urls
        self.key_id = used.partition(":")[0] if isinstance(used, str) else os.urandom(8).hex()
        """Identifies the access key. It is random for a temporary key, which no other client shares."""

    @overload
    def request(
        self, method: str, path: str, content: Any = None, *, only_new: bool = False, yes: bool | str = False
    ) -> object: ...

    @overload
    def request[R](
        self,
        method: str,
        path: str,
        content: Any = None,
        *,
        returns: type[R],
        only_new: bool = False,
        yes: bool | str = False,
    ) -> R: ...

    def request(
        self,
        method: str,
        path: str,
        content: Any = None,
        *,
        returns: type = object,
        only_new: bool = False,
        yes: bool | str = False,
    ) -> object:
        """Send a request and return the decoded response. Raises `Refused`, `Unavailable` and the errors of `confirm`.

        `returns` is the response's type in `trimaran.api.responses`, without which mypy lets no field be read. With
        `only_new`, the request fails instead of replacing an existing resource. If the node demands a confirmation, the
        user is asked for it, unless `yes` is True. It can also be the `confirm` of effects that were accepted.
        """
        if method in ("PUT", "PATCH", "DELETE") and not path.startswith("/v1/cluster"):
            self._refuse_outdated_nodes()
        token = yes if isinstance(yes, str) else ""
        try:
            return self._send(method, _with_parameter(path, "confirm", token), content, only_new=only_new)
        except Refused as refused:
            if refused.slug != "confirmation-required" or token or not (yes or self.may_ask):
                raise
            consequence = printable(refused.problem["detail"])
            token = "true" if yes else refused.problem.get("confirm", "true")
        confirm(consequence, yes=bool(yes))
        if yes:
            print_stderr(consequence)
        return self._send(method, _with_parameter(path, "confirm", token), content, only_new=only_new)

    def preview(self, method: str, path: str, content: Any = None) -> EffectsOut | None:
        """Return the effects that a request would have, or None if the node's release has no dry run for it."""
        self._refuse_outdated_nodes()
        try:
            return self.request(method, _with_parameter(path, "dry_run", "true"), content, returns=EffectsOut)
        except Refused as refused:
            if refused.problem.get("field") != "dry_run":
                raise
            return None

    def ask(self, method: str, path: str, action: str, *, yes: bool, only_with_effects: bool = False) -> bool | str:
        """Show a request's effects after the phrase `action`, and ask the user. Return the `yes` for `request`."""
        if yes:
            return True
        preview = self.preview(method, path)
        phrases = ["cannot be undone"] if preview is None else phrases_of(preview["effects"])
        if phrases or not only_with_effects:
            confirm(printable(sentence_of([action, *phrases])), yes=False)
        return preview is not None and preview["confirm"]

    def _refuse_outdated_nodes(self) -> None:
        """Raise `CommandError` if a node is older than the last release. It would ignore the guards of a request."""
        if self._has_checked_nodes:
            return
        with suppress(Refused):  # the request itself reports the cause
            cluster = self.request("GET", "/v1/cluster", returns=Status)
            highest = [node["level_max"] or LEVEL_SERVED for node in cluster["nodes"]]
            if max(cluster["level"], min(highest, default=LEVEL_SERVED)) < LEVEL_SERVED:
                raise CommandError(f"this command needs nodes of {LAST_RELEASE} or newer: use the nodes' own release")
        self._has_checked_nodes = True

    def _send(self, method: str, path: str, content: Any, *, only_new: bool) -> object:
        nodes = self._nodes
        options: RequestOptions = {"only_new": only_new, "response_timeout_s": RESPONSE_TIMEOUT_S}
        self._requests += 1
        # A command that retries or polls runs for long, and a late import could fail after a deployment.
        runs_long = nodes.retry_timeout_s or "wait_ms=" in path or path.endswith("/receive")
        with self._command_errors(path, method, content):
            if runs_long or self._requests > QUICK_REQUESTS_MAX:
                return in_background(nodes.request(method, path, content, **options)).document
            request = nodes.prepare(method, path, content, **options)
            return nodes.perform_blocking(request, QuickConnection(nodes.settings))

    @property
    def nodes(self) -> Nodes:
        """The connections, for a part of the Python client that a command passes to `run`."""
        return self._nodes

    def run[R](self, reads: Coroutine[Any, Any, R], path: str) -> R:
        """Run a coroutine that reads the resource `path` through `nodes`. Raises `Refused` and `Unavailable`."""
        with self._command_errors(path, "GET", None):
            return in_background(reads)

    def post_repeatably[R](self, path: str, content: Any, idempotency_key: str, *, returns: type[R]) -> R:
        """Send a POST request under the caller's idempotency key. Raises `Refused` and `Unavailable`."""
        with self._command_errors(path, "POST", content):
            request = self._nodes.request(
                "POST", path, content, idempotency_key=idempotency_key, response_timeout_s=RESPONSE_TIMEOUT_S
            )
            return cast(R, in_background(request).document)

    def pages[R](self, path: str, key: str, *, returns: type[R]) -> list[R]:
        """Fetch all pages of a list, whose entries have the type `returns`. `key` is the field that names an entry."""
        found: list[R] = []
        after = ""
        collection = path.rpartition("/")[2].replace("-", "_")
        while page := self.request("GET", f"{path}?after={quote(after, safe='')}", returns=dict)[collection]:
            found += page
            after = page[-1][key]
        return found

    def export_temporary_key(self) -> None:
        """If this client has exchanged an OIDC token for a temporary access key, put that key into TRIMARAN_KEY.

        The load generators of `trimaran bench` need the key, because they cannot exchange a token themselves.
        """
        if self._nodes.temporary_keys is not None and (key := self._nodes.temporary_keys.fresh) is not None:
            os.environ[KEY_VARIABLE] = f"{key.id}:{key.secret}"
            del os.environ[TOKEN_FILE_VARIABLE]

    def close(self) -> None:
        """Close the connections."""
        in_background(self._nodes.close())

    @contextmanager
    def _command_errors(self, path: str, method: str, content: Any) -> Iterator[None]:
        """Convert the Python client's errors for this request to `Refused`, `Unavailable` or `UsageError`."""
        try:
            yield
        except errors.APIError as error:
            refused = Refused(error.status, error.problem, path, method, content)
            refused.get = lambda listing: self.request("GET", listing, returns=dict)
            raise refused from error
        except errors.Unavailable as error:
            reasons = "\n".join(f"{url}: {reason}" for url, reason in error.failures.items())
            raise Unavailable(reasons, is_unknown=error.outcome == "unknown") from error
        except errors.Unencodable as error:
            raise UsageError(str(error)) from error


class Connect(Protocol):
    """A function that creates a client for the nodes of `--url`. See `trimaran.cli.terminal.runner`."""

    def __call__(self, *, retry_timeout_s: float = 0) -> Client:
        """Create a client that retries a failed request for `retry_timeout_s`. Raises `UsageError`."""
        ...


def path_of(kind: str, name: str, *rest: str) -> str:
    """Return the API path of a named resource, or of something below it.

    Raises `UsageError` for an empty name, since that path would address the whole collection.
    """
    if not name:
        raise UsageError(f"the {kind}'s name is empty")
    return "/".join((f"/v1/{kind}s", quote(name, safe=""), *rest))
