"""Wait in real time for the heartbeats of a worker that uses the ``frequent_heartbeats`` fixture."""

from taskmq.testing.clock import FakeClock
from tests.support.faulty import Faulty


def wait_for_renewal(faulty: Faulty) -> None:
    """Wait until the worker has applied the response to a heartbeat that it sent after this call began.

    The first heartbeat may already be under way, and only the third shows that the second has been applied.
    """
    count = len(faulty.answered("extend")) + 3
    faulty.calls.wait_until(lambda _: len(faulty.answered("extend")) >= count, f"{count} heartbeats")


def outlast_lease(faulty: Faulty, clock: FakeClock) -> None:
    """Advance the store's clock by twice the default lease, in steps that are each followed by a renewal."""
    for _ in range(3):
        clock.advance(20)
        wait_for_renewal(faulty)
