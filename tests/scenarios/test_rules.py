import re

import pytest

from tests.client.pages import read_page
from tests.scenarios import test_network, test_nodes, test_slow, test_values

pytestmark = pytest.mark.extended


def test_every_rule_of_the_manual_has_a_scenario() -> None:
    modules = (test_network, test_nodes, test_slow, test_values)
    tests = [test for module in modules for name, test in vars(module).items() if name.startswith("test_")]
    documented = re.findall(r"^(\d+)\. ", read_page("writing-a-client.md"), re.MULTILINE)
    assert sorted({number for test in tests for number in test.rules}) == [*map(int, documented)]
