"""End-to-end workflows with real handlers, whose results become the arguments of other steps (model.md §13).

Tasks run one at a time, in claim order.
"""

import dataclasses
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from typing import Any

from msgspec.structs import replace

from taskmq import App, Limit, Retry, ended, failed, optional
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._jobs.workflows.plan import Plan
from taskmq._stores.base import ENQUEUE_BATCH, Claim, Maintain, Settle, Settlement, Store
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from taskmq.errors import InvalidArgument, QueueFull, TaskFailed
from taskmq.handle import Handle
from taskmq.outcome import Ack
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs

_loop = LoopThread()


class _Shop:
    """A sample app on the store. ``ran`` records the calls to its handlers."""

    def __init__(self, kit: Kit) -> None:
        self.kit = kit
        self.app = app = App("memory://", misfit_wait=0)
        app._store = kit.store
        self.ran: list[Any] = []
        self.closed = False
        """Whether ``pay`` fails."""

        @app.task(name="fetch", queue="q")
        def fetch(order: int) -> dict[str, int]:
            return {"order": order}

        @app.task(name="pay", queue="p", retry=Retry(max_attempts=1))
        def pay(order: dict[str, int]) -> str:
            self.ran.append(order)
            if self.closed:
                raise ValueError("the bank is closed")
            return f"receipt {order['order']}"

        @app.task(name="sum", queue="q")
        def add_up(sizes: list[int], extra: int = 0) -> int:
            self.ran.append(sizes)
            return sum(sizes) + extra

        @app.task(name="size", queue="q")
        def size(word: str) -> int:
            return len(word)

        @app.task(name="sizes", queue="q")
        def sizes(text: str) -> Any:
            parts = [size.step(word) for word in text.split()]
            return {"all": parts, "first": (parts[0], text)}

        @app.task(name="note", queue="q")
        def note(value: Any = None) -> Any:
            self.ran.append(value)
            return value

        @app.task(name="pages", queue="q")
        def pages(remaining: int, order: int | None = None) -> Any:
            if remaining:
                return pages.step(remaining - 1, order)
            return "last" if order is None else pay.step({"order": order})

        @app.task(name="transfer", queue="q", partition=lambda account, **_: f"!{account}")
        def transfer(account: str, to: str) -> Any:
            return note.using(ordered_by=to).step(f"credit {to}")

        self.pages, self.transfer = pages, transfer
        self.fetch, self.pay, self.add_up, self.size, self.sizes, self.note = fetch, pay, add_up, size, sizes, note
        self._executor = Executor(app, _loop)

    def work(self, limit: int = 1000) -> list[str]:
        """Run up to ``limit`` available tasks and return the names of their handlers."""
        done: list[str] = []
        while len(done) < limit:
            claimed = self.kit.store.claim(Claim(queues=["p", "q"], limit=1, worker="w", lease=3600_000_000))
            for delivery in claimed.deliveries:
                done.append(delivery.handler)
                outcome = self._executor.run(delivery)
                assert self.kit.store.settle(Settle(items=[Settlement(delivery, outcome)])) == [True]
            if not claimed.deliveries and not claimed.more:
                break
        return done

    def recover_workflows(self) -> None:
        """Advance the clock by an hour and run the periodic workflow maintenance."""
        self.kit.advance(3601)
        while self.kit.store.maintain(Maintain()).more:
            pass
        recover_workflows(self.kit.store)


def _states(run: Handle[Any]) -> list[str]:
    return [step.state.value for step in run.steps()]


def _failure(run: Handle[Any]) -> str:
    try:
        run.result(0)
    except TaskFailed as error:
        return str(error)
    raise AssertionError("the workflow did not fail")


# ── results ──


