"""The surface that needs no running node: commands, node settings, error types, Python names and extras."""

import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path

PROBES = Path(__file__).parent / "probes"


def probe(source, name, directory, releases=({},), **variables):
    """Run a script of `probes/` on a source tree, and return the surfaces that it prints.

    A probe prints one surface for each in `releases`. For an empty one, it lists the subjects by itself. Otherwise it
    tries that release's subjects, which finds aliases that no listing shows.
    """
    environment = {key: value for key, value in os.environ.items() if not key.startswith("TRIMARAN_")}
    done = subprocess.run(
        [sys.executable, PROBES / f"{name}.py", source.module],
        input=json.dumps(releases),
        env=environment | source.environment | {"XDG_CONFIG_HOME": str(directory)} | variables,
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, f"probes/{name}.py failed on {source.name}; adapt it to that code:\n{done.stderr}"
    return json.loads(done.stdout.splitlines()[-1])


def package_surface(source):
    project = tomllib.loads((source.tree / "pyproject.toml").read_text())["project"]
    plugins = [name for group in project.get("entry-points", {}).values() for name in group]
    return {
        **{f"extra {name}": {} for name in project.get("optional-dependencies", ())},
        **{f"entry point {name}": {} for name in (*project["scripts"], *plugins)},
    }
