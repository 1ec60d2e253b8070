"""The recorded surfaces of the releases. A release never changes, so it is probed again only when a probe changes."""

import json
import lzma
import zlib
from pathlib import Path

from tests.releases.checkout import checkout
from tests.releases.surface.live import live_surface, requests_of
from tests.releases.surface.static import package_surface, probe

HERE = Path(__file__).parent
SOURCES = {"http": ("live.py", "openapi.py", "requests.py", "probes/outputs.py"), "package": ("static.py",)}
"""The files that determine a part of the surface, where that is not the probe of the same name."""


def path_of(release):
    return HERE / "files" / f"{release}.json.xz"


def _parts(release):
    path = path_of(release)
    return json.loads(lzma.decompress(path.read_bytes())) if path.exists() else {}


def _checksum(part):
    return zlib.crc32("".join((HERE / name).read_text() for name in SOURCES.get(part, [f"probes/{part}.py"])).encode())


def is_current(release, part):
    return _parts(release).get(part, {}).get("probe") == _checksum(part)


def read(release, part):
    assert is_current(release, part), (
        f"The {part} surface of {release} was not recorded with today's probe. Run `python -m tests.releases.surface`."
    )
    return _parts(release)[part]["surface"]


async def record(release, part, directory):
    """Probe the release's own code, and store the result."""
    code = checkout(release)
    if part == "http":
        surface = await live_surface(code, requests_of(code), directory / release, is_release=True)
    else:
        surface = package_surface(code) if part == "package" else probe(code, part, directory)[0]
    parts = _parts(release) | {part: {"probe": _checksum(part), "surface": surface}}
    path_of(release).write_bytes(lzma.compress(json.dumps(parts, indent=1).encode()))