def results_enter_the_arguments_of_the_next_step(kit: Kit) -> None:
    """A step passed as an argument, even inside a list, is replaced by its result (§13)."""
    shop = _Shop(kit)
    order = shop.fetch.step(7)
    run = shop.app.start(shop.note.step([shop.pay.step(order), {"order": order, "sizes": [shop.size.step("abc")]}]))
    shop.work()
    assert shop.ran == [{"order": 7}, ["receipt 7", {"order": {"order": 7}, "sizes": [3]}]]
    assert run.result(0) == shop.ran[1]


@needs("complete")
def steps_are_collected_without_the_limit_of_their_task(kit: Kit) -> None:
    """A task whose handler has returned steps needs no second slot, token or cost, and keeps its key (§13)."""
    shop = _Shop(kit)
    limits = (Limit("slots", 1), Limit("tokens", rate="1/h"), Limit("costs", budget="10/h", cost=6))
    partitions: tuple[dict[str, Any], ...] = ({}, {"partition": "shop"}, {"ordered_by": "order"})
    for number, (limit, options) in enumerate(product(limits, partitions)):
        task = shop.pages.using(key=f"key-{number}", **options)
        limit = dataclasses.replace(limit, key=f"{limit.key}-{number}")
        handle = task.using(limit=limit).enqueue(1)
        shop.work(1)
        shop.app.limit(limit.key).pause()
        shop.work()
        assert handle.result(0) == "last"
        assert [(info.running, info.parked) for info in kit.store.limits([limit.key])] == [(0, 0)]
        assert task.using(limit=Limit("changed", 2)).enqueue(1).id == handle.id


def results_that_do_not_fit_make_the_step_dead(kit: Kit) -> None:
    """A result that does not match the next handler's signature fails that step and the workflow (§13)."""
    shop = _Shop(kit)
    wrong: Any = shop.fetch.step(7)
    run = shop.app.start(shop.add_up.step(wrong))
    shop.work()
    assert "sum ended FAILED: arguments" in _failure(run)
    assert shop.ran == []


# ── the root ──


def workflow_ends_with_its_value_or_the_step_to_blame(kit: Kit) -> None:
    """A workflow either succeeds with its value, or fails and names the step that caused the failure (§13)."""
    shop = _Shop(kit)
    pair = shop.app.start((shop.size.step("ab"), [shop.pay.step(shop.fetch.step(1))]))
    shop.work()
    assert pair.result(0) == (2, ["receipt 1"])
    shop.closed = True
    sent = shop.pay.step({"order": 8})
    run = shop.app.start(shop.note.step(sent), shop.note.using(after=failed(sent)).step("refund"))
    shop.work()
    assert "pay ended FAILED: max_attempts: ValueError: the bank is closed" in _failure(run)
    assert shop.ran[-1] == "refund"


def workflow_that_succeeds_cancels_what_was_not_needed(kit: Kit) -> None:
    """When a workflow succeeds, steps that depend on a failure that did not occur are cancelled (§13)."""
    shop = _Shop(kit)
    sent = shop.pay.step({"order": 7})
    run = shop.app.start(sent, shop.note.using(after=failed(sent)).step("refund"))
    shop.work()
    assert _states(run) == ["SUCCEEDED", "CANCELLED"]


def workflow_that_is_retried_runs_only_what_has_not_succeeded(kit: Kit) -> None:
    """Replaying the root gives failed steps a new retry budget, and the workflow continues from them (§13)."""
    shop = _Shop(kit)
    shop.closed = True
    run = shop.app.start(shop.note.step(shop.pay.step(shop.fetch.step(7))))
    assert shop.work() == ["fetch", "pay", "taskmq.workflow"]
    assert _states(run) == ["SUCCEEDED", "FAILED", "WAITING"]
    shop.closed = False
    assert run.retry()
    assert shop.work() == ["taskmq.workflow", "pay", "note", "taskmq.workflow"]
    assert run.result(0) == "receipt 7"


# ── steps that cannot run ──


