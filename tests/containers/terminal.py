"""A user's terminal in a clone, into which the tests type the commands of the manual and of the Compose files."""

import re
from pathlib import Path

from tests.containers.docker import Docker, Result
from tests.manual.pages import ROOT, code_blocks
from trimaran.cli.main import NAMES

_OBJECT_NAME = re.compile(rf"\btrimaran\b(?!,? ({'|'.join(NAMES)})\b)")
"""The word wherever it may name a project, an image, a container or a volume, and not the command."""


def block(page: str, heading: str, containing: str = "", language: str = "sh") -> str:
    """Return the only code block under a heading that has the text `containing`."""
    blocks = code_blocks((ROOT / page).read_text())
    (found,) = (b.text for b in blocks if (b.heading, b.language) == (heading, language) and containing in b.text)
    return found


def header(file: str) -> str:
    """Return the commands in the first comment of a Compose file."""
    return "\n".join(re.findall(r"^#   (.+)", (ROOT / "deploy/compose" / file).read_text(), re.MULTILINE))


class Terminal:
    """Keeps its exported variables from one command to the next. Docker's objects get the name of `docker`."""

    def __init__(self, docker: Docker, parent: Path) -> None:
        self.docker = docker
        self.folder = parent / docker.name  # Compose names a project after its folder.
        self.folder.mkdir()
        self._variables = parent / "variables"
        self._variables.touch()

    def renamed(self, text: str) -> str:
        return _OBJECT_NAME.sub(self.docker.name, text)

    def check_out(self, commit: str = "") -> None:
        """Replace the folder's files with those of a commit, or by default with those of the working tree."""
        packed = f"git archive {commit}" if commit else "git ls-files -co --exclude-standard | tar -cT -"
        self.docker.ok(f"rm -rf {self.folder}/*; {packed} | tar -xC {self.folder}", ROOT)
        for file in self.folder.glob("deploy/compose/*.yaml"):
            file.write_text(self.renamed(file.read_text()))

    def attempt(self, commands: str) -> Result:
        script = f"source {self._variables}\n{self.renamed(commands)}\nexport -p > {self._variables}"
        return self.docker.run(script, self.folder)

    def type(self, commands: str) -> str:
        """Run commands that must succeed, and return their output."""
        code, output = self.attempt(commands)
        assert code == 0, f"exit code {code}:\n{commands}\n{output}"
        return output

    def refused(self, commands: str) -> str:
        """Run commands that must fail, and return their output."""
        code, output = self.attempt(commands)
        assert code != 0, f"no error:\n{commands}\n{output}"
        return output

    def until(self, condition: str) -> None:
        """Repeat a command until it succeeds."""
        self.type(f"until {condition}; do [ $SECONDS -lt 90 ]; sleep 0.5; done")
