"""Find the differences between a release and a later source tree, one part of the surface at a time."""

from tests.releases.checkout import checkout
from tests.releases.surface import recorded
from tests.releases.surface.compare import differences
from tests.releases.surface.live import live_surface, requests_of
from tests.releases.surface.static import package_surface, probe

PARTS = ("commands", "settings", "errors", "python", "package", "http")


async def differences_in(part, releases, later, directory):
    """Map the name of each release to its differences. Except for `http`, one process probes for all releases."""
    before = [recorded.read(name, part) for name in releases]
    if part == "http":
        requests = {name: requests_of(checkout(name, precompile=False)) for name in releases}
        after = [await live_surface(later, requests[name], directory / name, is_release=False) for name in releases]
    elif part == "package":
        after = [package_surface(later)] * len(releases)
    else:
        after = probe(later, part, directory, before)
    return {name: differences(old, new) for name, old, new in zip(releases, before, after, strict=True)}
