"""`trimaran producers` and `trimaran consumers`: list and register them."""

from __future__ import annotations

from typing import Annotated

from cyclopts import App, Parameter

from trimaran.api.responses import RegistrationOut, RegistrationPutOut
from trimaran.cli.terminal.client import Client, path_of
from trimaran.cli.terminal.output import DEFAULT_URL, Exit, Json, Url, print_json, print_line, print_table, printable

Id = Annotated[str, Parameter(help="The name that sends give as producer, or receives as consumer.")]
Name = Annotated[str, Parameter(help="A display name. Default: the id.")]
Type = Annotated[str, Parameter(help="A type, as free text.")]


def _commands(kind: str) -> App:
    """Build the subcommands for producers or for consumers."""
    app = App(
        name=f"{kind}s",
        help=f"""List, register and unregister {kind}s. Without a subcommand, it lists them.

    ```
    trimaran {kind}s register shop-1 --name "The shop" --type web
    trimaran {kind}s
    ```
    """,
    )

    def list_(*, url: Url = DEFAULT_URL, json: Json = False) -> int:
        found = Client(url).pages(f"/v1/{kind}s", "id", returns=RegistrationOut)
        if json:
            print_json({f"{kind}s": found})
        elif not found:
            print_line(
                f"No {kind} is registered, and registration is optional. Register one: trimaran {kind}s register ID"
            )
        else:
            columns = ["id", "name", "type", "registered", "seen", *(["waiting"] if kind == "consumer" else [])]
            print_table(columns, ([each.get(column) for column in columns] for each in found), numbers=("waiting",))
        return Exit.DONE

    def register(
        client_id: Id, /, *, name: Name = "", type_: Type = "", url: Url = DEFAULT_URL, json: Json = False
    ) -> int:
        response = Client(url).request(
            "PUT", path_of(kind, client_id), {"name": name, "type": type_}, returns=RegistrationPutOut
        )
        print_json(response) if json else print_line(f"{kind} {printable(client_id)} is registered")
        return Exit.DONE

    def unregister(client_id: Id, /, *, url: Url = DEFAULT_URL, json: Json = False) -> int:
        Client(url).request("DELETE", path_of(kind, client_id))
        print_json({"id": client_id, "deleted": True}) if json else print_line(
            f"{kind} {printable(client_id)} is unregistered"
        )
        return Exit.DONE

    list_.__doc__ = f"List registered {kind}s, and when each was last seen."
    register.__doc__ = f"Register a {kind}, or change its name and type."
    unregister.__doc__ = f"Unregister a {kind}. Its messages and leases stay."
    app.default(list_)
    app.command(list_, name="list")
    app.command(register)
    app.command(unregister)
    app.command(unregister, name="forget", show=False)  # the command's former name
    return app


producers = _commands("producer")
consumers = _commands("consumer")
