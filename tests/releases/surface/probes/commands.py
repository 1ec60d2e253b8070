"""Print the command lines that `trimaran` parses: one for each command, flag and choice. No command is executed."""

import contextlib
import importlib
import inspect
import io
import itertools
import json
import sys

import cyclopts

cli = importlib.import_module(sys.argv[1])
parse_args = cyclopts.App.parse_args
accepted_lines = set()
"""The cases that have parsed. Most are the same in all releases."""


class Parsed(BaseException):
    """Raised in place of running a command, with its arguments."""


def parse_without_running(app, *args, **kwargs):
    command, bound, ignored = parse_args(app, *args, **kwargs)
    if getattr(command, "__module__", None) == cli.__name__:
        return command, bound, ignored  # The launcher takes the global options, and then parses again.
    raise Parsed(app, bound)


def parse(tokens):
    """The app and the bound arguments, or None if the command line is refused."""
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        try:
            cli.run(tokens)
        except Parsed as parsed:
            return parsed.args
    return None


def is_accepted(tokens):
    """A flag that is taken for a positional argument, such as a receipt, is not accepted."""
    if (parsed := parse(tokens)) is None:
        return False
    values = [each for value in parsed[1].args for each in (value if isinstance(value, tuple | list) else [value])]
    return not any(isinstance(value, str) and value.startswith("-") for value in values)


def commands(app, path):
    if app.default_command:
        # A class that groups options is an argument too, but only its fields can be given.
        yield path, [each for each in app.assemble_argument_collection() if each.parse and not each.children]
    for name in app:
        if not name.startswith("-"):
            yield from commands(app[name], [*path, name])


def flags(argument):
    is_positional = argument.field_info.kind in (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.VAR_POSITIONAL)
    names = [name for name in argument.names if name.startswith("-") and name not in argument.negatives]
    return [] if is_positional else names


def values(argument):
    """The values to try: every choice, or numbers, which are valid as text too."""
    if argument.is_flag():
        return [[]]
    numbers = ["700"] if "bytes" in argument.name else ["7", ".5"] if "float" in str(argument.hint) else ["7"]
    return [[value] for value in argument.get_choices(force=True) or numbers]


def cases_of(path, arguments):
    """Yield subjects, each with a valid command line, the tokens to add to it, and a number.

    Cases with the same command line and number concern different arguments, and so can be parsed together.
    """
    command = " ".join(["trimaran", *path])
    line = [*path, *(token for each in arguments if each.required for token in (*flags(each)[:1], *values(each)[0]))]
    yield command, (line, [], 0)
    for argument in (each for each in arguments if not each.required):
        if not flags(argument):
            line = [*line, *values(argument)[0]]
            yield f"{command} {argument.field_info.name.upper()}", (line, [], 0)
        for number, (flag, value) in enumerate(itertools.product(flags(argument), values(argument))):
            shown = [] if value == values(argument)[0] else value
            yield " ".join([command, flag, *shown]), (line, [flag, *value], number)


def accepted(cases):
    """Yield the subjects whose cases parse. Parsing is slow, so flags are tried singly only if they fail together."""
    batches = {}
    for subject, (line, added, number) in cases.items():
        batches.setdefault((tuple(line), number), {})[subject] = added
    for (line, _), batch in batches.items():
        is_whole = all((*line, *added) in accepted_lines for added in batch.values())
        is_whole = is_whole or is_accepted([*line, *itertools.chain(*batch.values())])
        for subject, added in batch.items():
            if is_whole or is_accepted([*line, *added]):
                accepted_lines.add((*line, *added))
                yield subject


def surface_for(release, found, global_options):
    if release:
        cases = {subject: aspects["case"] for subject, aspects in release.items() if "case" in aspects}
    else:
        cases = dict(case for path, arguments in found for case in cases_of(path, arguments))
        for option in global_options:
            cases |= {f"trimaran {flag}": ([flag, *values(option)[0], "serve"], [], 0) for flag in flags(option)}
    surface = {subject: {"case": cases[subject]} for subject in accepted(cases)}
    assert release or len(surface) == len(cases), f"`values` has nothing valid for {cases.keys() - surface.keys()}"
    for path, arguments in [*found, ([], global_options)]:
        for variable in (name for argument in arguments for name in argument.parameter.env_var or ()):
            surface[" ".join(["trimaran", *path, f"${variable}"])] = {}
    return surface


def main():
    cyclopts.App.parse_args = parse_without_running
    root = parse(["serve"])[0]
    found = list(commands(root, []))
    global_options = root.meta.assemble_argument_collection() if root.meta.default_command else ()
    json.dump([surface_for(release, found, global_options) for release in json.load(sys.stdin)], sys.stdout)


main()
