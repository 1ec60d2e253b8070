"""Shows the progress of a long command on standard error."""

import sys
from math import ceil
from time import monotonic

from trimaran.cli.terminal.output import print_stderr

TERMINAL_INTERVAL_S = 0.5
LOG_INTERVAL_S = 10.0


class Progress:
    """One line that is rewritten on a terminal, and otherwise an occasional new line."""

    def __init__(self, *, in_place: bool) -> None:
        self._in_place = in_place
        self._shown_s = monotonic()
        self._began_s = self._shown_s
        self._began_at = 0
        self._width = 0

    def begin_sending(self, done: int) -> None:
        """Start to measure the rate. An earlier run has sent `done` rows."""
        self._began_s = monotonic()
        self._began_at = done

    def sent(self, done: int, total: int) -> None:
        """Report how many rows have been sent, and estimate the time left."""
        left_s = ceil((monotonic() - self._began_s) * (total - done) / (done - self._began_at))
        self.show(f"sent {done:,} of {total:,} rows ({done * 100 // total}%), {left_s // 60}m{left_s % 60:02}s left")

    def clear(self) -> None:
        """Erase the line, so that other output can follow."""
        if self._width:
            self._rewrite("")

    def show(self, text: str) -> None:
        """Show a line, unless the last one is too recent."""
        if monotonic() - self._shown_s < (TERMINAL_INTERVAL_S if self._in_place else LOG_INTERVAL_S):
            return
        self._shown_s = monotonic()
        if self._in_place:
            self._rewrite(text)
        else:
            print_stderr(text)

    def _rewrite(self, text: str) -> None:
        sys.stderr.write(f"\r{text:{self._width}}\r")
        sys.stderr.flush()
        self._width = len(text)
