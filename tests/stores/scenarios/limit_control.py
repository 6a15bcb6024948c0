"""Operators list, pause and resume limit keys, and change live partitions (§8)."""

from taskmq._model.queue import Limit
from taskmq._stores.base import Backlog, Maintain, Store
from tests.stores.scenarios.kit import SECOND, Kit, names, needs, occupy


def _controls(kit: Kit) -> Store:
    return kit.store


@needs("complete")
def paused_key_waits_until_it_is_resumed(kit: Kit) -> None:
    """A pause covers current and future tasks, and outlasts maintenance (§8)."""
    for limit in (Limit("k", 5), Limit("k", rate="100/m"), Limit("k", budget="100/m")):
        kit.store.flush()
        kit.enqueue("T1", limit=limit)
        _controls(kit).pause_limit("k", None)
        kit.enqueue("T2", limit=limit)
        kit.advance(3600)
        kit.store.maintain(Maintain())
        assert kit.claim(9) == []
        _controls(kit).resume_limit("k")
        assert kit.claim(9) == ["T1", "T2"]


@needs("complete")
def pause_of_an_idle_key_ends_by_itself(kit: Kit) -> None:
    """A key is listed while it is paused, and forgotten afterwards (§8)."""
    kit.enqueue("T1", limit=Limit("k", 1))
    assert kit.work_off() == ["T1"]
    _controls(kit).pause_limit("k", 10 * SECOND)
    assert [info.paused_until for info in _controls(kit).busy_limits()] == [kit.store.now() + 10 * SECOND]
    kit.advance(10)
    assert _controls(kit).busy_limits() == []
    kit.store.maintain(Maintain())
    assert kit.store.limits() == []
    kit.enqueue("T2", limit=Limit("k", 1))
    assert kit.claim() == ["T2"]


@needs("complete")
def past_pause_does_not_open_a_later_backlog(kit: Kit) -> None:
    """A pause that has ended has no effect, whether or not maintenance has deleted it (§8)."""
    _controls(kit).pause_limit("k", SECOND)
    kit.advance(2)
    occupy(kit, Limit("k", rate="1/m"))
    kit.enqueue("T1", limit=Limit("k", rate="1/m"))
    assert [backlog.is_open for backlog in _controls(kit).busy_limits()[0].backlogs] == [False]


@needs("complete")
def busy_keys_are_listed_in_pages(kit: Kit) -> None:
    """Each page continues behind the last key of the previous one, and omits idle keys (§8)."""
    kit.enqueue("idle", limit=Limit("k0", rate="1/h"))
    assert kit.work_off() == ["idle"]
    for key in names("k", 5):
        occupy(kit, Limit(key, 1), key)
    pages = [_controls(kit).busy_limits(after=after, limit=2) for after in ("", "k2", "k4", "k5")]
    assert [[info.key for info in page] for page in pages] == [["k1", "k2"], ["k3", "k4"], ["k5"], []]


@needs("complete")
def backlog_has_its_wait_and_says_whether_it_can_start(kit: Kit) -> None:
    """A backlog is open once its limit has room, even if no worker has claimed since (§8)."""
    limit, enqueued_at = Limit("k", rate="1/m"), kit.store.now()
    occupy(kit, limit)
    kit.enqueue("T1", "T2", priority=3, limit=limit)
    for is_open in (False, True):
        kit.advance(40)
        (info,) = _controls(kit).busy_limits()
        assert (info.running, info.parked, info.waiting_since) == (1, 2, enqueued_at)
        assert info.backlogs == (Backlog(queue="q", parked=2, since=enqueued_at, priority=3, is_open=is_open),)


@needs("complete")
def backlog_is_not_open_without_budget_or_slot(kit: Kit) -> None:
    """A backlog is closed while its next cost does not fit, or while its key has no free slot (§8)."""
    limit = Limit("k", budget="100/h", cost=60)
    occupy(kit, limit)
    kit.enqueue("T1", limit=limit)
    assert [(backlog.is_open, backlog.cost) for backlog in _controls(kit).busy_limits()[0].backlogs] == [(False, 60)]
    kit.store.flush()
    occupy(kit, Limit("k", 1), "holder")
    occupy(kit, Limit("k", 2), "T2")
    kit.enqueue("T1", limit=Limit("k", 1))
    kit.ack("holder")
    assert [backlog.is_open for backlog in _controls(kit).busy_limits()[0].backlogs] == [False]
    kit.ack("T2")
    assert [backlog.is_open for backlog in _controls(kit).busy_limits()[0].backlogs] == [True]


@needs("complete")
def live_partition_takes_new_settings(kit: Kit) -> None:
    """A changed ``max_running`` and ``weight`` apply to the next claim (§8)."""
    change = _controls(kit).change_partition
    assert not change("q", "a", 2, None)
    kit.enqueue(*names("A", 20), partition="a", most=1)
    assert kit.claim(9) == ["A1"]
    assert change("q", "a", None, 3)
    assert kit.claim(9) == ["A2", "A3"]
    assert change("q", "a", 3, 0)
    kit.enqueue(*names("B", 20), partition="b")
    assert sum(name.startswith("A") for name in kit.claim(16)) in (11, 12)
    assert not change("q", "absent", 2, None)
    assert kit.partition("absent") is None


def _settings(kit: Kit, code: str) -> tuple[int, int | None] | None:
    info = kit.partition(code)
    return None if info is None else (info.weight, info.max_running)


@needs("complete")
def operator_s_partition_settings_stay_until_they_are_reset(kit: Kit) -> None:
    """Neither later tasks nor an empty partition undo an operator's setting, and a reset restores the tasks' (§10)."""
    kit.enqueue("A1", "A2", partition="a", weight=2, most=4)
    assert not kit.store.reset_partition("q", "a")
    assert _controls(kit).change_partition("q", "a", None, 1)
    kit.enqueue("A3", partition="a", weight=3, most=4)
    assert _settings(kit, "a") == (3, 1)
    assert _controls(kit).change_partition("q", "a", 1, None)
    assert kit.work_off(n=9) == ["A1", "A2", "A3"]
    kit.enqueue(*names("B", 9), partition="a", weight=5, most=3)
    assert _settings(kit, "a") == (1, 1)
    assert kit.claim(9) == ["B1"]
    assert kit.store.reset_partition("q", "a")
    assert _settings(kit, "a") == (5, 3)
    assert kit.claim(9) == ["B2", "B3"]


@needs("complete")
def reset_deletes_an_empty_partition(kit: Kit) -> None:
    """An empty partition is stored only while it has an operator's setting, even if that is the default (§6)."""
    kit.enqueue("A", partition="a", most=2)
    assert _controls(kit).change_partition("q", "a", None, 0)
    assert kit.work_off() == ["A"]
    kit.enqueue("B", partition="a")
    assert kit.work_off() == ["B"]
    assert _settings(kit, "a") == (1, None)
    assert kit.store.reset_partition("q", "a")
    assert _settings(kit, "a") is None
    assert not kit.store.reset_partition("absent", "a")
