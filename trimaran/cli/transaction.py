"""`trimaran transaction`: runs several steps atomically."""

from __future__ import annotations

import json as json_module
from typing import Annotated

from cyclopts import Parameter

from trimaran.api.responses import CommittedOut
from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.files import UserPath, read_text
from trimaran.cli.terminal.output import DEFAULT_URL, Exit, Json, Url, UsageError, print_json, print_line, printable


def transaction(
    file: Annotated[
        UserPath, Parameter(allow_leading_hyphen=True, help="The transaction, as JSON; - is standard input.")
    ],
    /,
    *,
    url: Url = DEFAULT_URL,
    json: Json = False,
) -> int:
    """Ack, nack, extend and send in one atomic transaction.

    ```
    trimaran transaction steps.json
    echo '{"acks": [{"queue": "orders", "receipts": ["AQA…"]}],
           "sends": [{"queue": "mails", "messages": [{"body": "it is on its way"}]}]}' | trimaran transaction -
    ```

    Exit code 1: a step failed, for example because of a stale receipt, and nothing was changed.
    """
    try:
        steps = json_module.loads(read_text(file))
    except ValueError as error:
        raise UsageError(f"{file} is not JSON: {error}") from error
    response = Client(url).request("POST", "/v1/transactions", steps, returns=CommittedOut)
    if json:
        print_json(response)
        return Exit.DONE
    for name in ("acked", "nacked", "extended"):
        if response[name]:
            print_line(f"{name} {response[name]:,}")
    for sent in response["sends"]:
        print_line(f"sent {len(sent['messages']):,} to {printable(sent['queue'])}")
    return Exit.DONE
