"""Pausing a queue, its max_running limit, and how queue settings are applied and kept (§8)."""

from collections.abc import Callable
from typing import Any

from taskmq._model.queue import QueueConfig, Rate
from tests.stores.scenarios.kit import LEASE, Kit, names, needs


def pause_stops_claims(kit: Kit) -> None:
    """No task is claimed from a paused queue. After it is resumed, claims continue in order (§8)."""
    kit.enqueue("A", "B")
    kit.store.pause_queue("q", True)
    assert kit.claim(9) == []
    kit.enqueue("C")
    kit.store.pause_queue("q", False)
    assert kit.claim(9) == ["A", "B", "C"]


def pause_stops_no_other_queue(kit: Kit) -> None:
    """Pausing a queue does not stop claims from other queues (§8)."""
    kit.enqueue("A", queue="a", priority=9)
    kit.enqueue("B", queue="b")
    kit.store.pause_queue("a", True)
    assert kit.claim(9, "a", "b") == ["B"]


def pause_touches_nothing_that_is_claimed(kit: Kit) -> None:
    """Tasks claimed before a pause can still be renewed and settled, and the pause consumes no attempt (§8)."""
    kit.enqueue("A", "B", "C")
    kit.claim(2)
    kit.store.pause_queue("q", True)
    assert kit.renew("A").lease_until is not None
    kit.ack("A")
    kit.hand_back("B")
    assert kit.claim(9) == []
    kit.store.pause_queue("q", False)
    assert kit.claim(9) == ["B", "C"]
    assert [kit.delivery(name).attempt for name in "BC"] == [1, 1]


def pause_may_come_before_the_first_task(kit: Kit) -> None:
    """A queue can be paused before its first use (§8)."""
    kit.store.pause_queue("q", True)
    kit.enqueue("A")
    assert kit.claim() == []


def pause_by_configuration_is_a_pause(kit: Kit) -> None:
    """``paused=True`` in the configuration stops claims until the queue is resumed (§8)."""
    kit.configure(paused=True)
    kit.enqueue("A")
    assert (kit.claim(), kit.stats().config.paused) == ([], True)
    kit.store.pause_queue("q", False)
    assert (kit.claim(), kit.stats().config.paused) == (["A"], False)


def pause_is_shown(kit: Kit) -> None:
    """An operator's pause appears in the queue's settings (base.py, QueueStats)."""
    kit.configure(weight=3)
    kit.store.pause_queue("q", True)
    assert kit.stats().config == QueueConfig(weight=3, paused=True)


# ── max_running ──


def max_running_is_never_exceeded(kit: Kit) -> None:
    """A queue with max_running=N has at most N tasks in flight, across all batches and workers (§8)."""
    kit.configure(max_running=3)
    kit.enqueue(*names("T", 10))
    assert kit.claim(2, worker="one") == ["T1", "T2"]
    assert kit.claim(9, worker="two") == ["T3"]
    assert kit.claim(9) == []
    kit.ack("T2")
    assert kit.claim(9) == ["T4"]
    assert kit.stats().running == 3


def max_running_counts_what_is_claimed(kit: Kit) -> None:
    """A claimed task counts as running whether or not it has started (§8)."""
    kit.configure(max_running=2)
    kit.enqueue("A", "B", "C")
    kit.claim(2)
    kit.start("A")
    assert kit.claim() == []


def max_running_is_freed_by_every_end(kit: Kit) -> None:
    """Ack, retry, defer, yield, dead-lettering and lease expiry each free exactly one slot (§8)."""
    kit.configure(max_running=1)
    kit.enqueue("A", "B", max_attempts=99)
    ends: list[Callable[[], None]] = [
        *(lambda: kit.retry("A"), lambda: kit.defer("A", 0), lambda: kit.hand_back("A"), kit.lose_leases)
    ]
    for end in ends:
        assert kit.claim(9) == ["A"]
        assert kit.claim(9) == []
        end()
    assert kit.claim(9) == ["A"]
    kit.die("A")
    assert kit.claim(9) == ["B"]
    kit.ack("B")
    kit.enqueue("C", "D")
    assert kit.claim(9) == ["C"]


def max_running_stops_no_other_queue(kit: Kit) -> None:
    """When one queue is at its max_running, other queues fill the batch (§8)."""
    kit.configure("a", max_running=1)
    kit.enqueue(*names("a", 3), queue="a", priority=9)
    kit.enqueue(*names("b", 3), queue="b")
    assert kit.claim(4, "a", "b") == ["a1", "b1", "b2", "b3"]


def max_running_counts_followers(kit: Kit) -> None:
    """Every task of a run counts towards max_running (§8)."""
    kit.configure(max_running=2)
    kit.enqueue(*names("T", 4), partition="!x")
    assert kit.claim(4) == ["T1", "T2"]
    kit.ack("T1", "T2")
    assert kit.claim(4) == ["T3", "T4"]