def final_step_runs_behind_a_blocked_step_once(kit: Kit) -> None:
    """A blocked step stays WAITING, but satisfies ``ended`` and ``failed``; a retry repeats neither (§13)."""
    shop = _Shop(kit)
    shop.closed = True
    merged = shop.note.step(shop.note.step([shop.pay.step({"order": 1}), shop.size.step("ab")]))
    unlock, alert = shop.note.using(after=ended(merged)), shop.note.using(after=failed(merged))
    run = shop.app.start(merged, unlock.step("unlock"), alert.step("alert"))
    shop.work()
    assert shop.ran == [{"order": 1}, "unlock", "alert"]
    assert _states(run) == ["FAILED", "SUCCEEDED", "WAITING", "WAITING", "SUCCEEDED", "SUCCEEDED"]
    assert "pay ended FAILED" in _failure(run)
    assert "behind step 1, pay, which failed" in shop.app.why([*run.steps()][3].id)
    shop.closed = False
    assert run.retry()
    shop.work()
    assert run.result(0) == ["receipt 1", 2]
    assert (shop.ran.count("unlock"), shop.ran.count("alert")) == (1, 1)


def final_step_waits_for_the_running_part_but_not_for_other_branches(kit: Kit) -> None:
    """A step is blocked only when all its dependencies are decided, regardless of other branches (§13)."""
    shop = _Shop(kit)
    shop.closed = True
    merged = shop.note.step([shop.pay.step({"order": 1}), shop.size.using(delay=10).step("ab")])
    unrelated = shop.size.using(delay=86400).step("a")
    run = shop.app.start(merged, unrelated, shop.note.using(after=ended(merged)).step("unlock"))
    shop.work()
    recover_workflows(kit.store)
    assert shop.work() == []
    kit.advance(10)
    assert shop.work() == ["size"]
    kit.advance(51)
    recover_workflows(kit.store)
    assert shop.work() == ["note"]
    assert shop.ran[-1] == "unlock"
    assert run.state() is TaskState.WAITING


def failure_makes_maintenance_check_for_a_final_step(kit: Kit) -> None:
    """While another branch runs, the next maintenance starts the step behind a blocked or skipped one (§13)."""
    shop = _Shop(kit)
    for shop.closed in (True, False, False):
        paid = shop.pay.step({"order": 1})
        never = shop.note.step(paid) if shop.closed else shop.note.using(after=failed(paid)).step()
        shop.app.start(shop.size.using(delay=86400).step("a"), shop.note.using(after=ended(never)).step("unlock"))
        assert shop.work() == ["pay"]
        recover_workflows(kit.store)
        assert shop.work() == ["note"]
        assert shop.ran[-1] == "unlock"


def skipped_step_has_ended_but_not_failed(kit: Kit) -> None:
    """A step for a failure that did not happen satisfies ``ended``, but not ``failed`` (§13)."""
    shop = _Shop(kit)
    paid = shop.pay.step({"order": 1})
    refund = shop.note.using(after=failed(paid)).step("refund")
    alert = shop.note.using(after=failed(refund)).step("alert")
    run = shop.app.start(paid, shop.note.using(after=ended(paid, refund, alert)).step("done"))
    shop.work()
    assert run.result(0) == "receipt 1"
    assert shop.ran == [{"order": 1}, "done"]
    assert _states(run) == ["SUCCEEDED", "CANCELLED", "CANCELLED", "SUCCEEDED"]


def chain_of_skipped_steps_is_read_in_parts(kit: Kit) -> None:
    """A chain that skips or blocks a step in every link runs in order, without reading all stages for each (§13)."""
    shop = _Shop(kit)
    shop.closed = True
    after: Any = None
    for link in range(8):
        first = shop.note.using(after=after).step(link)
        never = shop.note.using(after=failed(first)).step("never") if link % 2 else shop.note.step(shop.pay.step(first))
        after = ended(first, never)
    run = shop.app.start(shop.note.using(after=after).step(8))
    store: Any = kit.store
    stages, reads = store.stages, []
    store.stages = lambda workflow: reads.append(workflow) or stages(workflow)  # type: ignore[func-returns-value]
    shop.work()
    del store.stages
    assert (run.result(0), shop.ran, len(reads)) == (8, [*range(9)], 2)


