"""``expires`` and ``deadline`` by the workers' clocks."""

from taskmq.outcome import Defer, Retry, Yield
from tests.stores.amqp.real_time import RealTime
from tests.stores.scenarios.kit import names
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP


def test_expires_ends_a_task_that_was_not_started(kit: RealTime) -> None:
    kit.enqueue("A", expires=10)
    kit.advance(10)
    assert kit.claim() == []
    assert kit.stats().ready == 0


def test_expires_lets_a_task_run_before(kit: RealTime) -> None:
    kit.enqueue("A", expires=10)
    kit.advance(9)
    assert kit.claim() == ["A"]


def test_expires_spares_what_was_started_in_time(kit: RealTime) -> None:
    kit.enqueue("A", expires=10)
    kit.claim()
    kit.start("A")
    kit.advance(20)
    kit.ack("A")


def test_expires_ends_what_is_handed_back_too_late(kit: RealTime) -> None:
    kit.enqueue("A", expires=10)
    kit.claim()
    kit.advance(10)
    kit.hand_back("A")
    assert kit.claim() == []


def test_expires_ends_a_scheduled_task(kit: RealTime) -> None:
    kit.enqueue("A", delay=0.1, expires=0.05)
    kit.advance(0.1)
    kit.enqueue("B", delay=0.2)
    assert kit.soon(1) == ["B"]


def test_expires_spares_only_a_retry_without_a_delay(kit: RealTime) -> None:
    kit.enqueue("delayed", "immediate", expires=10)
    assert kit.soon(2) == ["delayed", "immediate"]
    kit.start("immediate")
    kit.retry("delayed", delay=0.01)
    kit.retry("immediate", delay=0)
    kit.advance(20)
    kit.enqueue("last", delay=0.2)
    assert kit.soon(2) == ["immediate", "last"]


def test_expires_of_a_crowd_hides_no_work(kit: RealTime) -> None:
    kit.enqueue(*names("late ", 50), expires=10)
    kit.enqueue("A")
    kit.advance(10)
    assert kit.claim(20) == ["A"]


def test_expires_ends_more_partitions_than_a_claim_takes(kit: RealTime) -> None:
    for number in range(20):
        kit.enqueue(f"late {number}", partition=f"!{number}", expires=10)
    kit.enqueue("A", partition="!x")
    kit.advance(10)
    assert kit.soon(1, batch_size=5) == ["A"]


def test_deadline_ends_a_task_that_waits(kit: RealTime) -> None:
    kit.enqueue("A", deadline=10)
    kit.advance(10)
    assert kit.claim() == []


def test_deadline_ends_a_task_when_its_lease_ends(kit: RealTime) -> None:
    kit.enqueue("A", deadline=10)
    kit.lose()
    kit.advance(10)
    kit.enqueue("B")
    assert kit.soon(1) == ["B"]


def test_deadline_ends_a_task_when_its_worker_reports_late(kit: RealTime) -> None:
    for number, outcome in enumerate((Retry(0), Defer(0), Yield())):
        kit.enqueue(f"A{number}", deadline=10)
        kit.claim()
        kit.start(f"A{number}")
        kit.advance(10)
        assert kit.settle(f"A{number}", outcome)
        assert kit.claim() == []


def test_deadline_gives_way_to_an_ack(kit: RealTime) -> None:
    kit.enqueue("A", deadline=10)
    kit.claim()
    kit.advance(15)
    kit.ack("A")


def test_deadline_allows_retries_before(kit: RealTime) -> None:
    kit.enqueue("A", deadline=10)
    kit.claim()
    kit.retry("A")
    assert kit.claim() == ["A"]
    kit.retry("A")
    kit.advance(10)
    assert kit.claim() == []


def test_deadline_of_a_head_lets_its_partition_go_on(kit: RealTime) -> None:
    kit.enqueue("A", partition="!x", deadline=10)
    kit.enqueue("B", partition="!x")
    kit.advance(10)
    assert kit.soon(1) == ["B"]
