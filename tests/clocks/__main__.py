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


def report(depth, result):
    lines = [f"{depth} events: {result.transitions:,} transitions, {time.process_time():.0f} s of CPU time so far"]
    lines += [f"  {promise}: {sequence}" for promise, sequence in result.violations.items()]
    sys.stderr.writelines(f"  {line}\n" for line in lines)
    if result.violations:
        sys.exit(1)


for has_time_service in (False, True):
    sys.stderr.write(f"{'With' if has_time_service else 'Without'} a time service:\n")
    search(arguments.nodes, arguments.depth, has_time_service=has_time_service, only=only, on_step=report)