def optional_steps_give_partial_results(kit: Kit) -> None:
    """``optional(step)`` is None where the step has failed or is blocked, in arguments and in the value (§13)."""
    shop = _Shop(kit)
    shop.closed = True
    paid = shop.pay.step({"order": 1})
    parts = [optional(step) for step in (shop.size.step("ab"), paid, shop.note.step(paid))]
    run = shop.app.start({"merged": shop.note.step(value=parts), "mixed": [shop.size.step("abc"), optional(paid)]})
    shop.work()
    assert run.result(0) == {"merged": [2, None, None], "mixed": [3, None]}


def empty_groups_finish_immediately(kit: Kit) -> None:
    """An empty list of steps is accepted wherever a list of steps is, and there is nothing to wait for (§13)."""
    shop = _Shop(kit)
    none: list[int] = []
    values: list[Any] = [none, {"pages": none, "day": 1}, shop.add_up.step(none)]
    values += [shop.note.using(after=after).step(1) for after in (none, ended(*none), ended(none))]
    runs = [shop.app.start(value, none, queue="q", key=str(at)) for at, value in enumerate(values)]
    shop.work()
    assert [run.result(0) for run in runs] == [[], {"pages": [], "day": 1}, 0, 1, 1, 1]
    assert shop.app.start(none, none, queue="q", key="0").duplicate


# ── deadlocks ──


def deadlock_of_ordered_partitions_fails_one_task(kit: Kit) -> None:
    """A deadlock between ordered partitions is reported, and the newest task in the cycle fails (§13)."""
    shop = _Shop(kit)
    runs = [shop.transfer.enqueue(*accounts) for accounts in ("ab", "bc", "ca")]
    behind = shop.note.using(ordered_by="a").enqueue("later")
    assert shop.work() == ["transfer"] * 3
    shop.note.using(ordered_by="b", priority=5).enqueue("urgent")
    for stuck in (*runs, behind):
        assert all(word in shop.app.why(stuck.id) for word in ("deadlock", "!a", "!b", "!c"))
    assert ["deadlock" in finding.text for finding in shop.app.doctor() if finding.check == "workflows"] == [True]
    kit.advance(61)
    recover_workflows(kit.store)
    shop.work()
    assert [run.state().value for run in (*runs, behind)] == ["SUCCEEDED", "SUCCEEDED", "FAILED", "SUCCEEDED"]
    assert "deadlock" in _failure(runs[2])
    assert runs[2].retry()
    shop.work()
    assert runs[2].result(0) == "credit a"
    assert shop.ran.count("credit a") == 1


def waiting_for_a_busy_partition_is_no_deadlock(kit: Kit) -> None:
    """A step queued behind another task that is awaiting steps is not treated as a deadlock (§13)."""
    shop = _Shop(kit)
    kit.store.pause_partition("q", "!c", True)
    runs = [shop.transfer.enqueue(*accounts) for accounts in ("ab", "bc")]
    shop.work()
    shop.recover_workflows()
    assert shop.work() == []
    assert runs[1].id in shop.app.why(runs[0].id)
    assert "!c is paused" in shop.app.why(runs[1].id)
    kit.store.pause_partition("q", "!c", False)
    shop.work()
    assert [run.result(0) for run in runs] == ["credit b", "credit c"]


# ── purging and deleting queues ──


