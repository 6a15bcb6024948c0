"""Workflows in the memory store. The operation that finishes a step also makes the dependent steps due.

``policy/workflow.py`` explains steps, stages and the root, which has the number 0. A workflow's *ledger* holds the
counters of its stages. A waiting step's timestamps are offsets from the placeholder ``UNKNOWN``. To *open* the step is
to make them offsets from the current time.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy

from taskmq._utils.ids import is_step, number_of, step_id, workflow_of
from taskmq.policy.workflow import Ledger, Stage, next_review
from taskmq.state import UNKNOWN
from taskmq.transport.memory.core import MemoryCore
from taskmq.transport.memory.records import TaskRecord


class MemoryWorkflows(MemoryCore):
    """``Workflows`` with one ledger for each workflow. ``start_steps`` is in transport.py."""

    def stages(self, workflow: str) -> list[Stage]:
        with self._lock:
            self._now()
            return [copy(stage) for stage in self._ledgers[workflow].stages] if workflow in self._ledgers else []

    def add_stages(self, workflow: str, stages: Sequence[Stage]) -> None:
        with self._lock:
            self._review_times.setdefault(workflow, next_review(workflow, self._now()))
            self._ledgers.setdefault(workflow, Ledger()).add(stages)

    def release_first_steps(self, workflow: str) -> None:
        with self._lock:
            self._release_returned_steps(workflow, self._now())
            self._work.notify_all()

    def open_steps(self, workflow: str) -> bool:
        """Return False, because an operation on this store cannot be left half done by a crash."""
        return False

    def stale_workflows(self, limit: int) -> list[str]:
        with self._lock:
            now = self._now()
            stale = [workflow for workflow, at in self._review_times.items() if at <= now][:limit]
            self._review_times.update({workflow: next_review(workflow, now) for workflow in stale})
            return stale

    def forget_workflow(self, workflow: str) -> None:
        with self._lock:
            self._now()
            self._ledgers.pop(workflow, None)
            self._review_times.pop(workflow, None)

    def has_workflows(self) -> bool:
        with self._lock:
            return bool(self._ledgers)

    def stages_between(self, workflow: str, first: int, last: int) -> list[Stage]:
        with self._lock:
            self._now()
            ledger = self._ledgers.get(workflow)
            return [] if ledger is None else [copy(stage) for stage in (ledger.root, *ledger.between(first, last))]

    def unblock_stages(self, workflow: str, firsts: Sequence[int]) -> None:
        with self._lock:
            now = self._now()
            for stage in self._ledgers[workflow].unblock(firsts) if workflow in self._ledgers else ():
                self._open_all(workflow, stage.first, stage.last, now)
            self._work.notify_all()

    def wake_root(self, workflow: str) -> None:
        with self._lock:
            now = self._now()
            if workflow in self._ledgers:
                self._open(self._ledgers[workflow].root.root or "", now)
            self._work.notify_all()

    def check_workflow_in(self, workflow: str, delay: int) -> None:
        with self._lock:
            now = self._now()
            if workflow in self._review_times:
                self._review_times[workflow] = min(self._review_times[workflow], now + delay)

    # ── helpers for other operations ──

    def _count_ends(self, now: int) -> None:
        """Count the steps that the current operation finished, and release the steps that waited for them."""
        ends, self._ends = self._ends, []
        for task_id, succeeded in ends:
            workflow, number = workflow_of(task_id), number_of(task_id)
            ledger = self._ledgers.get(workflow)
            if ledger is None:
                continue
            if number == 0:
                self._review_times[workflow] = now  # maintenance handles the steps that outlive the root
                continue
            if ledger.blocks(number, succeeded):
                self._review_times[workflow] = now
            for stage in ledger.end(number, succeeded):
                self._open_all(workflow, stage.first, stage.last, now)
            if not ledger.root.waits:
                self._open(ledger.root.root or "", now)

    def _release_returned_steps(self, workflow: str, now: int) -> bool:
        """Release the steps that a handler returned, and return whether any of them can run."""
        ledger = self._ledgers.get(workflow)
        if ledger is None:
            return False
        self._open_all(workflow, 1, ledger.root.size, now)
        return ledger.root.waits > 0

    def _count_again(self, task: TaskRecord) -> None:
        """Update the ledger for a dead step that is requeued."""
        ledger = self._ledgers.get(workflow_of(task.id)) if is_step(task.id) else None
        if ledger is not None and number_of(task.id):
            ledger.revive(number_of(task.id))

    def _open_all(self, workflow: str, first: int, last: int, now: int) -> None:
        for number in range(first, last + 1):
            self._open(step_id(workflow, number), now)

    def _open(self, task_id: str, now: int) -> None:
        """Make a waiting step due after its own delay."""
        task = self._tasks.get(task_id)
        if task is None or task.location == task.ENDED or max(task.available_at, task.retry_at or 0) < UNKNOWN:
            return
        queue, partition = task.queue, task.partition
        if task.location != task.DUE:  # the task is in the ready list of an ordered partition that it blocks
            assert partition is not None
            task.retry_at = now
            queue.unblock(partition)
            queue.block(partition, now, task.seq)
            return
        queue.leave(task)
        if partition is not None:
            partition.retrying_or_parked += 1
        for name in ("available_at", "retry_at", "expires_at", "deadline_at"):
            time = getattr(task, name)
            if time is not None and time >= UNKNOWN:
                setattr(task, name, time - UNKNOWN + now)
        queue.wait_until(task, task.available_at if task.retry_at is None else task.retry_at)
