"""Links scenarios to the numbered rules of docs/reference/writing-a-client.md."""

from collections.abc import Callable


def rules(*numbers: int) -> Callable:
    def mark(test: Callable) -> Callable:
        test.rules = numbers
        return test

    return mark
