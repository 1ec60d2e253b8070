"""Compare the TypeScript client with a minimal `fetch` loop, on a cluster from `trimaran init`.

    make bench NAME=typescript
    make bench NAME=typescript ARGS="--rounds 3"

Both take turns in one Node.js process, with 1 KiB of JSON. The loop has no idempotency keys, timeouts, retries or
lease extensions. Each ratio is the median over rounds. The exit code is 1 if one is below 0.8.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import tempfile
from pathlib import Path
from statistics import median

from tests.processes.deployed import deployed
from tests.typescript.package import application
from trimaran.cli.terminal.output import print_table

RATIO_MIN = 0.8


async def measure(rounds: int) -> dict[str, list[list[float]]]:
    """Return, for each load, the rates of the client and of the loop in each round."""
    project = application()
    with tempfile.TemporaryDirectory(prefix="trimaran-", ignore_cleanup_errors=True) as folder:
        async with deployed(Path(folder)) as cluster:
            await cluster.admin.queue("benchmark").create()
            variables = os.environ | cluster.environment(await cluster.leader()) | {"NODE_EXTRA_CA_CERTS": cluster.ca}
            process = await asyncio.create_subprocess_exec(
                "node", "benchmark.js", str(rounds), cwd=project, env=variables, stdout=asyncio.subprocess.PIPE
            )
            rates: dict[str, list[list[float]]] = json.loads((await process.communicate())[0])
            return rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    rates = asyncio.run(measure(parser.parse_args().rounds))
    ratios = {load: median(client / loop for client, loop in rounds) for load, rounds in rates.items()}
    rows = [
        (load, f"{ratios[load]:.2f}", *(f"{median(each):,.0f}" for each in zip(*rounds, strict=True)))
        for load, rounds in rates.items()
    ]
    columns = ("load", "ratio", "client per second", "loop per second")
    print_table(columns, rows, numbers=columns[1:])
    raise SystemExit(min(ratios.values()) < RATIO_MIN)


if __name__ == "__main__":
    main()
