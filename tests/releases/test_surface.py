"""Programs written for a release keep working: the working tree still has the public surface of every release."""

import pytest

from tests.releases.checkout import RELEASES, WORKING_TREE
from tests.releases.intended import PARTS, intended
from tests.releases.surface.check import differences_in
from tests.releases.surface.intended import complaint

pytestmark = pytest.mark.processes


async def check(part, releases, directory):
    found = await differences_in(part, releases, WORKING_TREE, directory)
    if texts := [text for name in releases if (text := complaint(name, found[name], intended(name, part)))]:
        pytest.fail("\n\n".join(texts), pytrace=False)


@pytest.mark.parametrize("part", [part for part in PARTS if part != "http"])
async def test_public_surface_of_every_release_is_kept(part, tmp_path):
    await check(part, [*reversed(RELEASES)], tmp_path)  # the newest one's cases include most of the others'


@pytest.mark.needs("git")
@pytest.mark.parametrize("release", RELEASES)
async def test_http_surface_of_a_release_is_kept(release, tmp_path):
    await check("http", [release], tmp_path)
