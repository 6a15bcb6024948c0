"""The list of planted faults matches the source. ``make planted-faults`` checks that each is found."""

import pytest

from tests.planted_faults.faults import FAULTS, ROOT


@pytest.mark.parametrize("name", FAULTS)
def test_fault_changes_one_place_of_its_file(name):
    source = (ROOT / "taskmq" / FAULTS[name].path).read_text()
    assert FAULTS[name].plant(source) != source


def test_there_are_at_least_thirty_faults():
    assert len(FAULTS) >= 30
