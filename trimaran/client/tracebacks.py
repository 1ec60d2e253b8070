"""Formats the traceback that is sent with a nack. The cluster stores the traceback with the failed message."""

from itertools import groupby
from traceback import format_exception
from types import TracebackType

TRACEBACK_BYTES_MAX = 16_000
PART_BYTES_MAX = 2000
"""Size limit for one frame, or for the text of one exception."""


def format_traceback(error: BaseException) -> str:
    """Format an exception and its causes, without local variables. Returns "" if the exception was never raised.

    If the text is too long, frames are removed from the middle of each stack. The first frames are kept because they
    show the application's entry point. The last frames are kept because they show where the error was raised.
    """
    if error.__traceback__ is None and error.__cause__ is None:
        return ""
    try:
        parts = [
            shorten(part, PART_BYTES_MAX) for part in format_exception(type(error), error, application_frames(error))
        ]
    except Exception:
        # Formatting calls methods of the exception, which may raise. Such an error must not prevent the nack.
        return ""
    runs = [list(run) for _, run in groupby(parts, lambda part: part.lstrip(" |").startswith('File "'))]
    for kept in (len(parts), 32, 16, 8, 4):
        shortened = ([*run[:kept], "  ...\n", *run[-kept:]] if len(run) > 2 * kept else run for run in runs)
        text = "".join(map("".join, shortened))
        if len(text.encode()) <= TRACEBACK_BYTES_MAX:
            break
    return text


def application_frames(error: BaseException) -> TracebackType | None:
    """Return an exception's traceback without the frames of this package that lead to the application's code."""
    trace = error.__traceback__
    while trace is not None and str(trace.tb_frame.f_globals.get("__name__")).startswith("trimaran."):
        trace = trace.tb_next
    return trace


def shorten(text: str, bytes_max: int = TRACEBACK_BYTES_MAX) -> str:
    """Escape lone surrogates, and cut out the middle of a text that is too long."""
    encoded = text.encode(errors="backslashreplace")
    if len(encoded) > bytes_max:
        half = bytes_max // 2 - 3
        encoded = encoded[:half] + b"\n...\n" + encoded[-half:]
    return encoded.decode(errors="ignore")
