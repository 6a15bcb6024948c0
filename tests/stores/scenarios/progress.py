"""Progress reports from running tasks (base.py, Renewal; state.py, Progress)."""

from collections.abc import Callable

from taskmq.state import Progress, TaskState
from tests.stores.scenarios.kit import Kit, needs

HALF = Progress(50, 100, "half")


def _report(kit: Kit, name: str, progress: Progress | None) -> None:
    assert kit.renew(name, started=True, progress=progress).lease_until is not None


def progress_is_shown_while_a_task_runs(kit: Kit) -> None:
    """A task shows the progress sent with a heartbeat, and none before the first report (base.py, Renewal)."""
    kit.enqueue("A")
    kit.claim()
    kit.start("A")
    assert kit.info("A").progress is None
    _report(kit, "A", HALF)
    assert kit.info("A").progress == HALF


def progress_stays_until_there_are_news(kit: Kit) -> None:
    """A renewal without progress keeps the last report; a new report replaces it entirely (base.py, Renewal)."""
    kit.enqueue("A")
    kit.claim()
    _report(kit, "A", HALF)
    _report(kit, "A", None)
    assert kit.info("A").progress == HALF
    _report(kit, "A", Progress(51))
    assert kit.info("A").progress == Progress(51)


def progress_keeps_what_was_said(kit: Kit) -> None:
    """Counts, fractions, an unknown total and any note are returned unchanged (state.py, Progress)."""
    reported = [
        Progress(0),
        Progress(0.25, 1.0),
        Progress(2**53, 2**53),
        Progress(3, None, "é🙂'\"\\\n" * 36),
        Progress(7),
    ]
    for number, progress in enumerate(reported):
        kit.enqueue(f"T{number}")
        kit.claim()
        _report(kit, f"T{number}", progress)
    assert [kit.info(f"T{number}").progress for number in range(len(reported))] == reported


def progress_is_told_apart_in_one_call(kit: Kit) -> None:
    """One extend call stores separate progress for each task (base.py, Extend)."""
    kit.enqueue("A", "B", "C")
    kit.claim(3)
    _report(kit, "A", Progress(1))
    _report(kit, "C", Progress(3))
    assert [kit.info(name).progress for name in "ABC"] == [Progress(1), None, Progress(3)]


def progress_begins_anew_with_the_next_claim(kit: Kit) -> None:
    """A new attempt starts without the previous attempt's progress (state.py, TaskInfo)."""
    kit.enqueue("A", max_attempts=9)
    ways: list[Callable[[], object]] = [
        *(lambda: kit.retry("A"), lambda: kit.defer("A", 0), lambda: kit.hand_back("A"), kit.lose_leases)
    ]
    for back in ways:
        kit.claim()
        assert kit.info("A").progress is None
        _report(kit, "A", HALF)
        back()
    kit.claim()
    assert kit.info("A").progress is None


def progress_of_the_last_execution_stays_on_record(kit: Kit) -> None:
    """A finished task keeps the progress of its last attempt, whatever the outcome (state.py, TaskInfo)."""

    def lose() -> None:
        kit.lose_leases()

    def stop() -> None:
        kit.cancel("A")
        kit.retry("A")

    ends: list[tuple[Callable[[], object], TaskState]] = [
        (lambda: kit.ack("A"), TaskState.SUCCEEDED),
        (lambda: kit.die("A"), TaskState.FAILED),
        (lose, TaskState.FAILED),
        (stop, TaskState.CANCELLED),
    ]
    for end, state in ends:
        kit.enqueue("A", max_attempts=1)
        kit.claim()
        _report(kit, "A", HALF)
        end()
        assert (kit.state("A"), kit.info("A").progress) == (state, HALF)


def progress_is_taken_from_the_holder_only(kit: Kit) -> None:
    """Progress from a stale worker is ignored (§1)."""
    kit.enqueue("A", max_attempts=9)
    kit.claim()
    stale = kit.delivery("A")
    kit.lose_leases()
    kit.claim()
    _report(kit, "A", Progress(1))
    assert kit.renew(stale, progress=HALF).lease_until is None
    assert kit.info("A").progress == Progress(1)


def progress_is_gone_after_a_replay(kit: Kit) -> None:
    """Replaying a task clears its progress (§2)."""
    kit.enqueue("A")
    kit.claim()
    _report(kit, "A", HALF)
    kit.die("A")
    kit.replay("A")
    assert kit.info("A").progress is None


def progress_starts_nothing(kit: Kit) -> None:
    """Reporting progress does not mark a task as started (base.py, Renewal)."""
    kit.enqueue("A")
    kit.claim()
    kit.renew("A", started=False, progress=HALF)
    assert (kit.info("A").attempt, kit.info("A").started_at, kit.info("A").progress) == (0, None, HALF)


@needs("shared")
def progress_is_seen_by_everybody(kit: Kit) -> None:
    """Progress is immediately visible to other processes (base.py, Inspect)."""
    other = kit.open()
    kit.enqueue("A")
    kit.claim()
    _report(kit, "A", HALF)
    (info,) = other.get([kit.id("A")])
    assert info is not None
    assert info.progress == HALF
