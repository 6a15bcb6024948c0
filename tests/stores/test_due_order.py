"""A claim processes due tasks queue by queue, which is observable when queues share a limit's key."""

from contextlib import closing
from pathlib import Path

import pytest

from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._model.queue import Limit
from taskmq._stores.base import Claim, Enqueue
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES


@pytest.mark.parametrize("name", ["memory", "sqlite", "postgresql", "mariadb", "redis"])
def test_a_lease_ends_before_tasks_of_the_next_queue_fall_due(name: str, tmp_path: Path) -> None:
    """They find the slot free that the lease has held, so none of them is parked."""
    clock, params = FakeClock(), Claim(queues=["a", "b"], limit=1, worker="w")
    first, *delayed = (
        Message(id=new_id(), queue=queue, handler="h", body=b"{}", limit=Limit("key", 1), run_after=delay)
        for queue, delay in [("a", None), *[("b", Moment(40_000_000, relative=True))] * 3]
    )
    with closing(STORES[name](clock, tmp_path)) as store:
        store.enqueue(Enqueue(messages=[first, *delayed]))
        assert [delivery.id for delivery in store.claim(params).deliveries] == [first.id]
        clock.advance(60)
        assert [delivery.id for delivery in store.claim(params).deliveries] == [delayed[0].id]
        assert [task and task.parked for task in store.get([enqueued.id for enqueued in delayed])] == [False] * 3
