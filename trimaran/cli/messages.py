"""The commands `send`, `receive`, `ack`, `nack` and `extend`."""

import base64
import sys
from collections.abc import Iterable
from typing import Annotated, Any, Literal

from cyclopts import Parameter, validators

from trimaran.api.input.text import nonblank_lines
from trimaran.api.responses import DeliveredOut, ReceivedOut, ResultsOut, SentOut
from trimaran.cli.terminal.client import RETRY_TIMEOUT_S, Client, Connect, explaining_unknown_outcome, path_of
from trimaran.cli.terminal.files import STANDARD_INPUT, UserPath, read_text
from trimaran.cli.terminal.messages import as_message, describe_sent, read_attributes, read_body, show_message
from trimaran.cli.terminal.options import Duration
from trimaran.cli.terminal.output import (
    CommandError,
    Exit,
    UsageError,
    json_option,
    print_json,
    print_line,
    print_stderr,
    printable,
)
from trimaran.cli.terminal.runner import Result, runner
from trimaran.cli.terminal.streams import flush_output, has_reader
from trimaran.storage.limits import BATCH_MESSAGES_MAX, WAIT_MS_MAX
lazy from trimaran.cli.load.command import send_file
lazy from trimaran.cli.load.options import LoadOptions

FOLLOW_POLL_MS = 1000
"""The duration of each long poll of `receive --follow`. After each poll, the command checks for a closed stdout."""

Queue = Annotated[str, Parameter(help="The queue.")]
Receipts = Annotated[
    tuple[str, ...],
    Parameter(allow_leading_hyphen=True, help="The messages' receipts; - reads them from standard input."),
]


@runner
def send(
    connect: Connect,
    queue: Queue,
    body: Annotated[
        str | None, Parameter(allow_leading_hyphen=True, help="The body; - reads it from standard input.")
    ] = None,
    /,
    *,
    file: Annotated[
        UserPath | None,
        Parameter(allow_leading_hyphen=True, help="Send each line or row as a message; - is standard input."),
    ] = None,
    format_: Annotated[
        Literal["lines", "jsonl", "csv", "messages"] | None,
        Parameter(name="--format", help="What --file holds: any lines, JSON lines, a table, or listed messages."),
    ] = None,
    delimiter: Annotated[
        str, Parameter(help="The CSV delimiter, if the file leaves it open: a character, or tab.")
    ] = "",
    header_line: Annotated[
        int | None,
        Parameter(validator=validators.Number(gte=1), help="The line of the CSV header. Lines above it are skipped."),
    ] = None,
    group_from: Annotated[str | None, Parameter(help="The column or JSON member that holds the group.")] = None,
    key_from: Annotated[str | None, Parameter(help="The column or JSON member that holds the key.")] = None,
    dedup_id_from: Annotated[str | None, Parameter(help="The column or JSON member that holds the dedup id.")] = None,
    encoding: Annotated[
        str, Parameter(help="Encoding of --file, such as cp1252. binary sends every line unchanged.")
    ] = "",
    from_line: Annotated[
        int | None,
        Parameter(validator=validators.Number(gte=1), help="Start at this line of --file."),
    ] = None,
    start_over: Annotated[bool, Parameter(help="Do not continue a stopped send of --file.")] = False,
    attribute: Annotated[tuple[str, ...], Parameter(alias="-a", help="An attribute as NAME=VALUE; repeatable.")] = (),
    delay: Annotated[Duration | None, Parameter(help="Deliver after this delay: 30s, 5m, 12h, 7d.")] = None,
    at: Annotated[str | None, Parameter(help="Deliver at this time: 2030-01-31T08:00:00Z.")] = None,
    ttl: Annotated[Duration | None, Parameter(help="Lifetime, in place of the queue's retention.")] = None,
    priority: Annotated[int | None, Parameter(help="0 to 9; higher goes first.")] = None,
    group: Annotated[str | None, Parameter(help="The message group, for FIFO and fair queues.")] = None,
    key: Annotated[str | None, Parameter(help="Your own identifier, for finding the message.")] = None,
    unique: Annotated[bool, Parameter(help="Skip it if a message with the same key is pending.")] = False,
    dedup_id: Annotated[str | None, Parameter(help="Skip it if this id was sent within the dedup window.")] = None,
    json: bool,
) -> Result | Exit:
    """Send a message, or a file of them. The options apply to every message.

    When it returns, the messages are on the disks of a majority of the replicas. A file is checked before any of it is
    sent. If the command still stops halfway, repeat it to continue.

    ```
    trimaran send orders "one sloop, two oars"
    trimaran send orders --attribute colour=red "a red buoy"
    trimaran send orders --priority 9 --key order-7 "a red buoy, quickly"
    trimaran send orders --delay 5m "a sloop, a little later"
    trimaran send orders --at 2030-01-31T08:00:00Z "a sloop in winter"
    trimaran send orders -- --a-body-that-looks-like-a-flag
    trimaran send photos - < cat.jpg
    trimaran send orders --file orders.jsonl
    trimaran send orders --file orders.csv --format csv --group-from customer
    ```

    With --json, one line for each message: its id and its time. Exit code 6: the whole file was sent, but the queue has
    lost messages meanwhile, and then run empty, so that `queues wait` will not report them.
    """
    if (body is None) == (file is None):
        raise UsageError("give either a body (- for standard input) or --file")
    file_flags = {
        "--format": format_,
        "--delimiter": delimiter or None,
        "--header-line": header_line,
        "--group-from": group_from,
        "--key-from": key_from,
        "--dedup-id-from": dedup_id_from,
        "--encoding": encoding or None,
        "--from-line": from_line,
        "--start-over": start_over or None,
    }
    for flag, value in file_flags.items():
        if file is None and value is not None:
            raise UsageError(f"{flag} needs --file")
    given = {
        "attributes": read_attributes(attribute) or None,
        "delay_ms": delay,
        "at": at,
        "ttl_ms": ttl,
        "priority": priority,
        "group": group,
        "key": key,
        "unique": unique or None,
        "dedup_id": dedup_id,
    }
    options = {name: value for name, value in given.items() if value is not None}
    if file is not None:
        named = {"group": group_from, "key": key_from, "dedup_id": dedup_id_from}
        columns = {option: name for option, name in named.items() if name is not None}
        load = LoadOptions(format_, encoding, delimiter, from_line, start_over, columns, options, header_line)
        return send_file(connect, queue, file, load, json=json)
    request = {"messages": [as_message(read_body(body or "")) | options]}
    advice = (
        f"The message may have been stored. Before you repeat this, check: trimaran message list {printable(queue)}\n"
        "A send with --dedup-id is safe to repeat within the dedup window."
    )
    with explaining_unknown_outcome(advice):
        (sent,) = connect().request("POST", path_of("queue", queue, "messages"), request, returns=SentOut)["messages"]
    return Result(sent, describe_sent(sent, queue))


