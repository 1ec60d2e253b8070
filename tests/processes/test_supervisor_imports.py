"""The supervisor's imports delay every start of a node, because its children start only afterwards."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.extended


def test_supervisor_does_not_load_the_code_of_its_children() -> None:
    program = "import sys, trimaran.cli.serve, trimaran.node.serve; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert "trimaran.cluster.runtime.supervisor" in loaded
    assert not {"aiohttp", "pysyncobj", "trimaran.cluster.client.router"}.intersection(loaded)
