"""``python -m bench.customers.replay`` reads a user's log, and replays it exactly."""

from pathlib import Path

import pytest

from bench.customers.replay import Entry, read_log, replay

HEADER = "arrival,customer,duration\n"


@pytest.mark.parametrize(("rule", "last_wait"), [("no partitions", 301), ("turns", 301), ("time", 101)])
def test_replay_returns_the_waits_of_a_rule(rule: str, last_wait: int) -> None:
    entries = [Entry(0, "slow", 100)] * 3 + [Entry(1, "quick", 1)] * 3
    assert [wait for entry, wait in replay(entries, 1, rule) if entry.customer == "quick"][-1] == last_wait


def test_log_may_have_times_and_other_columns(tmp_path: Path) -> None:
    (path := tmp_path / "log.csv").write_text("id,duration,customer,arrival\n7,1.5,acme,1970-01-01 00:01:00\n")
    assert read_log(path) == [Entry(60, "acme", 1.5)]


def test_log_may_have_semicolons(tmp_path: Path) -> None:
    (path := tmp_path / "log.csv").write_text("arrival;customer;duration\n60;acme, inc.;1.5\n")
    assert read_log(path) == [Entry(60, "acme, inc.", 1.5)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "line 1: no header"),
        ("arrival,customer\n1,a\n", "line 1: the column duration is missing"),
        (HEADER, "line 1: the log has no tasks"),
        (HEADER + "1,a,1\n2,a\n", "line 3: 2 cells"),
        (HEADER + "1,a,-1\n", "line 2: duration '-1'"),
        (HEADER + "1,a,1,5\n", "line 2: 4 cells"),
        (HEADER + "nan,a,1\n", "line 2: arrival 'nan'"),
        (HEADER + "1,,1\n", "line 2: customer ''"),
    ],
)
def test_invalid_log_is_rejected_with_its_line(text: str, message: str, tmp_path: Path) -> None:
    (path := tmp_path / "log.csv").write_text(text)
    with pytest.raises(ValueError, match=message):
        read_log(path)
