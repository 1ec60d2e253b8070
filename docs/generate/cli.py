"""cli.md: every command with its arguments, from the parser."""

import inspect
from collections.abc import Iterator
from functools import reduce

from cyclopts import App, Argument

from docs.generate.markup import anchor, codes, inline, prose, table
from trimaran.cli.main import COMMANDS, EPILOGUE, _app, _shown_default


def blocks() -> list[str]:
    """Return the page."""
    app = _app(is_listed=False)
    index = [
        (f"[`{name}`]({anchor(f'trimaran {name}')})", inline(summary))
        for commands in COMMANDS.values()
        for name, (_, summary) in commands.items()
    ]
    page = [
        "# Command line",
        prose("""`trimaran COMMAND --help` prints the same descriptions. [Files and values](input.md) explains how to
            write durations, sizes and times."""),
        table(("Command", "Purpose"), index),
        "## Exit codes and global options",
        *map(prose, EPILOGUE.split("\n\n")),
        _table(_arguments(app.meta)),
    ]
    for heading, commands in COMMANDS.items():
        page.append(f"## {heading}")
        for name in commands:
            page += _command(app, (name,))
    return page


def _command(root: App, path: tuple[str, ...]) -> Iterator[str]:
    """Yield the sections of a command and of its subcommands."""
    app = reduce(App.__getitem__, path, root)
    name = " ".join(("trimaran", *path))
    subcommands = [each for each in app if not each.startswith("-") and app[each].show]
    yield f"{'###' if len(path) == 1 else '####'} {name}"
    if app.default_command is not None:
        arguments = _arguments(app, root)
        positional = [_placeholder(each) for each in arguments if not each.name.startswith("-")]
        options = ["[OPTIONS]"] if len(positional) < len(arguments) else []
        yield f"`{' '.join((name, *positional, *options))}`"
    yield inspect.cleandoc(app.help)
    if path == ("serve",):
        yield "[Configuration](configuration.md) lists the flags."
    elif app.default_command is not None:
        yield _table(arguments)
    for each in subcommands:
        yield from _command(root, (*path, each))


def _arguments(app: App, root: App | None = None) -> list[Argument]:
    defaults = (root or app).default_parameter
    found = app.assemble_argument_collection(default_parameter=defaults, parse_docstring=True)
    return [argument for argument in found if argument.show]


def _placeholder(argument: Argument) -> str:
    name = argument.name + ("..." if argument.field_info.kind is inspect.Parameter.VAR_POSITIONAL else "")
    return name if argument.required else f"[{name}]"


def _table(arguments: list[Argument]) -> str:
    return table(("Argument", "Default", "Description"), map(_row, arguments))


def _row(argument: Argument) -> tuple[str, str, str]:
    notes = [inline(argument.parameter.help or "")]
    if choices := argument.get_choices():
        notes.append(f"One of {codes(choices)}.")
    if argument.parameter.env_var:
        notes.append(f"Environment: {codes(argument.parameter.env_var)}.")
    return codes(argument.names), _default(argument), " ".join(notes).strip()


def _default(argument: Argument) -> str:
    if argument.required:
        return "required"
    shown = argument.show_default
    value = argument.field_info.default
    if not shown or value is inspect.Parameter.empty:
        return ""
    text = shown if isinstance(shown, str) else shown(value) if callable(shown) else _shown_default(value)
    return f"`{text}`" if text else ""