@runner
def receive(
    connect: Connect,
    queue: Queue,
    /,
    *,
    max_: Annotated[
        int, Parameter(name=["--max", "-n"], validator=validators.Number(gte=1), help="Maximum number of messages.")
    ] = 1,
    wait: Annotated[Duration, Parameter(alias="-w", help="How long to wait for a message: 20s, 5m.")] = 0,
    lease: Annotated[
        Duration | None,
        Parameter(help="Lease duration. Default: the queue's lease_ms."),
    ] = None,
    consumer: Annotated[str, Parameter(help="The consumer's name, recorded with the lease.")] = "",
    filter_: Annotated[str | None, Parameter(name="--filter", help="Receive only matches of this JSON filter.")] = None,
    filter_on: Annotated[Literal["attributes", "body"], Parameter(help="The part to filter on.")] = "attributes",
    ack: Annotated[bool, Parameter(help="Ack the messages after printing them.")] = False,
    follow: Annotated[bool, Parameter(alias="-f", help="Keep receiving, --max at a time, until interrupted.")] = False,
    body: Annotated[bool, Parameter(help="Print only bodies; with --max or --follow, a newline after each.")] = False,
    json: bool,
) -> Exit:
    """Receive and lease messages. A message that is not acked is delivered again when its lease expires.

    ```
    trimaran receive orders
    trimaran receive orders --max 100 --wait 20s --ack
    trimaran receive orders --follow --ack --body
    trimaran receive orders --lease 5m --json | jq -r .receipt
    trimaran receive orders --filter '{"colour": ["red"]}' --wait 20s
    ```

    With --json, the command prints one line for each message. Exit code 3: nothing was received.
    """
    if body and json:
        raise UsageError("give either --body or --json")
    if follow and wait:
        raise UsageError("give either --follow or --wait")
    # With --ack, the messages are printed in order and acked together, so none can overtake another.
    params: dict[str, Any] = {"one_per_group": not ack}
    client = connect(retry_timeout_s=RETRY_TIMEOUT_S if follow else 0)
    if lease is not None:
        params["lease_ms"] = lease
    if consumer:
        params["consumer"] = consumer
    if filter_ is not None:
        params |= {"filter": json_option("--filter", filter_), "filter_on": filter_on}
    while not follow or has_reader():
        messages, last = _receive_up_to(client, queue, params, max_, FOLLOW_POLL_MS if follow else wait)
        if not (messages or follow):
            if last.get("indexing"):
                print_stderr("the filter has not been applied to all messages yet: retry, or add --wait")
            if timed_out := last.get("given_up"):
                print_stderr(f"the filter timed out on message {timed_out['message_id']}: {timed_out['detail']}")
            print_stderr(f"no message is available in {printable(queue)}")
            return Exit.NOTHING_RECEIVED
        for message in messages:
            if body:
                _print_body(message, b"\n" if follow or max_ > 1 else b"")
            elif json:
                print_json(message)
            else:
                _show(message, with_receipt=not ack)
        receipts = [message["receipt"] for message in messages if ack]
        # An ack deletes a message, so first make sure that the messages were really written to the output.
        if receipts and not flush_output():
            raise CommandError(f"messages not printed, and so not acked: {len(receipts):,}. Their leases will expire")
        code = _settle(client, queue, "ack", receipts, json=False, quiet=True)
        if code != Exit.DONE or not follow:
            return code
    return Exit.DONE


