"""Every command and flag that the manual's prose mentions exists under its current name."""

import re
from functools import cache

import pytest

from tests.manual.pages import ROOT
from tests.manual.test_command_lines import PAGES
from trimaran.cli.main import NAMES, _app

pytestmark = pytest.mark.slow

GLOBAL_FLAGS = {"--help", "--version", "--ca", "--tsv"}
FOREIGN_FLAGS = {"--cacert", "--no-block", "--preload", "--enable-threads", "--default-non-nullable"}
FOREIGN_FLAGS |= {"--accept-content", "--without-mingle", "--ack-type"}
FOREIGN_FLAGS |= {"--restart", "--stop-timeout", "--no-build-isolation"}
"""The flags of other programs, such as curl, systemctl and uWSGI, that the manual mentions without their command."""
TEST_TOOLS_PAGE = ROOT / "docs/internals/testing.md"
_FENCED = re.compile(r"^( *)```.*?^\1```", re.MULTILINE | re.DOTALL)
_FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")


def subcommands(app):
    return [name for name in app if not name.startswith("-") and app[name].show]


@cache
def flags_of(path):
    """Return the flags of a command and of its subcommands."""
    app = root = _app(False)
    for name in path:
        app = app[name]
    defaults = root.default_parameter
    arguments = app.assemble_argument_collection(default_parameter=defaults) if app.default_command else ()
    flags = {name for argument in arguments if argument.show for name in argument.names}
    return flags.union(*(flags_of((*path, name)) for name in subcommands(app)))


def mistakes(markdown):
    """Yield the code spans that name a command or a flag that does not exist."""
    for span in re.findall(r"`([^`]+)`", _FENCED.sub("", markdown)):
        words = span.split() or [""]
        is_command = words[0] == "trimaran"
        if not (is_command or words[0] in NAMES or words[0].startswith("--")):
            continue
        app, path, rest = _app(False), (), words[is_command:]
        while rest and rest[0] in subcommands(app):
            app, path, rest = app[rest[0]], (*path, rest[0]), rest[1:]
        is_unknown = is_command and rest and subcommands(app) and re.fullmatch(r"[a-z][a-z-]*", rest[0])
        flags = set(_FLAG.findall(span.partition(" -- ")[0]))
        if is_unknown or flags - flags_of(path) - GLOBAL_FLAGS - FOREIGN_FLAGS:
            yield span


def test_manual_prose_mentions_only_current_commands_and_flags():
    pages = [page for page in PAGES if page != TEST_TOOLS_PAGE]
    assert [(str(page.relative_to(ROOT)), span) for page in pages for span in mistakes(page.read_text())] == []


@pytest.mark.parametrize(
    "span",
    [
        "--room-reserve-bytes",
        "--disk-reserve",
        "trimaran docter",
        "trimaran cluster swap n1",
        "trimaran nack --give-up",
        "trimaran scrub --force",
        "shards balance\n--dryrun",
    ],
)
def test_manual_prose_check_rejects_former_and_mistyped_names(span):
    assert list(mistakes(f"Use `--disk-reserve-bytes`, `trimaran cluster add --help`, `send` or `{span}`.")) == [span]
