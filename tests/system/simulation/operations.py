"""Fail the n-th store call of an operation, for every n. Random timing seldom hits the moment between two calls."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from random import Random

from tests.system.simulation.features import apply_features, are_compatible
from tests.system.simulation.history import TaskSpec
from tests.system.simulation.network import FAULT_KINDS, CallFault
from tests.system.simulation.scenario import Scenario
from tests.system.simulation.seeds import Result

WORKER = "worker-0"
WORKER_CALL_COUNT = 45
"""A worker never stops calling the store. Its start and the tasks below take fewer calls than this."""


@dataclass(frozen=True)
class Operation:
    label: str
    """The label under which ``operators.py`` makes the calls, or the process that makes them."""
    tasks: tuple[str, ...]
    """The features of each task, joined by ``+``."""
    seconds: float = 0.1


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
    "worker-order": Operation(WORKER, ("OrderedPartition", "OrderedPartition+Retries", "OrderedPartition+Batch")),
    "worker-last-attempt": Operation(WORKER, ("SingleAttempt", "SingleAttempt+Async", "ConcurrencyLimit+Progress")),
    "worker-long-task": Operation(WORKER, ("Checkpoints+Cursor+Stream", "Async+Checkpoints+Messages")),
    "worker-children": Operation(WORKER, ("Child", "Child+Replay")),
    "worker-workflow": Operation(WORKER, ("Workflow+ReturnedSteps",)),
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


def fail_each_call(
    prefix: str, only_call: str | None, store: str, run: Callable[[Scenario], Result]
) -> Iterator[tuple[str, Result]]:
    """Run the operations whose names have this prefix, and yield the arguments that repeat each run with its result."""
    for name, operation in OPERATIONS.items():
        if prefix != "all" and not name.startswith(prefix):
            continue
        for kind in FAULT_KINDS:
            for number in range(1, WORKER_CALL_COUNT + 1) if operation.label == WORKER else count(1):
                if only_call is not None and only_call != f"{number}:{kind}":
                    if number > WORKER_CALL_COUNT:
                        break
                    continue
                result = run(scenario_of(operation, CallFault(operation.label, number, kind), store))
                yield f"--operation {name} --call {number}:{kind}", result
                if result.failed_call is None:
                    assert number > 1, f"the operation {name} makes no store call"
                    break
