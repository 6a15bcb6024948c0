"""``taskmq move``, from one file to another."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from taskmq import App, Debounce
from taskmq._operate.move.run import Move
from taskmq._stores.base import Claim, Settle, Settlement, WorkerInfo
from taskmq.outcome import Ack, Dead
from tests.support.signals import TIMEOUT
from tests.unit.cli.project import Taskmq

OLD, NEW = "sqlite:///old.db?synchronous=off", "sqlite:///new.db?synchronous=off"
MOVE = ("move", "--from", OLD, "--to", NEW)


@pytest.fixture
def old(project: object) -> Iterator[App]:
    with App(OLD) as app:
        yield app


@pytest.fixture
def new(old: App) -> Iterator[App]:
    with App(NEW) as app:
        yield app


def send(app: App, *args: int, **options: Any) -> str:
    """Enqueue one task; its id."""
    return app.ref("send", **options).enqueue(*args).id


def claim(app: App, limit: int = 1, queue: str = "default") -> list[Settlement]:
    """Claim tasks, to be settled as successes."""
    deliveries = app.store.claim(Claim(queues=[queue], limit=limit, worker="w", runs=False)).deliveries
    return [Settlement(delivery, Ack(), 0) for delivery in deliveries]


def test_moved_tasks_and_schedules_exist_in_one_store(taskmq: Taskmq, old: App, new: App) -> None:
    """What has moved waits at the new store, is told as moved at the old one, and a second move finds nothing."""
    ids = [send(old, n) for n in range(3)]
    old.schedule("yearly", old.ref("send").message(), at=datetime.now(UTC) + timedelta(days=9))
    dry_run = taskmq(*MOVE, "--dry-run")
    assert (dry_run.table, dry_run.err) == ([["default", "3", "0"]], "taskmq: 1 schedule would move too\n")
    assert [old.get(task_id).state for task_id in ids] == ["QUEUED"] * 3
    ran = taskmq(*MOVE)
    assert (ran.code, ran.out, ran.err) == (0, "moved 3, schedules 1\n", "")
    assert [(old.get(task_id).state, old.get(task_id).reason) for task_id in ids] == [("CANCELLED", "moved")] * 3
    assert [settlement.delivery.id for settlement in claim(new, 5)] == ids
    assert "moved it to another store" in old.schedule("yearly").info().why
    assert new.schedule("yearly").info().status == "waiting"
    assert taskmq(*MOVE).out == "moved 0, schedules 0\n"


def test_debounced_task_moves_although_a_newer_call_has_its_key(taskmq: Taskmq, old: App, new: App) -> None:
    debounce = Debounce("user", wait="1h")
    first, second = send(old, 1, debounce=debounce), send(new, 2, debounce=debounce)
    assert taskmq(*MOVE).code == 0
    assert send(new, 3, debounce=debounce) == second
    assert [new.handle(task_id).run_now() for task_id in (first, second)] == [True, True]
    assert claim(new)[0].delivery.id == first
    assert new.get(second).args == [3]


def test_move_takes_its_namespace_from_the_environment(taskmq: Taskmq, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKMQ_NAMESPACE", "shop")
    with App(OLD) as old, App(NEW) as new:
        task_id = send(old)
        assert taskmq(*MOVE).out == "moved 1, schedules 0\n"
        assert new.get(task_id).state == "QUEUED"


def test_move_to_memory_is_rejected(taskmq: Taskmq, old: App) -> None:
    task_id = send(old)
    ran = taskmq("move", "--from", OLD, "--to", "memory://")
    assert (ran.code, "cannot move to memory://" in ran.err) == (2, True)
    assert [settlement.delivery.id for settlement in claim(old)] == [task_id]


def test_partition_stays_while_a_task_of_it_runs(taskmq: Taskmq, old: App, new: App) -> None:
    ids = [send(old, n, partition="!a") for n in range(3)]
    settlements = claim(old)
    other = send(old)
    ran = taskmq(*MOVE)
    assert (ran.code, ran.out) == (1, "moved 1, schedules 0\n")
    assert [line.split()[5:7] for line in ran.err.splitlines()] == [["1", "that"], ["2", "in"], ["1", "order"]]
    send(new, partition="!a")
    assert [settlement.delivery.id for settlement in claim(new, 5)] == [other]
    old.store.settle(Settle(items=settlements))
    assert (taskmq(*MOVE).code, [settlement.delivery.id for settlement in claim(new, 5)]) == (0, ids[1:2])


def test_dead_tasks_move_when_they_are_replayed(taskmq: Taskmq, old: App, new: App) -> None:
    task_id = send(old)
    (settlement,) = claim(old)
    old.store.settle(Settle(items=[Settlement(settlement.delivery, Dead("failed", "no luck"), 0)]))
    ran = taskmq(*MOVE)
    assert (ran.code, ran.out) == (0, "moved 0, schedules 0\n")
    assert ran.err.startswith("taskmq: the old store keeps 1 that failed: to move them, run `taskmq failed retry`")
    assert taskmq("failed", "retry", task_id, "--url", OLD).code == 0
    assert (taskmq(*MOVE).err, [settlement.delivery.id for settlement in claim(new, 5)]) == ("", [task_id])


def test_workflows_finish_in_source_store(taskmq: Taskmq, old: App, new: App) -> None:
    """Steps, and tasks that wait for steps, are not moved. They all finish when their queue is resumed."""

    @old.task(name="add")
    def add(*numbers: int) -> int:
        return sum(numbers)

    @old.task(name="split")
    def split() -> Any:
        old.queue("default").pause()
        return [add.step(1)]

    returned = split.enqueue()
    with old.worker(concurrency=1) as worker:
        assert worker.drain(TIMEOUT)
    old.queue("default").resume()
    started = old.start(add.step(add.step(1), add.step(2)))
    plain = send(old)
    ran = taskmq(*MOVE)
    assert (ran.code, ran.out) == (1, "moved 1, schedules 0\n")
    assert "keeps 6 that belong to workflows" in ran.err
    assert [settlement.delivery.id for settlement in claim(new, 5)] == [plain]
    old.queue("default").resume()
    with old.worker() as worker:
        assert worker.drain(TIMEOUT)
    assert (returned.result(), started.result()) == ([1], 3)


def test_queue_that_was_paused_stays_paused(taskmq: Taskmq, old: App, new: App) -> None:
    send(old, queue="stopped")
    old.queue("stopped").pause()
    send(old, queue="busy")
    taskmq(*MOVE)
    send(old, queue="busy")
    taskmq(*MOVE)
    assert (len(claim(new, 5, "stopped")), len(claim(new, 5, "busy"))) == (0, 2)


def test_tasks_can_move_back(taskmq: Taskmq, old: App, new: App) -> None:
    ids = [send(old, key="k", key_ttl="30d"), send(old, key="r"), send(old)]
    taskmq(*MOVE)
    assert taskmq("move", "--from", NEW, "--to", OLD).out == "moved 3, schedules 0\n"
    assert [settlement.delivery.id for settlement in claim(old, 5)] == ids
    assert [send(old, key=key, **options) for key, options in (("k", {"key_ttl": "30d"}), ("r", {}))] == ids[:2]


def test_task_that_was_claimed_meanwhile_stays(old: App, new: App, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = [send(old, n) for n in range(2)]
    enqueue = new.store.enqueue

    def slow(params: Any) -> Any:
        receipts = enqueue(params)
        old.queue("default").resume()
        claim(old)
        return receipts

    monkeypatch.setattr(new.store, "enqueue", slow)
    move = Move(old.store, new.store)  # type: ignore[arg-type]
    move.run()
    assert move.moved == 1
    assert [settlement.delivery.id for settlement in claim(new, 5)] == ids[1:]


@pytest.mark.parametrize(
    ("arguments", "code", "expected_error"),
    [
        (("--from", OLD, "--to", "sqlite:///./old.db"), 2, "--from and --to refer to the same store"),
        (("--from", OLD, "--to", "sqlit:///new.db"), 2, "no store for the URL 'sqlit:///new.db'"),
        (("--from", "sqlite:///none.db", "--to", NEW), 2, "there is no store to move from: no file"),
        (("--from", OLD, "--to", NEW, "--queue", "nosuch"), 2, "has no queue 'nosuch'"),
        (("--from", OLD, "--to", NEW, "--queue", "full"), 1, "queue 'full' has 1 task waiting at the new store and"),
        (("--from", OLD, "--to", NEW, "--queue", "small"), 1, "queue 'small' has 1 task waiting at the new store and"),
    ],
)
def test_invalid_move_prints_one_line_error(
    taskmq: Taskmq, old: App, new: App, arguments: tuple[str, ...], code: int, expected_error: str
) -> None:
    send(old, queue="full")
    send(old, queue="small")
    old.queue("small").configure(max_queued=1)
    new.queue("full").configure(max_queued=1)
    send(new, queue="full")
    send(new, queue="small")
    ran = taskmq("move", *arguments)
    assert (ran.code, ran.out, ran.err.count("\n")) == (code, "", 1)
    assert expected_error in ran.err
    assert {task.state for task in old.tasks()} == {"QUEUED"}
    assert not any(stats.config.paused for app in (old, new) for stats in app.store.stats())


def drain(app: App) -> list[str]:
    """Finish every task that can run, and return the ids in order."""
    ids = []
    while settlements := claim(app):
        app.store.settle(Settle(items=settlements))
        ids.append(settlements[0].delivery.id)
    return ids


def test_key_conflict_is_named_and_other_tasks_move(taskmq: Taskmq, old: App, new: App) -> None:
    ids = [send(old, n, key=f"k{n}") for n in range(9)]
    holder = send(new, -1, key="k7")
    for moved in (8, 0):
        ran = taskmq(*MOVE)
        assert (ran.code, ran.out) == (1, f"moved {moved}, schedules 0\n")
        assert f"task {ids[7]} was not moved: key 'k7' of queue 'default' is taken by task {holder}" in ran.err
    assert drain(new) == [holder, *ids[:7], ids[8]]


def test_key_conflict_in_ordered_partition_keeps_the_order(taskmq: Taskmq, old: App, new: App) -> None:
    ids = [send(old, n, key=f"k{n}", partition="!a") for n in range(3)]
    holder = send(new, -1, key="k1", partition="!a")
    assert "1 order ('!a' of queue default) paused" in taskmq(*MOVE).err
    old.queue("default").resume()
    assert drain(old) == drain(new) == []
    old.store.cancel([ids[1]])
    assert taskmq(*MOVE).code == 0
    assert drain(new) == [ids[0], ids[2], holder]


@pytest.mark.parametrize("step_is_old", [True, False])
def test_partition_with_workflow_step_finishes_at_old_store(
    taskmq: Taskmq, old: App, new: App, step_is_old: bool
) -> None:
    first = send(old, partition="!a")
    app = old if step_is_old else new
    app.start(app.ref("send", partition="!a").step(), queue="roots")
    behind, last = send(old, partition="!a"), send(new, partition="!a")
    assert taskmq(*MOVE).code == 1
    assert drain(new) == []
    old.queue("default").resume()
    assert [task_id for task_id in drain(old) if task_id in (first, behind)] == [first, behind]
    taskmq(*MOVE)
    assert drain(new)[-1] == last


def test_queue_that_fills_up_during_the_move_continues(old: App, new: App) -> None:
    ids = [send(old, n) for n in range(4)]
    new.queue("default").configure(max_queued=4)
    late_ids: list[str] = []
    remainder = Move(old.store, new.store, batch=2).run(lambda _: late_ids or late_ids.append(send(new)))  # type: ignore[arg-type]
    assert (remainder.full, drain(new)) == (1, [*ids[:2], *late_ids, ids[2]])


def test_workers_started_before_the_move_get_a_warning(taskmq: Taskmq, old: App, new: App) -> None:
    send(old, partition="!a")
    row = WorkerInfo(id="w", host="h", pid=1, queues=["*"], pool="solo", concurrency=1, version="", started_at=0)
    new.store.heartbeat(row, 60_000_000)
    assert "may have run newer tasks of 1 order ('!a' of queue default)" in taskmq(*MOVE).err