def purge_starts_no_step(kit: Kit) -> None:
    """A purge also cancels the steps that it would start, in any queue and at any depth, and no others (§13)."""
    shop = _Shop(kit)
    kit.store.pause_queue("p", True)
    runs = []
    for root_queue, nested in (("p", False), ("q", False), ("q", True)):
        paid = shop.pages.step(1, 7) if nested else shop.pay.step({"order": 7})
        shipped = shop.note.step(paid)
        refunds = [shop.note.using(queue=queue, after=failed(paid)).step("refund") for queue in "pq"]
        unlock = shop.note.using(after=ended(shipped)).step("unlock")
        runs.append(shop.app.start(shipped, refunds, unlock, shop.note.using(delay=5).step("other"), queue=root_queue))
    shop.work()
    assert shop.app.queue("p").purge() == 7
    kit.store.pause_queue("p", False)
    kit.advance(5)
    shop.work()
    shop.recover_workflows()
    shop.work()
    assert shop.ran == ["other", "other"]
    assert [run.state().value for run in runs] == ["CANCELLED", "FAILED", "FAILED"]


def purge_of_a_partition_starts_no_step(kit: Kit) -> None:
    """A purge of one partition cancels the steps outside it that it would start (§13)."""
    shop = _Shop(kit)
    paid = shop.pay.using(ordered_by="x").step({"order": 7})
    shop.app.start(paid, shop.note.using(after=failed(paid)).step("refund"))
    assert shop.app.partition("p", "!x").purge() == 1
    assert shop.work() == ["taskmq.workflow"]


def results_that_a_workflow_needs_are_not_deleted(kit: Kit) -> None:
    """A queue cannot be deleted, and its results are not purged, until the workflows that need them are over (§13)."""
    shop = _Shop(kit)
    nested = shop.pages.step(1, 7)
    run = shop.app.start(shop.note.using(delay=5).step([shop.pay.step({"order": 1}), nested]))
    shop.work()
    assert shop.app.tasks(queue="p").purge_all() == 0
    message = "the queue was deleted"
    try:
        shop.app.queue("p").delete()
    except InvalidArgument as error:
        message = str(error)
    assert run.id in message
    kit.advance(5)
    shop.work()
    assert run.result(0) == ["receipt 1", "receipt 7"]
    shop.app.queue("p").delete()
    assert [*shop.app.tasks(queue="p")] == []


# ── steps that a handler returned ──


def steps_that_a_handler_returns_make_its_result(kit: Kit) -> None:
    """A handler can return steps, also in lists, tuples and dicts; their results form the task's result (§13)."""
    shop = _Shop(kit)
    plain = shop.sizes.enqueue("a bb")
    assert shop.work(1) == ["sizes"]
    assert plain.state() is TaskState.WAITING
    assert shop.work() == ["size", "size", "sizes"]
    assert plain.result(0) == {"all": [1, 2], "first": [1, "a bb"]}
    run = shop.app.start(shop.note.step(shop.sizes.step("ccc")))
    shop.work()
    assert run.result(0) == {"all": [3], "first": [3, "ccc"]}


def steps_that_nobody_waits_for_are_deleted(kit: Kit) -> None:
    """Returned steps never run if the worker dies after storing them but before their task awaits them (§13)."""
    shop = _Shop(kit)
    task = shop.note.enqueue("x")
    (delivery,) = kit.store.claim(Claim(queues=["q"], limit=1, worker="dies")).deliveries
    workflow = "0192f3c41a2b8abc9def012345"
    for piece in Plan([shop.size.step("a")]).pieces(workflow, delivery.id, gated=True):
        _workflows(kit).start_steps(piece)
    shop.recover_workflows()
    assert shop.work() == ["note"]
    assert task.state() is TaskState.SUCCEEDED
    shop.recover_workflows()
    assert [*shop.app.tasks(handler="size")] == []
    assert _workflows(kit).stages(workflow) == []


# ── finishing a workflow ──


def workflow_that_is_cancelled_runs_nothing_more(kit: Kit) -> None:
    """Cancellation goes from the last step to the first, so it releases no dependent step (§13)."""
    shop = _Shop(kit)
    run = shop.app.start(shop.note.using(after=ended(shop.size.step("a"))).step())
    store: Any = kit.store
    cancel = store.cancel

    def cancel_and_work(task_ids: Sequence[str]) -> list[TaskState | None]:
        states: list[TaskState | None] = cancel(task_ids)
        assert run.id in task_ids or shop.work() == []
        return states

    store.cancel = cancel_and_work
    run.cancel()
    del store.cancel
    assert _states(run) == ["CANCELLED"] * 2


