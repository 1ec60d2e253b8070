"""Every `trimaran` command line in the manual and the README is accepted by the CLI's parser. None is run."""

import re
import shlex
from collections.abc import Iterator

import pytest
from cyclopts import CycloptsError

from tests.manual.pages import ROOT, code_blocks
from trimaran.cli.main import _app

pytestmark = pytest.mark.slow

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SHELL_LANGUAGES = {"", "sh", "bash", "shell", "console", "text", "ini"}
_COMMAND = re.compile(
    r"""(?:^\s*(?:\$\ )? | [|;&]\s+ | \$\( | ^ExecStart=)
    (?:\w+=\S+\ | sudo\ -u\ \w+\ | runuser\ -u\ \w+\ --\ | docker\ (?:compose\ (?:.*\ )?)?exec\ \w+\ )*
    (?:[\w./]*/bin/)?trimaran\ (?=(.*))""",
    re.VERBOSE,
)


def command_lines(markdown: str) -> Iterator[list[str]]:
    """Yield the arguments of each `trimaran` command, without comments, redirections and ellipses."""
    for block in code_blocks(markdown):
        if block.language not in SHELL_LANGUAGES:
            continue
        for match in (m for line in _logical_lines(block.text) for m in _COMMAND.finditer(line)):
            lexer = shlex.shlex(match[1], posix=True, punctuation_chars=True)
            lexer.whitespace_split = True
            arguments = []
            for token in lexer:
                if token and set(token) <= set(lexer.punctuation_chars):
                    break
                if token not in ("…", "...", "$"):  # a lone $ begins a substitution, which is parsed by itself
                    arguments.append(token)
            yield arguments


def _logical_lines(text: str) -> list[str]:
    """Split a script into lines. A backslash or a single-quoted JSON document continues a line."""
    return re.findall(r"(?:'[{\[][^']*'|.)+", text.replace("\\\n", " "))


def parse(arguments: list[str]) -> None:
    """Parse as the CLI does, but without translating legacy flags. Raises `CycloptsError`."""
    app = _app(False)
    if {"--help", "--version"} & set(arguments):
        assert app.parse_commands(arguments)[2][0] in ("--help", "--version"), f"unknown command: {arguments}"
        return
    _, bound, _ = app.meta.parse_args(arguments, exit_on_error=False, print_error=False)
    app.parse_args(list(bound.args), exit_on_error=False, print_error=False)


@pytest.mark.extended
def test_manual_command_lines_parse() -> None:
    found = [(page, arguments) for page in PAGES for arguments in command_lines(page.read_text())]
    assert len(found) > 50
    rejected = []
    for page, arguments in found:
        try:
            parse(arguments)
        except CycloptsError as error:
            rejected.append(f"{page.relative_to(ROOT)}: trimaran {shlex.join(arguments)}: {error}")
    assert not rejected, "\n".join(rejected)


@pytest.mark.parametrize(
    "markdown",
    [
        "```sh\ntrimaran keys create --role reader  # a comment\n```",
        "1. Step\n\n    ```sh\n    KEY=1 trimaran cluster add n4 | cat\n    ```",
        "Text\n\n    $ sudo -u trimaran trimaran recover --data d \\\n      --forse\n",
        "```ini\nExecStart=/opt/trimaran/bin/trimaran serve --konfig file\n```",
        "```sh\ndocker exec trimaran trimaran reddy\n```",
        "```\ntrue && trimaran docter\n```",
    ],
)
def test_manual_check_rejects_a_wrong_command_line(markdown: str) -> None:
    (arguments,) = command_lines(markdown)
    with pytest.raises(CycloptsError):
        parse(arguments)
