"""Workflows that are very deep or long, or that a failing Redis Cluster has interrupted."""

import logging
import re
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskmq import TaskState, TransportUnavailable
from taskmq._jobs.workflows.blockers import WorkflowView
from taskmq._model.ids import workflow_of
from taskmq._worker.services.blocked_queues import BlockedQueueLog
from taskmq.cli.workflow import _rows
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit
from tests.stores.scenarios.steps import _Shop

DEPTH = 120


@pytest.fixture
def shallow_stack() -> Iterator[None]:
    """Leave fewer stack frames than ``DEPTH``."""
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(len(traceback.extract_stack()) + DEPTH - 10)
    yield
    sys.setrecursionlimit(limit)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[_Shop]:
    with Kit(STORES["memory"], tmp_path) as kit:
        yield _Shop(kit)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[_Shop]:
    with Kit(STORES["redis-cluster"], tmp_path) as kit:
        yield _Shop(kit)


def findings(shop: _Shop) -> list[str]:
    return [finding.text for finding in shop.app.doctor() if finding.check == "workflows"]


@pytest.mark.usefixtures("shallow_stack")
def test_deeply_nested_steps_can_be_read_cancelled_and_blamed(shop: _Shop) -> None:
    """Results, cancels, failures and why do not recurse, and the error does not grow with the depth."""
    succeeds = shop.pages.enqueue(DEPTH)
    shop.work(3 * DEPTH)
    assert succeeds.result(0) == "last"
    shop.closed = True
    fails = shop.pages.enqueue(DEPTH, 7)
    shop.work(3 * DEPTH)
    assert fails.info().error == "pay ended FAILED: max_attempts: ValueError: the bank is closed"
    cancelled = shop.pages.enqueue(DEPTH)
    shop.work(DEPTH)
    assert re.match(r"it waits for \d+ of \d+ steps?", shop.app.why(cancelled.id))
    cancelled.cancel()
    assert shop.work() == []


def test_failed_chain_is_blamed_and_shown_in_linear_work(shop: _Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Failing a chain reads a few tasks however long it is, and showing it reads each task a few times."""
    shop.closed = True
    last: Any = shop.pay.step({"order": 1})
    for _ in range(2000):
        last = shop.note.step(last)
    run = shop.app.start(last)
    store: Any = shop.kit.store
    get, stages, reads = store.get, store.stages, []
    monkeypatch.setattr(store, "get", lambda ids: reads.extend(ids) or get(ids))  # type: ignore[func-returns-value]
    monkeypatch.setattr(store, "stages", lambda name: reads.extend([name] * 1000) or stages(name))  # type: ignore[func-returns-value]
    shop.work()
    assert len(reads) < 1100
    assert "pay ended FAILED" in (run.info().error or "")
    view = WorkflowView(store, workflow_of(run.id))
    rows = [row for stage in view.stages[1:] for row in _rows(store, view, stage)]
    assert "behind step 1, pay, which failed" in rows[-1][-1]
    assert len(reads) < 7000


def test_failed_workflow_is_named_until_it_is_cancelled(shop: _Shop, caplog: pytest.LogCaptureFixture) -> None:
    """The log and doctor name a failed workflow whose steps wait, and why works after the dead step is deleted."""
    shop.closed = True
    run = shop.app.start(shop.note.step(shop.pay.step({"order": 1})))
    shop.work()
    assert f"workflow {run.id} has failed, and 1 step stays WAITING: pay ended FAILED" in caplog.text
    assert [run.id in text and "pay ended FAILED" in text for text in findings(shop)] == [True]
    waiting = [*run.steps()][1]
    assert shop.app.tasks(queue="p").purge_all() == 1
    assert "step 1, whose record is missing" in shop.app.why(waiting.id)
    run.cancel()
    assert findings(shop) == []


def test_held_partition_and_missing_worker_are_logged_once(shop: _Shop, caplog: pytest.LogCaptureFixture) -> None:
    """A held partition is logged at the first check, a queue without a worker at the second, and neither again."""
    kit = shop.kit
    kit.configure(on_dead="hold")
    kit.enqueue("dead", "behind", partition="!x")
    kit.claim()
    kit.die("dead")
    blocked, logged = BlockedQueueLog(), []
    for _ in range(3):
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            blocked.check(kit.store)
        logged.append([message.split(",")[0] for message in caplog.messages])
    assert logged == [["order !x of queue q is stopped at a failed task"], ["1 task waits in queue q"], []]


def start_in_two_queues(shop: _Shop, **options: Any) -> Any:
    return shop.app.start(shop.note.step([shop.pay.step({"order": 1}), shop.size.step("ab")]), **options)


def fail(*_: object) -> None:
    raise TransportUnavailable("the master is down")


@pytest.mark.parametrize("broken", ["enqueue", "_unblock"])
def test_interrupted_cluster_start_runs_nothing_and_fails(
    cluster: _Shop, monkeypatch: pytest.MonkeyPatch, broken: str
) -> None:
    """If a master fails before the steps are released, none runs, and the workflow fails visibly."""
    store: Any = cluster.kit.store
    enqueue = store.enqueue

    def enqueue_without_p(params: Any) -> Any:
        receipts = enqueue(type(params)(messages=[enqueued for enqueued in params.messages if enqueued.queue != "p"]))
        return receipts if len(receipts) == len(params.messages) else fail()

    with monkeypatch.context() as patch, pytest.raises(TransportUnavailable):  # noqa: PT012
        patch.setattr(store, broken, enqueue_without_p if broken == "enqueue" else fail)
        start_in_two_queues(cluster, key="k")
    (root,) = cluster.app.tasks(handler="taskmq.workflow")
    assert cluster.work() == []
    cluster.kit.advance(61)
    assert [root.id in text for text in findings(cluster)] == [True]
    cluster.recover_workflows()
    assert cluster.work() == ["taskmq.workflow"]
    assert (cluster.app.get(root.id).state, cluster.app.get(root.id).reason) == (TaskState.FAILED, "start")
    run = start_in_two_queues(cluster, key="k")
    cluster.work()
    assert (run.id, run.result(0)) == (root.id, ["receipt 1", 2])
    assert cluster.ran.count({"order": 1}) == 1


def test_cluster_start_completes_once_its_steps_are_released(cluster: _Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a master fails after the release was recorded, the start succeeds and maintenance opens the steps."""
    with monkeypatch.context() as patch:
        patch.setattr(cluster.kit.store, "_advance", fail)
        run = start_in_two_queues(cluster)
    cluster.recover_workflows()
    cluster.work()
    assert run.result(0) == ["receipt 1", 2]


def test_workflow_with_an_uncounted_end_finishes(cluster: _Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Earlier releases could lose the end of a step on a cluster. Doctor names such a workflow, and it continues."""
    run = start_in_two_queues(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.kit.store, "_take", lambda notes: None)
        assert len(cluster.work(1)) == 1
        cluster.kit.maintain()
    assert len(cluster.work()) == 1
    cluster.kit.advance(61)
    assert findings(cluster) == [f"workflow {run.id} is unfinished, but none of its steps can run"]
    for _ in range(2):
        cluster.recover_workflows()
        cluster.work()
    assert run.result(0) == ["receipt 1", 2]