def workflow_whose_cancel_broke_off_is_finished(kit: Kit) -> None:
    """If only the root was cancelled, maintenance cancels the steps (§13)."""
    shop = _Shop(kit)
    run = shop.app.start(shop.note.using(after=ended(shop.size.step("a"))).step())
    kit.store.cancel([run.id])
    recover_workflows(kit.store)
    assert _states(run) == ["CANCELLED"] * 2
    assert shop.work() == []


def steps_that_a_handler_returned_are_cancelled_with_its_task(kit: Kit) -> None:
    """Cancellation also applies to steps that a step's handler returned (§13)."""
    shop = _Shop(kit)
    run = shop.app.start(shop.note.step(shop.sizes.step("a bb")))
    assert shop.work(1) == ["sizes"]
    run.cancel()
    assert shop.work() == []
    assert {task.state for task in shop.app.tasks()} == {TaskState.CANCELLED}
    plain = shop.sizes.enqueue("a bb")
    assert shop.work(1) == ["sizes"]
    plain.cancel()
    assert shop.work() == []


def workflow_is_over_at_its_deadline(kit: Kit) -> None:
    """After the root's deadline, maintenance cancels the steps that have not run (§13)."""
    shop = _Shop(kit)
    run = shop.app.start(shop.note.step(shop.size.using(delay=100).step("a")), deadline=10)
    kit.advance(11)
    while kit.store.maintain(Maintain()).more:
        pass
    assert run.state() is TaskState.EXPIRED
    recover_workflows(kit.store)
    assert _states(run) == ["CANCELLED"] * 2


def no_step_starts_after_the_deadline(kit: Kit) -> None:
    """Once a root, or a task that has returned steps, has expired, no step starts even without maintenance (§13)."""
    shop = _Shop(kit)
    chain = shop.note.using(after=ended(shop.size.step("a"))).step()
    runs = [
        shop.app.start([chain, shop.note.step("free"), shop.pages.step(1, 7)], deadline=10),
        shop.pages.using(deadline=10).enqueue(1, 7),
    ]
    kit.store.pause_queue("p", True)
    shop.work(1)
    kit.advance(11)
    kit.store.pause_queue("p", False)
    shop.work()
    runs.append(shop.app.start(shop.pages.step(2, 7), deadline=10))
    runs.append(shop.pages.using(deadline=10).enqueue(2, 7))
    assert shop.work(4) == ["pages"] * 4
    kit.advance(11)
    shop.work()
    assert shop.ran == []
    assert {run.state() for run in runs} == {TaskState.EXPIRED}


def workflow_keeps_its_steps_as_long_as_itself(kit: Kit) -> None:
    """Step records are kept for the root's retention period and are deleted with the root (§13)."""
    shop = _Shop(kit)
    run = shop.app.start(shop.note.step(shop.size.step("a")), retention=30 * 3600)
    shop.work()
    workflow = run.id[:26]
    for _ in range(29):
        shop.recover_workflows()
    assert run.result(0) == 1
    assert _states(run) == ["SUCCEEDED"] * 2
    shop.recover_workflows()
    shop.recover_workflows()
    assert [*shop.app.tasks()] == []
    assert _workflows(kit).stages(workflow) == []


# ── starting a workflow ──


def workflow_of_one_key_starts_once(kit: Kit) -> None:
    """Repeating a start with the same key returns the same workflow, whose steps run once (§13)."""
    shop = _Shop(kit)
    first, second = (shop.app.start(shop.pay.step(shop.fetch.step(7)), key="k") for _ in range(2))
    assert (second.id, second.duplicate, first.duplicate) == (first.id, True, False)
    assert shop.work() == ["fetch", "pay", "taskmq.workflow"]


