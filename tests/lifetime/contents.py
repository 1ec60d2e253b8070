"""Message contents that are drawn from boundary values."""

import random
from typing import NamedTuple

KIB = 1024
BODY_BYTES_MAX, ATTRIBUTES_MAX, ATTRIBUTE_NAME_MAX = 1024 * KIB, 64, 256
SQS_ATTRIBUTES_MAX = 10
TAG = "tag"
"""The attribute that identifies a message in SQS, whose ids are not those of the native API."""


class Content(NamedTuple):
    body: str | bytes
    attributes: dict[str, str | int | float | bool]

    def __repr__(self) -> str:
        return f"{self.body[:12]!r} ({len(self.body)} long, {len(self.attributes)} attributes)"


def _text(rng: random.Random, size: int) -> str:
    return rng.randbytes(size // 2 + 1).hex()[:size]


def native_content(rng: random.Random, *, may_be_empty: bool) -> Content:
    """Draw a content for the native API. Many are equal, and many have no attributes."""
    size = rng.choice((4 * KIB - 1, 4 * KIB, 4 * KIB + 1, rng.randrange(5 * KIB, 40 * KIB)))
    bodies = [
        (12 if may_be_empty else 0, lambda: ""),
        (4 if may_be_empty else 0, lambda: b""),
        (8, lambda: rng.choice(("x", "\0", b"\0", b"\xff"))),
        (8, lambda: "Ahoi \N{ANCHOR}\N{SAILBOAT}\U0001f30a\0\r\n"),
        (6, lambda: bytes(size)),
        (20, lambda: rng.randbytes(size)),
        (20, lambda: _text(rng, size)),
        (20, lambda: _text(rng, rng.randrange(2, 300))),
        (0.3, lambda: rng.randbytes(BODY_BYTES_MAX)),
        (0.3, lambda: _text(rng, BODY_BYTES_MAX)),
    ]
    attributes = [
        (70, dict),
        (25, lambda: {"empty": "", "text": "\N{ANCHOR}", "count": -(2**53) + 1, "share": 0.25, "flag": False}),
        (4, lambda: {f"a{number}": number for number in range(ATTRIBUTES_MAX)}),
        (1, lambda: {f"{number:a>{ATTRIBUTE_NAME_MAX}}": _text(rng, 700) for number in range(ATTRIBUTES_MAX)}),
    ]
    body, labels = (rng.choices(table, [weight for weight, _ in table])[0][1]() for table in (bodies, attributes))
    return Content(body, labels)


def aws_content(rng: random.Random, bytes_max: int) -> Content:
    """Draw a tagged content that SQS and SNS accept. With its attributes, it has at most `bytes_max`."""
    attributes = {TAG: _text(rng, 16)}
    if rng.random() < 0.2:
        attributes |= {f"a{number}": "\N{ANCHOR}" for number in range(SQS_ATTRIBUTES_MAX - 1)}
    overhead = sum(len(f"{name}String{value}".encode()) for name, value in attributes.items())
    size = rng.choices((1, 200, min(4 * KIB + 1, bytes_max - overhead), bytes_max - overhead), (30, 40, 29, 1))[0]
    return Content("\N{ANCHOR}\U0001f30a\n" if rng.random() < 0.1 else _text(rng, size), attributes)
