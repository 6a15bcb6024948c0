"""A worker of many queues and priorities stays within a broker's limits on channels and consumers."""

from tests.support.rabbitmq_server import GROUP
from tests.support.waiting import until

pytestmark = GROUP


def test_idle_worker_spreads_its_consumers_over_channels(kit):
    lines = [(queue, priority) for priority in range(5, -1, -1) for queue in ("a", "b")]
    for round_ in ("asked", "pushed"):  # after the first round, the idle worker has a consumer on each broker queue
        names = [f"{round_} {queue}{priority}" for queue, priority in lines]
        for name, (queue, priority) in zip(names, lines, strict=True):
            kit.enqueue(name, queue=queue, priority=priority)
        assert sorted(kit.soon(12, "a", "b")) == sorted(names)
        kit.ack(*names)
        assert kit.claim(1, "a", "b") == []
    link = kit.store._work_link

    def consumers():
        return [len(channel.consumer_tags) for channel in list(link.connection._channels.values())]

    until(lambda: sum(consumers()) > 12)
    assert max(consumers()) < 10
    assert link.generation == 2, "the connection was lost"
    kit.store.close()
    kit.store = kit.open()
    assert kit.claim(1, "a", "b") == []


def test_wait_of_the_oldest_task_grows_while_no_worker_runs(kit):
    kit.enqueue("A", priority=3)
    kit.enqueue("B", partition="!a")
    assert kit.store.stats()[0].oldest == {3: 0, 0: 0}
    kit.advance(40)
    (stats,) = kit.store.stats()
    assert (stats.oldest, stats.oldest_ready_age) == ({3: 40_000_000, 0: 40_000_000}, 40_000_000)
