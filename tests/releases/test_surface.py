"""The working tree still has the public surface of the last release."""

import pytest

from tests.releases.checkout import RELEASES, WORKING_TREE
from tests.releases.surface.check import PARTS, differences_in

pytestmark = pytest.mark.processes


@pytest.mark.needs("git")
@pytest.mark.parametrize("part", PARTS)
async def test_public_surface_of_the_last_release_is_kept(part, tmp_path):
    last = [*RELEASES][-1]
    assert await differences_in(part, [last], WORKING_TREE, tmp_path) == {last: {}}
