"""The type of the fields that hold cluster time. Clients get them as dates (`storage.dates`)."""

from __future__ import annotations

from typing import Annotated

Instant = Annotated[int, "cluster time"]
"""Milliseconds of cluster time. Values below 1 stand for no instant, and are never converted."""
