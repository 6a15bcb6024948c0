"""Fail the n-th store call of an operation, for every n. Random timing seldom hits the moment between two calls."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import count, islice
from random import Random

from tests.system.simulation.features import apply_features, are_compatible
from tests.system.simulation.history import TaskSpec
from tests.system.simulation.network import FAULT_KINDS, CallFault
from tests.system.simulation.scenario import Scenario
from tests.system.simulation.seeds import Result

WORKER = "worker-0"


@dataclass(frozen=True)
class Operation:
    label: str
    """The label under which ``operators.py`` makes the calls, or the process that makes them."""
    tasks: tuple[str, ...]
    """The features of each task, joined by ``+``."""
    seconds: float = 0.1
    call_count: int | None = None
    """How many calls fail in turn. A worker needs this limit, because it never stops calling the store."""
    counts_routine_calls: bool = True
    """See ``CallFault``."""


def worker_operation(call_count: int, *tasks: str) -> Operation:
    """Return an operation that fails only the calls for these tasks, and not those of the worker's start and timers."""
    return Operation(WORKER, tasks, call_count=call_count, counts_routine_calls=False)


OPERATIONS = {
    "enqueue": Operation("enqueue", ("IdempotencyKey", "OrderedPartition", "OrderedPartition", "Debouncing")),
    "start-workflow": Operation("start", ("Workflow", "Workflow")),  # a producer may die before it stores one
    # A task that is not cancelled, or has no schedule, shows that the worker would have started the other one.
    "create-schedule": Operation("schedule", ("Schedule", "Delay")),
    "cancel-task": Operation("cancel", ("Async+Cancellation",), seconds=14),
    "cancel-parent": Operation("cancel", ("Child+Delay+Cancellation", "Child+Delay")),
    "cancel-workflow": Operation("cancel", ("Workflow+Delay+Cancellation", "Workflow+Delay")),
    "cancel-returned-steps": Operation("cancel", ("ReturnedSteps+Delay+Cancellation", "ReturnedSteps+Delay")),
    "retry-task": Operation("retry", ("Replay+Checkpoints",)),
    "retry-step": Operation("retry", ("Workflow+Replay",)),
    "send": Operation("send", ("Messages",)),
    "post": Operation("post", ("Topics",)),
    "erase": Operation("erase", ("Workflow+Erasing",)),
    "worker-order": worker_operation(21, "OrderedPartition", "OrderedPartition+Retries", "OrderedPartition+Batch"),
    "worker-long-task": worker_operation(21, "Checkpoints+Cursor+Stream", "Async+Checkpoints+Messages"),
    "worker-children": worker_operation(30, "Child", "Child+Replay"),
    "worker-workflow": worker_operation(23, "Workflow+ReturnedSteps"),
    # This one also fails the calls of the worker's start, and of its timers in the first three seconds.
    "worker-last-attempt": Operation(
        WORKER, ("SingleAttempt", "SingleAttempt+Async", "ConcurrencyLimit+Progress"), call_count=45
    ),
}


def scenario_of(operation: Operation, fault: CallFault, store: str) -> Scenario:
    random, tasks = Random(0), []
    for number, features in enumerate(operation.tasks):
        assert are_compatible(features.split("+"), store), features
        spec = apply_features(TaskSpec(f"task-{number:02}", operation.seconds), features.split("+"), random)
        if "delay" in spec.options:
            spec.options["delay"] = 8
        tasks.append((0.01, spec))
    return Scenario(0, tasks=tasks, pools=("threads",), prefetches=("auto",), cancel_delay=1.0, fault=fault)


def _call_numbers(operation: Operation, kind: str, only_call: str | None) -> Iterable[int]:
    """Return the numbers of the calls that get this kind of fault. ``only_call`` selects one, as in ``5:lost``."""
    if only_call is None:
        return islice(count(1), operation.call_count)
    only_number, only_kind = only_call.split(":")
    return [int(only_number)] if only_kind == kind else []


def fail_each_call(
    prefix: str, only_call: str | None, store: str, run: Callable[[Scenario], Result]
) -> Iterator[tuple[str, Result]]:
    """Run the operations whose names have this prefix, and yield the arguments that repeat each run with its result."""
    for name, operation in OPERATIONS.items():
        if prefix != "all" and not name.startswith(prefix):
            continue
        for kind in FAULT_KINDS:
            for number in _call_numbers(operation, kind, only_call):
                fault = CallFault(operation.label, number, kind, operation.counts_routine_calls)
                result = run(scenario_of(operation, fault, store))
                yield f"--operation {name} --call {number}:{kind}", result
                if result.failed_call is None:
                    assert number > 1, f"the operation {name} makes no store call"
                    break
