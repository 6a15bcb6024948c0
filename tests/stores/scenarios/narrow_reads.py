"""The reads that answer one question more cheaply than ``get``, ``stats`` or ``partitions`` (base.py)."""

from taskmq._stores.base import Store
from tests.stores.scenarios.kit import Kit, names


def queue_names_and_settings_are_read_without_counts(kit: Kit) -> None:
    """``queue_names``, ``queue_configs`` and ``continues_orders`` show what was configured (base.py)."""
    kit.configure("b", on_dead="continue")
    kit.configure("a")
    assert sorted(kit.store.queue_names()) == ["a", "b"]
    assert kit.store.queue_configs(["b"]) == {"b": kit.stats("b").config}
    assert [kit.store.continues_orders(queue) for queue in ("a", "b", "unknown")] == [False, True, False]


def queues_with_stopped_partitions_are_never_omitted(kit: Kit) -> None:
    """A store may omit only the queues in which no partition is paused, held or blocked (base.py)."""
    queues = ["blocked", "held", "open", "paused"]
    kit.configure("held", on_dead="hold")
    for queue in queues:
        kit.enqueue(queue, queue=queue, partition="!order")
    kit.store.pause_partition("paused", "!order", True)
    assert sorted(kit.claim(2, "blocked", "held")) == ["blocked", "held"]
    kit.retry("blocked", 60)
    kit.die("held")
    filters_queues = type(kit.store).queues_with_stopped_partitions is not Store.queues_with_stopped_partitions
    assert kit.store.queues_with_stopped_partitions(queues) == (
        ["blocked", "held", "paused"] if filters_queues else queues
    )
    assert kit.store.queues_with_stopped_partitions([]) == []


def uncounted_partition_shows_whether_tasks_wait(kit: Kit) -> None:
    """``uncounted_partition`` has the state of a live partition, and None for any other (base.py)."""
    kit.enqueue("running", partition="busy")
    assert kit.claim() == ["running"]
    kit.enqueue(*names("waiting", 3), partition="paused")
    kit.store.pause_partition("q", "paused", True)
    partitions = [kit.store.uncounted_partition("q", code) for code in ("busy", "paused", "unknown")]
    states = [info and (info.running, bool(info.waiting), info.paused) for info in partitions]
    assert states == [(1, False, False), (0, True, True), None]


def undisturbed_tasks_are_unfinished_and_not_asked_to_stop(kit: Kit) -> None:
    """``undisturbed_ids`` omits finished and unknown tasks, and running ones that were cancelled (base.py)."""
    task_names = ["succeeded", "stopping", "running", "waiting"]
    kit.enqueue(*task_names)
    kit.claim(3)
    kit.ack("succeeded")
    kit.cancel("stopping")
    kit.message("unknown")
    task_ids = [kit.id(name) for name in (*task_names, "unknown")]
    assert kit.store.undisturbed_ids(task_ids) == {kit.id("running"), kit.id("waiting")}


def ids_with_checkpoints_are_never_omitted(kit: Kit) -> None:
    """A store may omit only the tasks that have no values (base.py)."""
    kit.enqueue("with", "without")
    kit.claim(2)
    assert kit.store.save_checkpoints(kit.delivery("with"), {"step:charge": "{}"})
    task_ids = [kit.id("with"), kit.id("without")]
    filters_ids = type(kit.store).ids_with_checkpoints is not Store.ids_with_checkpoints
    assert kit.store.ids_with_checkpoints(task_ids) == (task_ids[:1] if filters_ids else task_ids)


def task_pages_list_every_task_once(kit: Kit) -> None:
    """The pages have the tasks of all queues and states, newest first, and an empty store has one page (base.py)."""
    assert [list(page.tasks) for page in kit.store.task_pages(2)] == [[]]
    for name, queue in zip("ABCDE", "qrqrq", strict=True):
        kit.advance(1)
        kit.enqueue(name, queue=queue)
    kit.work_off("r")
    pages = [[kit.name(task.id) for task in page.tasks] for page in kit.store.task_pages(2)]
    assert [name for page in pages for name in page] == list("EDCBA")
    assert max(map(len, pages)) == 2
