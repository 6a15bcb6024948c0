"""The list of planted faults matches the source. ``make planted-faults`` checks that each is found."""

import pytest

from tests.system.planted_faults.__main__ import find
from tests.system.planted_faults.faults import FAULTS, ROOT, PlantedFault


@pytest.mark.parametrize("name", FAULTS)
def test_fault_changes_one_place_of_its_file(name):
    source = (ROOT / "taskmq" / FAULTS[name].path).read_text()
    assert FAULTS[name].plant(source) != source


def test_there_are_at_least_thirty_faults():
    assert len(FAULTS) >= 30


@pytest.mark.parametrize(("exit_code", "run_count"), [(0, 1), (3, 2)])
def test_check_without_a_failure_is_printed_and_repeated_only_after_an_error(tmp_path, capsys, exit_code, run_count):
    (tmp_path / "taskmq").mkdir()
    (tmp_path / "taskmq/rule.py").write_text("correct")
    (tmp_path / "check.py").write_text(f"print('its output'); raise SystemExit({exit_code})")
    assert find(PlantedFault("rule.py", "correct", "wrong", ("check",)), tmp_path) is None
    assert capsys.readouterr().out.count("its output") == run_count
