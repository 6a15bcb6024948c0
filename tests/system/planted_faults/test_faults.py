"""The list of planted faults matches the source. ``make planted-faults`` checks that each is found."""

import subprocess
import sys

import pytest

from tests.system.planted_faults.__main__ import find
from tests.system.planted_faults.faults import FAULTS, ROOT, PlantedFault, Selection


@pytest.mark.parametrize("name", FAULTS)
def test_fault_changes_one_place_of_its_file(name):
    source = (ROOT / "taskmq" / FAULTS[name].path).read_text()
    assert FAULTS[name].plant(source) != source


def test_each_fault_names_a_test_that_exists():
    checks = {name: fault.check for name, fault in FAULTS.items() if isinstance(fault.check, Selection)}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *{check.path for check in checks.values()}]
    test_ids = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()

    def is_selected(test_id, check):
        path, _, name = test_id.partition("::")
        alternatives = [alternative.split(" and ") for alternative in check.selection.split(" or ")]
        return path == check.path and any(all(word in name for word in words) for words in alternatives)

    assert [name for name, check in checks.items() if not any(is_selected(test, check) for test in test_ids)] == []


@pytest.mark.parametrize(("replacement", "finder"), [("2", "test_rule"), ("1.0", None)])
def test_fault_is_found_only_if_its_test_fails(tmp_path, replacement, finder):
    (tmp_path / "taskmq").mkdir()
    (tmp_path / "taskmq/rule.txt").write_text("1")
    (tmp_path / "test_rule.py").write_text("def test_rule(): assert float(open('taskmq/rule.txt').read()) == 1")
    assert find(PlantedFault("rule.txt", "1", replacement, Selection("test_rule.py", "rule")), tmp_path) == finder
    assert (tmp_path / "taskmq/rule.txt").read_text() == "1"
