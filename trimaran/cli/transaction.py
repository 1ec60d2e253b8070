"""`trimaran transaction`: runs several steps atomically."""

from __future__ import annotations

import json as json_module
from typing import Annotated

from cyclopts import Parameter

from trimaran.cli.terminal.client import Client
from trimaran.cli.terminal.files import UserPath, read_text
from trimaran.cli.terminal.output import DEFAULT_URL, Exit, Json, Url, UsageError, printable, say, say_json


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
    answer = Client(url).request("POST", "/v1/transactions", steps)
    if json:
        say_json(answer)
        return Exit.DONE
    for name in ("acked", "nacked", "extended"):
        if answer[name]:
            say(f"{name} {answer[name]:,}")
    for sent in answer["sends"]:
        say(f"sent {len(sent['messages']):,} to {printable(sent['queue'])}")
    return Exit.DONE
