"""Mutants of workflows: step readiness, results, starting and finishing."""

from collections.abc import Iterable
from typing import Any

import msgspec
import pytest

from taskmq._jobs.endings import conclusion, start_check
from taskmq._jobs.endings import reactions as endings
from taskmq._jobs.endings import workflow_purges as purge
from taskmq._jobs.endings import workflow_recovery as recovery
from taskmq._jobs.workflows import blockers, builder
from taskmq._jobs.workflows import runtime as workflow
from taskmq._jobs.workflows.plan import Plan
from taskmq._model.durations import Moment
from taskmq._rules import workflow as policy
from taskmq._rules.workflow import Ledger, Stage
from taskmq._stores.base import Enqueue, Receipt, Start
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq._worker.execution import workflows as worker
from taskmq.outcome import Ack
from tests.stores.conformance.mutants import mutant, wrap

# ── whose turn it is ──


@mutant("workflows")
def step_runs_behind_the_first_end(patch: pytest.MonkeyPatch) -> None:
    def end(original: Any, ledger: Ledger, number: int, good: bool) -> list[Stage]:
        for _, first in ledger.stage_of(number).opens:
            ledger.stage_of(first).waits = min(1, ledger.stage_of(first).waits)
        turns: list[Stage] = original(ledger, number, good)
        return turns

    wrap(patch, Ledger, "end", end)


@mutant("workflows")
def step_runs_whatever_has_become_of_others(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "fulfils", lambda when, good: True)


@mutant("workflows")
def step_of_a_failure_runs_in_any_case(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(policy, "fulfils", lambda when, good: when != "ok" or good)


def _steps_without(patch: pytest.MonkeyPatch, **times: Moment | None) -> None:
    def start(original: Any, store: Any, params: Start, connection: Any = None) -> list[Receipt]:
        messages = [
            message if message.run_after is None else msgspec.structs.replace(message, **times)
            for message in params.messages
        ]
        receipts: list[Receipt] = original(store, msgspec.structs.replace(params, messages=messages), connection)
        return receipts

    wrap(patch, MemoryStore, "start_steps", start)


@mutant("workflows")
def step_never_expires(patch: pytest.MonkeyPatch) -> None:
    _steps_without(patch, expires=None)


@mutant("workflows")
def replay_counts_as_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ledger, "revive", lambda ledger, number: None)


# ── results and roots ──


@mutant("steps")
def results_are_not_filled_in(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(worker, "fill", lambda value, *_: value)


@mutant("steps")
def workflow_succeeds_whatever_its_steps_did(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(worker, "conclude", lambda *_: Ack())


@mutant("workflows")
def root_is_due_with_the_first_end(patch: pytest.MonkeyPatch) -> None:
    def end(original: Any, ledger: Ledger, number: int, good: bool) -> list[Stage]:
        turns: list[Stage] = original(ledger, number, good)
        ledger.root.waits = 0
        return turns

    wrap(patch, Ledger, "end", end)


@mutant("steps")
def workflow_leaves_what_was_not_needed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(conclusion, "cancel_waiting_steps", lambda *_: None)


@mutant("steps")
def workflow_never_runs_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(conclusion, "replays_of", lambda store, delivery: 0)


# ── steps that a handler returned ──


@mutant("steps")
def steps_of_dead_workers_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recovery, "_is_orphaned", lambda root, name: False)


# ── how it ends ──


@mutant("steps")
def cancel_begins_with_the_first_step(patch: pytest.MonkeyPatch) -> None:
    def cancel(store: Any, steps: dict[str, Iterable[int]]) -> list[Any]:
        for name, numbers in steps.items():
            for number in numbers:
                store.cancel([workflow.step_id(name, number)])
        return []

    patch.setattr(endings, "_cancel_steps", cancel)


@mutant("steps")
def cancel_that_broke_off_stays_so(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recovery, "recover_workflows", lambda store: None)
    patch.setattr("tests.stores.scenarios.steps.recover_workflows", lambda store: None)


@mutant("steps")
def steps_are_deleted_before_their_workflow(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(builder, "STEP_RETENTION", 24 * 3600 * 1_000_000)


@mutant("steps")
def steps_are_never_deleted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(recovery, "_delete", lambda *_: None)


# ── how it begins ──


@mutant("workflows")
def start_stores_steps_of_a_taken_key(patch: pytest.MonkeyPatch) -> None:
    def start(original: Any, store: Any, params: Start, connection: Any = None) -> list[Receipt]:
        receipts: list[Receipt] = original(store, params, connection)
        if receipts[0].duplicate:
            store.enqueue(Enqueue(messages=params.messages[1:]))
        return receipts

    wrap(patch, MemoryStore, "start_steps", start)


@mutant("steps")
def start_that_broke_off_stays_so(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Plan, "_complete", lambda plan, store, name, headers: None)


@mutant("steps")
def step_has_any_number_of_followers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("taskmq._jobs.workflows.plan.MAX_FOLLOWERS", 10**9)


# ── steps that cannot run ──


@mutant("steps")
def step_behind_a_blocked_one_never_runs(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(blockers, "review", lambda *_: policy.Review([], pending=False))


@mutant("steps")
def failure_is_not_reviewed_while_other_steps_run(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ledger, "blocks", lambda ledger, number, good: False)


@mutant("steps")
def step_starts_after_its_workflow_has_expired(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(start_check, "find_obstacle", lambda *arguments: None)


@mutant("steps")
def purge_starts_steps(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(purge, "triggered_by", lambda stages, firsts: [])
