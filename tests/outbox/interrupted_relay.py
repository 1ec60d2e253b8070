"""Forks relays that send a signal to themselves before or after one of their statements.

Each line of input is a step and a signal. The output is the relay's exit code, or "suspended". A
suspended relay continues after another line of input.
"""

import asyncio
import itertools
import os
import signal
import sys

from trimaran.outbox import Relay, sender
from trimaran.outbox.relay import open_database


def relay(database, url, step, number):
    steps, execute = itertools.count(), database.execute

    def reach_step():
        if next(steps) == step:
            signal.raise_signal(number)

    def interrupted(*statement):
        reach_step()
        rows = execute(*statement)
        reach_step()
        return rows

    database.execute = interrupted
    asyncio.run(Relay(database, url).drain())


def main(database_url, url):
    sender.BATCH_ROWS_MAX, database = 2, open_database(database_url)
    while line := sys.stdin.readline():
        if not (child := os.fork()):
            relay(database, url, *map(int, line.split()))
            os._exit(0)
        while True:
            _, status = os.waitpid(child, os.WUNTRACED)
            result = "suspended" if os.WIFSTOPPED(status) else os.waitstatus_to_exitcode(status)
            os.write(1, f"{result}\n".encode())
            if result != "suspended":
                break
            os.kill(child, signal.SIGCONT if sys.stdin.readline() else signal.SIGKILL)


if __name__ == "__main__":
    main(*sys.argv[1:])
