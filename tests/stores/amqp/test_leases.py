"""Redelivery of tasks whose worker is gone, and its limit."""

from taskmq._stores.base import Extend, Find, Renewal
from taskmq.outcome import Ack
from taskmq.state import TaskState
from tests.stores.amqp.real_time import RealTime
from tests.stores.scenarios.kit import us
from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP


def _dead(kit: RealTime) -> list[tuple[str, str | None]]:
    failed_tasks = kit.store.find(Find(states=[TaskState.FAILED])).tasks
    return sorted((kit.name(task.id), task.reason) for task in failed_tasks)


def test_extend_answers_each_lease(kit: RealTime) -> None:
    kit.enqueue("A", "B")
    kit.claim(2)
    kit.ack("A")
    answers = kit.store.extend(Extend(items=[Renewal(kit.delivery(name), False) for name in "AB"]))
    assert [renewal.lease_until is None for renewal in answers] == [True, False]


def test_extend_keeps_a_task_in_its_worker_s_hands(kit: RealTime) -> None:
    kit.enqueue("A")
    kit.claim(lease=12)
    kit.advance(10)
    assert kit.renew("A").lease_until == kit.now + us(12)
    assert kit.claim() == []


def test_extend_of_an_ended_task_is_refused(kit: RealTime) -> None:
    kit.enqueue("A", "B")
    kit.claim(2)
    kit.ack("A")
    kit.hand_back("B")
    assert [kit.renew(name).lease_until for name in "AB"] == [None, None]


def test_extend_with_an_old_epoch_is_refused(kit: RealTime) -> None:
    kit.enqueue("A", partition="!x")
    kit.soon(1)
    stale = kit.delivery("A")
    kit.hand_back("A")
    kit.soon(1)
    assert kit.renew(stale).lease_until is None
    assert kit.renew("A").lease_until is not None


def test_settle_with_an_old_epoch_is_refused(kit: RealTime) -> None:
    doomed = kit.open()
    kit.enqueue("A")
    kit.soon(1, store=doomed)
    stale = kit.delivery("A")
    doomed.close()
    assert kit.soon(1) == ["A"]
    assert kit.settle(stale, Ack(), store=doomed) is False
    kit.ack("A")


def test_settle_with_an_old_epoch_of_the_same_worker_is_refused(kit: RealTime) -> None:
    kit.enqueue("A")
    kit.claim()
    stale = kit.delivery("A")
    kit.hand_back("A")
    kit.claim()
    assert kit.settle(stale, Ack()) is False
    kit.ack("A")


def test_claim_raises_the_epoch_at_every_claim(kit: RealTime) -> None:
    kit.enqueue("A")
    epochs = []
    for end in (kit.hand_back, kit.retry, None):
        kit.soon(1)
        epochs.append(kit.delivery("A").epoch)
        if end is not None:
            end("A")
    kit.hand_back("A")
    kit.lose()
    epochs.append(kit.delivery("A").epoch)
    kit.soon(1)
    epochs.append(kit.delivery("A").epoch)
    assert epochs == sorted(set(epochs))


def test_claim_takes_a_task_again_when_its_lease_ends(kit: RealTime) -> None:
    kit.enqueue("A", "B")
    kit.lose(2)
    assert sorted(kit.soon(2)) == ["A", "B"]


def test_claim_uses_the_lease_of_the_queue(kit: RealTime) -> None:
    kit.configure(lease=60)
    kit.enqueue("A")
    kit.claim(lease=5)
    assert kit.delivery("A").lease == us(60)


def test_hand_back_of_a_started_neighbour_spares_it(kit: RealTime) -> None:
    kit.enqueue("A", "B", max_attempts=2)
    kit.lose(2, started=True)
    kit.soon(2)
    assert [kit.delivery(name).attempt for name in "AB"] == [1, 1]


def test_lost_only_attempt_is_never_repeated(kit: RealTime) -> None:
    kit.enqueue("A", max_attempts=1)
    kit.enqueue("B", max_attempts=1, partition="!x")
    assert sorted(kit.lose(2, started=True)) == ["A", "B"]
    kit.enqueue("next", partition="!x")
    assert kit.soon(1) == ["next"]
    until(lambda: _dead(kit) == [("A", "max_attempts"), ("B", "max_attempts")])


def test_lost_task_that_never_started_keeps_its_last_attempt(kit: RealTime) -> None:
    """A last attempt that was claimed and not started runs later."""
    kit.enqueue("A", max_attempts=1)
    kit.lose()
    assert kit.soon(1) == ["A"]


def test_hand_backs_are_never_poison(kit: RealTime) -> None:
    kit.enqueue("A", max_attempts=1)
    for _ in range(200):
        assert kit.claim() == ["A"]
        kit.hand_back("A")
    assert kit.claim() == ["A"]
    assert kit.delivery("A").attempt == 1


def test_retries_are_never_poison(kit: RealTime) -> None:
    kit.enqueue("A", max_attempts=20)
    for number in range(1, 20):
        assert kit.claim() == ["A"]
        assert kit.delivery("A").attempt == number
        kit.retry("A")
    assert kit.claim() == ["A"]


def test_ten_blamed_expiries_are_poison(kit: RealTime) -> None:
    """A task that takes its workers along is dead after fifteen: five until it is suspected, and ten."""
    kit.enqueue("A", max_attempts=100)
    for _ in range(15):
        kit.lose()
    until(lambda: _dead(kit) == [("A", "poison")])
    assert kit.claim() == []


def test_poison_spares_its_neighbours(kit: RealTime) -> None:
    kit.enqueue("A", "B", max_attempts=3)
    for _ in range(7):
        kit.lose(2)
    assert sorted(kit.soon(2)) == ["A", "B"]
    kit.ack("A", "B")
    assert _dead(kit) == []
