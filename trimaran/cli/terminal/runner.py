"""The command runner. It handles `--url`, `--json`, printing and the exit code, so that no command repeats them.

A typical command takes a client and its own arguments, and returns a `Result`:

    @queues.command
    @runner
    def pause(client: Client, queue: Queue, /) -> Result:
        response = client.request("POST", path_of("queue", queue, "pause"), {}, returns=QueuePutOut)
        return Result(response, f"queue {printable(queue)} is paused")

A command fails by raising `CommandError`, which `trimaran.cli.main` prints.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any, NamedTuple

from trimaran.cli.terminal.options import DEFAULT_URL, Json, Url
from trimaran.cli.terminal.output import Exit, print_json, print_line, print_stderr

_URL_FLAG = inspect.Parameter("url", inspect.Parameter.KEYWORD_ONLY, annotation=Url, default=DEFAULT_URL)
_JSON_FLAG = inspect.Parameter("json", inspect.Parameter.KEYWORD_ONLY, annotation=Json, default=False)


class Result(NamedTuple):
    """A command's output in both formats, and its exit code."""

    document: object
    """The JSON document for `--json`. If the document costs a request of its own, give a function that returns it."""
    text: str | Callable[[], None]
    """The output without `--json`: a line, or a function that prints the output."""
    warnings: Sequence[str] = ()
    """Lines for standard error. They follow the output in both formats."""
    code: Exit = Exit.DONE

    def show(self, *, json: bool) -> None:
        """Print the document or the text, and then the warnings."""
        if json:
            print_json(self.document() if callable(self.document) else self.document)
        elif isinstance(self.text, str):
            print_line(self.text)
        else:
            self.text()
        for warning in self.warnings:
            print_stderr(warning)


def runner(command: Callable[..., Result | Exit]) -> Callable[..., Exit]:
    """Add the flag `--json` to a command, print the command's `Result`, and return the exit code.

    The runner supplies three parameters, if the command has them. The first two also add the flag `--url`.

    - `client: Client`, as the first parameter, is a client for the nodes of `--url`.
    - `connect: Connect`, in place of `client`, is a function that creates the client. A command that checks its own
      arguments takes this, so that a mistake in them is reported before an unusable URL, access key or CA file.
    - `json: bool` says whether `--json` was given. A command that prints while it runs needs this. Such a command
      returns its exit code instead of a `Result`.

    A command without `--json`, such as `trimaran top`, does not use the runner.
    """
    parameters = inspect.signature(command).parameters

    @wraps(command)
    def run(*arguments: Any, json: bool = False, **options: Any) -> Exit:
        if "client" in parameters:
            # The class is looked up in the command's module, where a test may have replaced it with a fake.
            client_class = inspect.get_annotations(command, eval_str=True)["client"]
            arguments = (client_class(options.pop("url", DEFAULT_URL)), *arguments)
        elif "connect" in parameters:
            from trimaran.cli.terminal.client import Client  # commands without a client do not import it

            arguments = (partial(Client, options.pop("url", DEFAULT_URL)), *arguments)
        if "json" in parameters:
            options["json"] = json
        result = command(*arguments, **options)
        if isinstance(result, Exit):
            return result
        result.show(json=json)
        return result.code

    # The argument parser derives the flags and their order in `--help` from the signature and the annotations.
    visible = [each for each in parameters.values() if each.name not in ("client", "connect", "json")]
    if "client" in parameters or "connect" in parameters:
        visible.append(_URL_FLAG)
    visible.append(_JSON_FLAG)
    run.__signature__ = inspect.Signature(visible)  # type: ignore[attr-defined]
    run.__annotations__ = {each.name: each.annotation for each in visible}
    return run
