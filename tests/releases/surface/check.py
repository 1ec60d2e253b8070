"""Find the differences between a release and a later source tree, one part of the surface at a time."""

from tests.releases.surface.compare import differences
from tests.releases.surface.live import live_surface, requests_of
from tests.releases.surface.static import package_surface, probe

_of_releases = {}
"""A release never changes, so each process probes it once."""


async def differences_in(part, release, later, directory):
    key = release.name, part
    if part == "http":
        requests = requests_of(release)
        if key not in _of_releases:
            _of_releases[key] = await live_surface(release, requests, directory / "release", is_release=True)
        after = await live_surface(later, requests, directory / "later", is_release=False)
    elif part == "package":
        _of_releases[key], after = package_surface(release), package_surface(later)
    else:
        if key not in _of_releases:
            _of_releases[key] = probe(release, part, directory)
        after = probe(later, part, directory, _of_releases[key]) if _of_releases[key] else {}
    return differences(_of_releases[key], after)
