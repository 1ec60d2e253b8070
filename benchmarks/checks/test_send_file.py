"""The memory of `send --file` does not grow with the file."""

import os
import subprocess
import sys
from pathlib import Path

from benchmarks.checks.served import served

COMMAND = (sys.executable, "-m", "trimaran.cli.main")
MEASURED = """
import sys
from trimaran.cli.main import run
assert run(sys.argv[1:]) == 0
print(open("/proc/self/status").read())
"""
"""The command reports its own peak, because `ru_maxrss` would include that of the process that started it."""


def peak_kib(folder: Path, rows: int) -> int:
    """Load a table with a dedup id in each row into a new gateway, and return the command's peak resident memory."""
    with (folder / "rows.csv").open("w") as file:
        file.write("order,customer,note\n")
        file.writelines(f"{row},{row % 500:05},a red buoy and two oars\n" for row in range(rows))
    flags = ("--file", file.name, "--format", "csv", "--group-from", "customer", "--dedup-id-from", "order")
    with served({}) as node:
        environment = os.environ | {"TRIMARAN_URL": node.url, "XDG_STATE_HOME": str(folder)}
        subprocess.run([*COMMAND, "queues", "create", "rows"], env=environment, check=True)
        output = subprocess.check_output([sys.executable, "-c", MEASURED, "send", "rows", *flags], env=environment)
    return int(output.partition(b"VmHWM:")[2].split()[0])


def test_send_file_of_ten_times_the_rows(tmp_path: Path) -> None:
    assert peak_kib(tmp_path, 100_000) < 1.1 * peak_kib(tmp_path, 10_000)
