"""Each rule of the checker rejects exactly the histories that violate it."""

from typing import Any

import pytest

from tests.system.torture import inbox
from tests.system.torture.checker import Verdict, judge
from tests.system.torture.history import Event

LEASE = 2.0
A, B, P = 11, 12, 21
"""Two workers and a producer."""


class Story:
    """A history told event by event; each is one second after the one before."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.seconds = 0

    def tell(self, pid: int, event_type: str, **fields: Any) -> None:
        self.seconds += 1
        at = self.seconds * 10**9
        self.events.append({"at": at, "wall": at, "pid": pid, "what": event_type, "thread": 1, **fields})

    def enqueue(self, *refs: str, partition: str | None = None, delay: float = 0.0, answered: bool = True) -> None:
        """Enqueued by P in one batch."""
        self.tell(P, "enqueue", refs=[(ref, partition, position, delay) for position, ref in enumerate(refs)])
        if answered:
            self.tell(P, "enqueued", refs=refs)

    def start(self, pid: int, ref: str, epoch: int = 1) -> None:
        self.tell(pid, "start", ref=ref, task=ref, attempt=epoch, epoch=epoch)

    def end(self, pid: int, ref: str, epoch: int = 1) -> None:
        self.tell(pid, "end", ref=ref, task=ref, attempt=epoch, epoch=epoch)

    def settle(self, pid: int, ref: str, epoch: int = 1, counted: bool | None = True) -> None:
        """``counted``: None when there was no answer."""
        self.tell(pid, "settle", items=[(ref, epoch)])
        if counted is not None:
            self.tell(pid, "settled", items=[(ref, epoch)], counted=[counted])

    def run(self, pid: int, ref: str, epoch: int = 1) -> None:
        """Started, ended, and its end stored."""
        self.start(pid, ref, epoch)
        self.end(pid, ref, epoch)
        self.settle(pid, ref, epoch)

    def fault(self, kind: str, victim: int | None, begin: int | None = None) -> None:
        """From this second, or an earlier one, until now."""
        self.tell(0, "fault", kind=kind, victim=victim, begin=(begin or self.seconds) * 10**9, end=self.seconds * 10**9)

    def kill(self, pid: int, ref: str) -> None:
        """The process dies while it runs this task."""
        self.start(pid, ref)
        self.seconds += 1
        self.fault("kill", pid)

    def verdict(self, faults: int = 1) -> Verdict:
        return judge(self.events, LEASE, faults)


@pytest.fixture
def story() -> Story:
    """A worker is killed in the middle of its task, which another one repeats: nothing is wrong with that."""
    story = Story()
    story.enqueue("killed")
    story.kill(A, "killed")
    story.run(B, "killed", epoch=2)
    return story


def test_a_run_that_the_kill_hit_may_be_repeated(story: Story) -> None:
    assert story.verdict().passed


def test_an_acknowledged_task_that_never_ran_is_lost(story: Story) -> None:
    story.enqueue("a", "b")
    story.run(B, "a")
    assert [text.split()[0] for text in story.verdict().lost] == ["b"]


def test_a_task_that_was_only_begun_is_lost(story: Story) -> None:
    story.enqueue("a")
    story.kill(B, "a")
    assert [text.split()[0] for text in story.verdict().lost] == ["a"]


def test_unacknowledged_enqueue_is_not_counted_as_lost(story: Story) -> None:
    story.enqueue("a", answered=False)
    assert story.verdict().passed


def test_a_second_run_without_a_fault_is_a_repeat(story: Story) -> None:
    story.enqueue("a")
    story.run(B, "a")
    story.run(B, "a", epoch=2)
    assert len(story.verdict().repeated) == 2, "it ran twice, and two ends were accepted"


def test_rerun_after_confirmed_finish_is_a_repeat(story: Story) -> None:
    story.enqueue("a", "b")
    story.run(B, "a")
    story.kill(B, "b")
    story.run(A, "b", epoch=2)
    story.start(A, "a", epoch=2)
    assert [text.split()[0] for text in story.verdict().repeated] == ["a"]


def test_unconfirmed_finish_may_be_repeated(story: Story) -> None:
    story.enqueue("a", "b")
    story.start(B, "a")
    story.end(B, "a")
    story.settle(B, "a", counted=None)
    story.kill(B, "b")
    story.run(A, "a", epoch=2)
    story.run(A, "b", epoch=2)
    assert story.verdict().passed


def test_a_late_start_of_a_frozen_worker_is_a_repeat(story: Story) -> None:
    """It starts what it held when it was frozen, though another worker has done that meanwhile."""
    story.enqueue("a", "b")
    story.start(A, "a")
    story.seconds += 1
    begin = story.seconds
    story.run(B, "a", epoch=2)
    story.run(B, "b", epoch=2)
    story.fault("freeze", A, begin)
    assert story.verdict().passed
    story.start(A, "b", epoch=1)
    assert [text.split()[0] for text in story.verdict().repeated] == ["b"]


def test_task_that_was_never_enqueued_is_a_repeat(story: Story) -> None:
    """A handler runs with a name that no producer ever wrote down."""
    story.run(B, "ghost")
    assert len(story.verdict().repeated) == 1


def test_charge_after_ship_is_out_of_order(story: Story) -> None:
    """Both ran in order; then the worker is killed in the second one, and the first is done again."""
    story.enqueue("charge", "ship", partition="order")
    story.start(B, "charge")
    story.end(B, "charge")
    story.settle(B, "charge", counted=None)
    story.kill(B, "ship")
    story.run(A, "charge", epoch=2)
    story.run(A, "ship", epoch=2)
    assert [text.split()[0] for text in story.verdict().disordered] == ["charge"]


def test_a_successor_that_does_not_wait_for_the_store_is_out_of_order(story: Story) -> None:
    """Ship begins when charge has ended, before the store was told."""
    story.enqueue("charge", "ship", partition="order")
    story.start(B, "charge")
    story.end(B, "charge")
    story.start(B, "ship")
    story.end(B, "ship")
    story.settle(B, "charge")
    story.settle(B, "ship")
    assert [text.split()[0] for text in story.verdict().disordered] == ["ship"]


def test_an_end_that_the_store_refused_frees_no_successor(story: Story) -> None:
    """The lease was lost, so charge is still to be done when ship begins."""
    story.enqueue("charge", "ship", partition="order")
    story.start(B, "charge")
    story.end(B, "charge")
    story.settle(B, "charge", counted=False)
    story.run(B, "ship")
    assert [text.split()[0] for text in story.verdict().disordered] == ["ship"]


def test_overlapping_runs_in_an_ordered_partition_are_out_of_order(story: Story) -> None:
    """The same task runs in two workers, neither of which was hurt: a repeat, and an overlap."""
    story.enqueue("charge", partition="order")
    story.start(A, "charge")
    story.fault("outage", None, begin=1)
    story.events[-1]["end"] = 2 * 10**9
    story.start(B, "charge", epoch=2)
    story.end(A, "charge")
    story.end(B, "charge", epoch=2)
    verdict = story.verdict()
    assert [text.split()[0] for text in verdict.disordered] == ["charge"]
    assert len(verdict.repeated) == 1


def test_a_start_before_its_time_is_out_of_order(story: Story) -> None:
    """Two seconds after the enqueue began, of a task that was to wait for three."""
    story.enqueue("a", delay=3.0)
    story.run(B, "a")
    assert len(story.verdict().disordered) == 1


def test_an_empty_history_is_not_a_pass() -> None:
    assert judge([], LEASE).idle == "nothing was enqueued"


@pytest.mark.parametrize(
    ("kind", "victim"),
    [("kill", B), ("freeze", B), ("outage", None), ("alarm", None), ("jump", B)],
)
def test_a_fault_without_an_effect_is_not_a_pass(story: Story, kind: str, victim: int | None) -> None:
    """The fault is logged but had no effect: an idle process, an unnoticed outage or an unchanged clock."""
    assert story.verdict().passed
    story.seconds += 10
    story.fault(kind, victim, begin=story.seconds - 5)
    assert story.verdict().idle is not None


def test_a_missing_fault_is_not_a_pass(story: Story) -> None:
    assert story.verdict(faults=2).idle == "1 of 2 faults happened"


@pytest.mark.parametrize(("order", "early"), [("ab", 0), ("ba", 1)])
def test_step_that_starts_before_its_dependency_is_out_of_order(story: Story, order: str, early: int) -> None:
    story.tell(P, "enqueue", refs=[(ref, None, 0, 0.0) for ref in "ab"], needs={"a": [], "b": ["a"]})
    story.tell(P, "enqueued", refs=["a", "b"], workflow="root")
    for ref in order:
        story.run(B, ref)
    assert len(story.verdict().disordered) == early


def test_missing_tick_is_lost_and_second_task_of_a_tick_is_repeated(story: Story) -> None:
    """Every second between a schedule's first and last tick needs exactly one task, which may run again."""
    for second, task in ((10, "a"), (10, "a"), (12, "b"), (12, "c")):
        story.tell(B, "tick", schedule="s", second=second, task=task)
    verdict = story.verdict()
    assert verdict.lost == ["tick 11 of schedule s never ran"]
    assert verdict.repeated == ["tick 12 of schedule s produced 2 tasks"]


def test_tick_that_runs_before_its_second_is_early_whatever_the_workers_clock_shows(story: Story) -> None:
    story.seconds = 99
    story.tell(B, "tick", schedule="punctual", second=100, task="a", wall=0)
    story.tell(B, "tick", schedule="early", second=701, task="b", wall=701 * 10**9)
    assert story.verdict().disordered == ["tick 701 of schedule early ran 600 s early"]


@pytest.mark.parametrize(
    ("calls", "counts"),
    [
        (["1 0 a 1", "1 0 a 2", "2 0 b 1"], (0, 0, 0)),
        (["2 0 b 1"], (1, 0, 0)),
        (["1 0 a 1", "1 0 a 1", "2 0 b 1", "2 0 c 1", "3 1 d 1"], (0, 3, 0)),
        (["2 0 b 1", "1 0 a 1"], (0, 0, 1)),
    ],
)
def test_inbox_checker_finds_each_kind_of_fault(calls: list[str], counts: tuple[int, int, int]) -> None:
    verdict = inbox.judge([["7", *call.split()] for call in calls], {7: 2})
    assert (len(verdict.lost), len(verdict.repeated), len(verdict.disordered)) == counts