def max_running_may_change_while_tasks_run(kit: Kit) -> None:
    """A new or lowered limit counts the tasks that are already in flight (§8)."""
    kit.enqueue(*names("T", 6))
    assert kit.claim(3) == ["T1", "T2", "T3"]
    kit.configure(max_running=2)
    assert kit.claim(9) == []
    kit.ack("T1")
    assert kit.claim(9) == []
    kit.ack("T2")
    assert kit.claim(9) == ["T4"]
    kit.configure(max_running=3)
    assert kit.claim(9) == ["T5"]
    kit.configure()
    assert kit.claim(9) == ["T6"]


def max_running_survives_lost_leases(kit: Kit) -> None:
    """A dead worker's tasks free their slots when their leases expire, in time for the next claim (§8)."""
    kit.configure(max_running=2)
    kit.enqueue(*names("T", 4))
    kit.claim(2)
    kit.advance(LEASE)
    assert kit.claim(9) == ["T1", "T2"]
    assert kit.claim(9) == []


# ── settings ──


def configure_seeds_a_queue_once(kit: Kit) -> None:
    """The configuration initializes a queue's settings once; later starts only report drift (base.py)."""
    config = QueueConfig(weight=3, max_running=7, on_dead="hold", lease=5.0)
    assert kit.store.configure_queues({"q": config}) == {}
    assert kit.stats().config == config
    drift = kit.store.configure_queues({"q": QueueConfig(weight=4, max_running=7, on_dead="hold", lease=5.0)})
    assert drift == {"q": ["weight"]}
    assert kit.stats().config == config


def configure_tells_every_setting_that_differs(kit: Kit) -> None:
    """The drift report names every setting that differs, including limits (base.py)."""
    kit.configure(weight=2, max_running=5, max_queued=10, rate="5/s")
    config = QueueConfig(order="aging", aging_step=7.0, max_queued=11, rate="6/s", on_dead="continue", lease=4.0)
    drift = kit.store.configure_queues({"q": config})
    limits = {"max_running", "max_queued", "rate"}
    assert set(drift["q"]) == {"weight", "order", "aging_step", "share", "on_dead", "lease", *limits}


def configure_overwrites_on_demand(kit: Kit) -> None:
    """``apply_config=True`` overwrites the stored settings (base.py)."""
    kit.store.configure_queues({"q": QueueConfig(weight=3)})
    assert kit.store.configure_queues({"q": QueueConfig(order="aging", aging_step=5.0)}, overwrite=True) == {}
    assert kit.stats().config == QueueConfig(order="aging", aging_step=5.0)


def configure_follows_the_app_but_for_operators(kit: Kit) -> None:
    """Settings changed in code apply at worker startup, unless an operator has overridden them (queue_config.py)."""

    def start(**settings: Any) -> list[tuple[Any, ...]]:
        return [tuple(difference) for difference in kit.store.follow_apps({"q": QueueConfig(**settings)})]

    assert start(weight=2, max_running=5) == []
    kit.store.change_queue("q", {"max_running": 7})
    kit.store.pause_queue("q", True)
    overridden = [("q", "max_running", 7, 6, True), ("q", "paused", True, False, True)]
    assert start(weight=3, max_running=6) == [("q", "weight", 2, 3, False), *overridden]
    assert kit.stats().config == QueueConfig(weight=3, max_running=7, paused=True)
    assert start(weight=3, max_running=6) == overridden
    kit.store.pause_queue("q", False)
    assert start(weight=3, max_running=7, rate="5/s") == [("q", "rate", None, Rate.parse("5/s"), False)]
    # the code and the stored value matched before
    assert start(weight=3, max_running=8, rate="5/s") == [("q", "max_running", 7, 8, False)]
    assert kit.stats().config == QueueConfig(weight=3, max_running=8, rate="5/s")


def configure_respects_an_operator_s_pause(kit: Kit) -> None:
    """An operator's pause survives a deploy, and is reported as drift (base.py)."""
    kit.store.configure_queues({"q": QueueConfig()})
    kit.store.pause_queue("q", True)
    assert kit.store.configure_queues({"q": QueueConfig()}) == {"q": ["paused"]}
    assert kit.stats().config.paused


def configure_seeds_a_queue_that_is_in_use(kit: Kit) -> None:
    """A queue that has tasks but was never configured accepts its first configuration (base.py)."""
    kit.enqueue("A")
    assert kit.store.configure_queues({"q": QueueConfig(max_running=1)}) == {}
    assert kit.stats().config.max_running == 1


@needs("shared")
def max_running_is_exact_across_stores(kit: Kit) -> None:
    """The store enforces max_running, so two processes together cannot exceed it (§8)."""
    other = kit.open()
    kit.configure(max_running=3)
    kit.enqueue(*names("T", 10))
    assert kit.claim(2, store=kit.store) == ["T1", "T2"]
    assert kit.claim(9, store=other) == ["T3"]
    kit.ack("T1")
    assert kit.claim(9, store=other) == ["T4"]


def change_of_one_setting_leaves_the_others(kit: Kit) -> None:
    """Changing one setting preserves all others, including an operator's pause (base.py, change_queue)."""
    kit.configure(weight=3, max_running=2)
    kit.store.pause_queue("q", True)
    assert kit.store.change_queue("q", {"weight": 5}).paused
    (stats,) = kit.store.stats(["q"])
    assert (stats.config.weight, stats.config.max_running, stats.config.paused) == (5, 2, True)