def workflow_whose_start_broke_off_is_completed(kit: Kit) -> None:
    """A large workflow is stored in parts; repeating an interrupted start completes it (§13)."""
    shop = _Shop(kit)
    store: Any = kit.store
    start, starts = store.start_steps, []

    def start_once(params: Any, connection: Any = None) -> Any:
        starts.append(params)
        if len(starts) > 1:
            raise InterruptedError
        return start(params, connection)

    def start_all() -> Handle[int]:
        return shop.app.start(shop.add_up.step([shop.size.step("ab") for _ in range(ENQUEUE_BATCH)]), key="k")

    store.start_steps = start_once
    try:
        start_all()
    except InterruptedError:
        pass
    finally:
        del store.start_steps
    assert _finish_all(kit)[-1] == "size"
    run = start_all()
    assert run.duplicate
    assert _finish_all(kit) == ["size", "sum", "taskmq.workflow"]
    assert len(_states(run)) == ENQUEUE_BATCH + 1


def workflow_whose_start_broke_off_fails_visibly(kit: Kit) -> None:
    """Maintenance fails a half-stored workflow; the same call with its key still completes it (§13)."""
    shop = _Shop(kit)
    store: Any = kit.store
    start = store.start_steps

    def start_some(params: Any, connection: Any = None) -> Any:
        start(
            replace(params, messages=[message for message in params.messages if message.handler != "size"]), connection
        )
        raise InterruptedError

    def start_all() -> Handle[Any]:
        return shop.app.start(shop.note.using(after=ended(shop.note.step(shop.size.step("a")))).step(), key="k")

    store.start_steps = start_some
    with suppress(InterruptedError):
        start_all()
    del store.start_steps
    (root,) = shop.app.tasks(handler="taskmq.workflow")
    assert "has not stored all steps" in shop.app.why(root.id)
    shop.recover_workflows()
    assert shop.work() == ["taskmq.workflow"]
    assert "app.start was interrupted" in _failure(shop.app.handle(root.id))
    run = start_all()
    shop.work()
    assert (run.id, run.state(), shop.ran) == (root.id, TaskState.SUCCEEDED, [1, None])


def _finish_all(kit: Kit) -> list[str]:
    """Acknowledge all claimable tasks in batches without running them, and return their handler names."""
    done: list[str] = []
    while True:
        claimed = kit.store.claim(Claim(queues=["q"], limit=250, worker="w"))
        if not claimed.deliveries and not claimed.more:
            return done
        done += (delivery.handler for delivery in claimed.deliveries)
        kit.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in claimed.deliveries]))


def workflow_with_too_many_followers_of_one_step_is_refused(kit: Kit) -> None:
    """A workflow with over 1,000 different steps depending on one step is rejected, and nothing is stored (§13)."""
    shop = _Shop(kit)
    first = shop.fetch.step(1)
    many = [shop.note.step(shop.pay.step(first)) for _ in range(1001)]
    try:
        shop.app.start(many)
    except InvalidArgument:
        assert [*shop.app.tasks()] == []
    else:
        raise AssertionError("the workflow was started instead of being rejected")


def workflow_that_was_accepted_never_meets_a_full_queue(kit: Kit) -> None:
    """All steps count towards max_queued from the start, including those that are WAITING (§13)."""
    shop = _Shop(kit)
    kit.configure(max_queued=4)
    kit.configure("p", max_queued=1)
    run = shop.app.start(shop.note.step(shop.pay.step(shop.fetch.step(7))))
    for send in (shop.size.using(queue="p"), shop.note.using(queue="p")):
        try:
            send.enqueue("x")
        except QueueFull:
            continue
        raise AssertionError("a queue accepted more tasks than its max_queued")
    shop.work()
    assert run.result(0) == "receipt 7"


def _workflows(kit: Kit) -> Store:
    return kit.store
