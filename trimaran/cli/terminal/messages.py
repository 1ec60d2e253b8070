"""Reads messages from command lines, and prints them."""

import base64
import sys
from collections.abc import Iterable
from typing import Any

from trimaran.api.responses import DeliveredOut, FoundMessageOut, HeldMessageOut, ListedOut, ReasonOut, SentMessageOut
from trimaran.cli.terminal.options import one_value_each
from trimaran.cli.terminal.output import UsageError, print_line, printable
from trimaran.storage.base.wording import counted


def read_body(text: str) -> bytes:
    """Return the body given, or standard input for -."""
    return sys.stdin.buffer.read() if text == "-" else text.encode("utf-8", "surrogateescape")


def read_attributes(texts: Iterable[str]) -> dict[str, str]:
    """Read attributes that are given as NAME=VALUE. Raises `UsageError`."""
    return one_value_each(map(_read_attribute, texts))


def _read_attribute(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise UsageError(f"--attribute {text!r} is not NAME=VALUE")
    return name, value


def as_message(body: bytes) -> dict[str, Any]:
    """Build a message for the native API: UTF-8 as text, and other bytes as base64."""
    try:
        return {"body": body.decode()}
    except UnicodeDecodeError:
        return {"body_base64": base64.b64encode(body).decode()}


def describe_sent(message: SentMessageOut, queue: str) -> str:
    """Say whether a message was stored, and under which id."""
    if message.get("duplicate"):
        return f"skipped a duplicate of message {message['message_id']} in {printable(queue)}"
    return f"sent message {message['message_id']} to {printable(queue)}"


def describe_call(message: ListedOut | HeldMessageOut | FoundMessageOut) -> str:
    """Format a task's message as `task(arguments)`. For any other message, return an empty string."""
    return printable(f"{message['task']}({message['task_arguments']})") if "task" in message else ""


def describe_reason(reason: ReasonOut) -> str:
    """Say why a message is not delivered."""
    until = f", until {reason['until']}" if "until" in reason else ""
    detail = f": {printable(reason['detail'])}" if "detail" in reason else ""
    return f"{reason['code'].replace('_', ' ')}{until}{detail}"


def show_message(message: ListedOut | DeliveredOut, *, with_body: bool = True) -> None:
    """Print a message's options, attributes and body."""
    for name in ("key", "group", "priority", "dedup_id", "expires"):
        if name in message:
            print_line(f"  {name} {printable(str(message[name]))}")
    if dead := message.get("dead"):
        origin = f"message {dead['message_id']} of {printable(dead['queue'])}"
        why = f"{printable(dead['reason'])}, after {counted(dead['attempts'], 'attempt')}"
        print_line(f"  dead-lettered {dead['given_up']}, as {origin}: {why}")
    for name, value in message["attributes"].items():
        print_line(f"  {printable(name)}: {printable(str(value))}")
    if message.get("damaged"):
        print_line("    (damaged on every replica: the body is withheld)")
        return
    if not with_body:
        return
    body = message.get("body")
    text = body if body is not None else f"(binary, base64) {message.get('body_base64', '')}"
    print_line("\n".join(f"    {printable(line)}" for line in text.split("\n")))