def _receive_up_to(
    client: Client, queue: str, params: dict[str, Any], count: int, left_ms: int
) -> tuple[list[DeliveredOut], ReceivedOut]:
    """Receive up to `count` messages, waiting up to `left_ms` for the first. Return them with the last response.

    This may take several requests. A node limits how long one request may wait, and how many messages and bytes one
    response may contain.
    """
    messages: list[DeliveredOut] = []
    while True:
        limits = {"max": min(count - len(messages), BATCH_MESSAGES_MAX), "wait_ms": min(left_ms, WAIT_MS_MAX)}
        response = client.request("POST", path_of("queue", queue, "receive"), params | limits, returns=ReceivedOut)
        messages += response["messages"]
        left_ms = 0 if messages else left_ms - limits["wait_ms"]
        if len(messages) >= count or not (response["messages"] or left_ms):
            return messages, response


@runner
def ack(client: Client, queue: Queue, receipts: Receipts, /, *, json: bool) -> Exit:
    """Ack messages, which removes them from the queue.

    ```
    trimaran ack orders AQAAAAAAAAABb3N2
    trimaran receive orders --json | jq -r .receipt | trimaran ack orders -
    ```

    With --json, one line for each receipt. Exit code 1: a receipt was stale or invalid.
    """
    return _settle(client, queue, "ack", _read_receipts(receipts, "acked"), json=json)


@runner
def nack(
    client: Client,
    queue: Queue,
    receipts: Receipts,
    /,
    *,
    delay: Annotated[
        Duration | None, Parameter(help="Redeliver after this delay. Default: the queue's backoff.")
    ] = None,
    reason: Annotated[str, Parameter(help="The reason. It is recorded if the message is dead-lettered.")] = "",
    dead_letter: Annotated[bool, Parameter(help="Dead-letter them now, even if attempts remain.")] = False,
    json: bool,
) -> Exit:
    """Nack messages, so that they are delivered again.

    ```
    trimaran nack orders AQAAAAAAAAABb3N2 --delay 1m --reason "the yard is closed"
    ```

    With --json, one line for each receipt. Exit code 1: a receipt was stale or invalid.
    """
    if dead_letter and delay is not None:
        raise UsageError("--delay has no effect with --dead-letter: omit one of them")
    more = {"reason": reason, "give_up": dead_letter} | ({} if delay is None else {"delay_ms": delay})
    return _settle(client, queue, "nack", _read_receipts(receipts, "nacked"), more, json=json)


@runner
def extend(
    client: Client,
    queue: Queue,
    receipts: Receipts,
    /,
    *,
    lease: Annotated[Duration, Parameter(help="The new lease duration, from now: 30s, 5m.")],
    json: bool,
) -> Exit:
    """Extend the leases of messages.

    ```
    trimaran extend orders AQAAAAAAAAABb3N2 --lease 10m
    ```

    With --json, one line for each receipt. Exit code 1: a receipt was stale or invalid.
    """
    more = {"lease_ms": lease}
    return _settle(client, queue, "extend", _read_receipts(receipts, "extended"), more, json=json)


def _read_receipts(receipts: tuple[str, ...], done: str) -> Iterable[str]:
    if receipts != ("-",):
        return receipts
    found = [line.strip() for line in nonblank_lines(read_text(STANDARD_INPUT))]
    if not found:
        print_stderr(f"no receipts on standard input: nothing was {done}")
    return found


def _settle(
    client: Client,
    queue: str,
    verb: str,
    receipts: Iterable[str],
    more: dict[str, Any] | None = None,
    *,
    json: bool,
    quiet: bool = False,
) -> Exit:
    done = f"{verb}ed"
    receipts = list(receipts)
    settled = 0
    failed = 0
    for start in range(0, len(receipts), BATCH_MESSAGES_MAX):
        params = {"receipts": receipts[start : start + BATCH_MESSAGES_MAX]} | (more or {})
        for result in client.request("POST", path_of("queue", queue, verb), params, returns=ResultsOut)["results"]:
            if json:
                print_json(result)
            if result["status"] == done:
                settled += 1
            else:
                failed += 1
                print_stderr(f"not {done}, {result['status']}: {printable(str(result['receipt']))}")
    if receipts and not json and not quiet:
        print_line(f"{done} {settled:,} of {settled + failed:,}")
    return Exit.FAILED if failed else Exit.DONE


def _print_body(message: DeliveredOut, end: bytes) -> None:
    """Write a message's body byte for byte, followed by `end`. In a terminal, control characters are escaped."""
    body = message["body"].encode() if "body" in message else base64.b64decode(message["body_base64"])
    if sys.stdout.isatty():
        print_line("\n".join(map(printable, body.decode(errors="backslashreplace").split("\n"))))
    else:
        sys.stdout.buffer.write(body + end)


def _show(message: DeliveredOut, *, with_receipt: bool) -> None:
    print_line(f"message {message['message_id']}, attempt {message['attempt']}, sent {message['timestamp']}")
    show_message(message)
    if with_receipt:
        print_line(f"  receipt {message['receipt']}")
