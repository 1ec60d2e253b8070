"""Enumerates sequences of clock events, with and without a time service: python -m tests.clocks --nodes 3 --depth 6."""

import argparse
import sys
import time

from tests.clocks.search import search

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
parser.add_argument("--depth", type=int, default=6)
parser.add_argument("--last", nargs="+", metavar="EVENT", help="try only these as the last event")
arguments = parser.parse_args()
only = {arguments.depth - 1: arguments.last}
has_failed = False
for has_time_service in (False, True):
    began_s = time.process_time()
    result = search(arguments.nodes, arguments.depth, has_time_service=has_time_service, only=only)
    kind = f"{arguments.nodes} nodes {'with' if has_time_service else 'without'} a time service"
    sys.stderr.write(f"{kind}: {result.transitions:,} transitions in {time.process_time() - began_s:.0f} s\n")
    for promise, sequence in result.violations.items():
        has_failed = True
        sys.stderr.write(f"  {promise}: {sequence}\n")
sys.exit(has_failed)
