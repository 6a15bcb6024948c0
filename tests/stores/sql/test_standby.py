"""Which of several idle processes claim after a notification."""

import threading
import time

import pytest

from taskmq._stores.sql.networked.wakeup import HAS_WORK, MAX_STANDBY_DELAY, Waiters
from taskmq._stores.sql.statements.fragments import NEVER

pytestmark = pytest.mark.simulated

CLAIM_TIME, QUEUES = 0.004, ["q"]


class IdleWorkers:
    """Workers that wait and claim, on a queue that consists of two counters."""

    def __init__(self, count):
        self.ready_count = self.start_count = self.claim_count = 0
        self.stopped, self.last_winner = set(), None
        self.waiters = [Waiters() for _ in range(count)]
        for waiters in self.waiters:
            threading.Thread(target=self._work, args=(waiters,), daemon=True).start()
        time.sleep(0.2)

    def _work(self, waiters):
        def poll():
            waiters.record_poll(QUEUES, self.start_count)
            return HAS_WORK if self.ready_count else NEVER

        while waiters not in self.stopped:
            stamp = waiters.stamp(QUEUES)
            self.claim_count += 1
            time.sleep(CLAIM_TIME)
            if has_won := self.ready_count > 0:
                self.ready_count, self.start_count, self.last_winner = 0, self.start_count + 1, waiters
            waiters.record_claim(QUEUES, stamp, None, CLAIM_TIME, emptied=True, won=has_won)
            waiters.wait(poll, QUEUES, 60, lambda: 0, lambda: 60, trusting=True)

    def enqueue(self, starts_within):
        """Add a task, and return the number of claims that follow."""
        self.ready_count, self.claim_count = 1, 0
        for waiters in self.waiters:
            waiters.signal(QUEUES)
        time.sleep(starts_within)
        assert self.ready_count == 0
        time.sleep(0.2)
        return self.claim_count


def test_few_workers_claim_immediately_and_another_takes_over_when_one_stops():
    workers = IdleWorkers(16)
    claim_counts = [workers.enqueue(starts_within=2 * CLAIM_TIME) for _ in range(30)]
    assert claim_counts[0] == 16
    assert max(claim_counts[-3:]) <= 2
    workers.stopped.add(workers.last_winner)
    workers.enqueue(starts_within=MAX_STANDBY_DELAY)
    workers.stopped.update(workers.waiters)
    for waiters in workers.waiters:
        waiters.wake()


@pytest.mark.parametrize("is_taken", [True, False])
def test_standby_leaves_the_task_of_a_later_notification_to_the_others(is_taken):
    waiters, results = Waiters(), [NEVER, HAS_WORK, NEVER if is_taken else HAS_WORK]
    waiters.record_claim(QUEUES, waiters.stamp(QUEUES), None, CLAIM_TIME, emptied=False, won=False)
    for start_count in (1, 2):
        waiters.record_poll(QUEUES, start_count)
    for delay in (1, 1 + CLAIM_TIME):
        threading.Timer(delay, waiters.signal, [QUEUES]).start()

    def poll():
        return results.pop(0) if results else NEVER

    assert waiters.wait(poll, QUEUES, 2, lambda: 0, lambda: 60, trusting=True) is not is_taken
