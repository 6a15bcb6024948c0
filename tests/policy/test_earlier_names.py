"""The names under which third-party stores of 0.1.0 use the rules of limits."""

from taskmq.policy.limits import LimitedKey, ParkedLine
from taskmq.queue import Limit


def test_earlier_names_read_and_write_the_same_state():
    limit, key = Limit("key", 1), LimitedKey()
    key.start(limit)
    counters = key.park("handler", limit)
    assert isinstance(counters, ParkedLine)
    assert counters.tag(None, 1) == counters.j == counters.join_counter == 1

    key.release()
    assert key.owed("handler", limit) == counters.owed == 1
    counters.owed = 0
    assert key.count_returns_due("handler", limit) == 0
    assert key.lines is key.parked_lists
