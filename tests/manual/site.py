"""The manual's three machines and its workstation, simulated by directories and loopback addresses."""

import os
import re
import shlex
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

from tests.processes.nodes import Node, free_ports

NODES = ("n1", "n2", "n3")
WORKSTATION = "workstation"
COMMAND_TIMEOUT_S = 120
BIN = Path(sys.executable).parent

_SCP = """
scp() {  # scp FILE... root@127.0.0.N:/etc/DIRECTORY/
    local target=${*: -1}
    local address=${target%%:*}
    cp "${@:1:$#-1}" "$SITE/n${address##*.}/${target#*/workstation/}"
}
"""


class Site:
    """Runs the manual's shell blocks on the machine that their first comment names, by default the workstation.

    Only addresses, ports, paths, the service user and placeholders for keys are substituted, and `scp` copies locally.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.http_port, self.raft_port = free_ports(2)
        self.placeholders: dict[str, str] = {}
        self.nodes: list[Node] = []
        self._exports: list[str] = []
        for machine in (*NODES, WORKSTATION):
            self.home(machine).mkdir(parents=True)

    def home(self, machine: str) -> Path:
        return self.directory / machine / "root"

    def localize(self, text: str, machine: str = WORKSTATION) -> str:
        """Substitute this site's values for those in the manual."""
        replacements = {
            "10.0.0.": "127.0.0.",
            ":7700": f":{self.http_port}",
            ":7800": f":{self.raft_port}",
            "/opt/trimaran/bin": str(BIN),
            "/etc/": f"{self.directory / machine}/etc/",
            "/var/": f"{self.directory / machine}/var/",
            **self.placeholders,
        }
        return re.sub("|".join(map(re.escape, replacements)), lambda match: replacements[match[0]], text)

    def write(self, machine: str, path: str, text: str) -> Path:
        file = Path(self.localize(path, machine))
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(self.localize(text, machine))
        return file

    def run(self, script: str) -> str:
        """Run a shell block, assert that every command succeeds, and return the standard output."""
        where = re.match(r"# On (every node|n\d)", script)
        if where is not None:
            return "".join(self._run_on(node, script) for node in (NODES if where[1] == "every node" else [where[1]]))
        output = self._run_on(WORKSTATION, "\n".join([*self._exports, script]))
        self._exports += re.findall(r"^export .*", script, re.MULTILINE)
        return output

    def _run_on(self, machine: str, script: str) -> str:
        inherited = {name: os.environ[name] for name in ("LANG", "LD_LIBRARY_PATH") if name in os.environ}
        home, path = str(self.home(machine)), f"{BIN}{os.pathsep}{os.environ['PATH']}"
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", _SCP + self.localize(script, machine)],
            cwd=home,
            env=inherited | {"HOME": home, "PATH": path, "SITE": str(self.directory), "COLUMNS": "200"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"on {machine}:\n{script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def start(self, name: str, unit: Path) -> None:
        """Do what systemd would: create the unit's state directory, and run its `ExecStart`."""
        parser = ConfigParser(interpolation=None, strict=False)
        parser.read(unit)
        service = parser["Service"]
        data = Path(self.localize(f"/var/lib/{service['StateDirectory']}", name))
        data.mkdir(int(service["StateDirectoryMode"], 8), parents=True)
        node = Node(name, data, self.directory / f"{name}.log", http="", raft="")
        node.argv = shlex.split(service["ExecStart"])
        node.url = self.localize(f"https://10.0.0.{name[1:]}:7700")
        self.nodes.append(node)
        node.start()

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
