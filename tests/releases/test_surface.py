"""Programs written for a release keep working: the working tree still has the public surface of every release."""

import pytest

from tests.releases.checkout import RELEASES, WORKING_TREE, checkout
from tests.releases.surface.check import differences_in
from tests.releases.surface.intended import PARTS, complaint, intended


@pytest.mark.processes
@pytest.mark.parametrize("part", PARTS)
@pytest.mark.parametrize("release", RELEASES)
async def test_public_surface_of_a_release_is_kept(release, part, tmp_path):
    found = await differences_in(part, checkout(release), WORKING_TREE, tmp_path)
    if text := complaint(release, found, intended(release, part)):
        pytest.fail(text, pytrace=False)
