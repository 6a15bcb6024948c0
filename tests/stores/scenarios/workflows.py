"""Workflows: a step runs when its dependencies have finished, without polling."""

import multiprocessing
import random
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

import msgspec

from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, Returned, encode
from taskmq._model.ids import new_workflow, step_id
from taskmq._model.message import Message
from taskmq._model.queue import Rate
from taskmq._rules.workflow import Edge, Stage, When, arrange
from taskmq._stores.base import Claim, Maintain, Settle, Settlement, Start, Store
from taskmq.errors import IdempotencyConflict, QueueFull
from taskmq.outcome import Ack, Await, Dead
from taskmq.state import UNKNOWN, TaskState
from tests.stores.graphs import GraphModel, next_change, random_edges
from tests.stores.scenarios.claimers import TIMEOUT, answer, children, claim_and_settle, each_once, run_claimers
from tests.stores.scenarios.kit import LEASE, Kit, names, needs, us

UNKNOWN_TIME = Moment(UNKNOWN, relative=False)
Graph = Mapping[str, Sequence[tuple[When, str]]]
"""The dependencies of each step, by name. Steps without dependencies come first."""


def _workflow_store(kit: Kit) -> Store:
    return kit.store


class _Workflow:
    """A stored workflow whose steps are addressed by name. The root is named ``root``."""

    def __init__(self, kit: Kit, graph: Graph, *, gated: str | None = None, **options: Mapping[str, Any]) -> None:
        """Build the workflow.

        ``options`` maps step names to their message options. ``gated`` names a task that waits for the whole workflow
        in place of a root.
        """
        self.kit = kit
        self.id = new_workflow()
        numbers = {name: number for number, name in enumerate(graph, 1)}
        edges: list[tuple[Edge, ...]] = [
            tuple(sorted((when, numbers[parent]) for when, parent in parents)) for parents in graph.values()
        ]
        self.messages: list[Message] = []
        for name, number in numbers.items():
            step_options = dict(options.get(name, {}))
            if gated is not None or edges[number - 1]:
                step_options = {**step_options, "run_after": UNKNOWN_TIME} | _from_then(step_options)
            self.messages.append(kit.message(name, task_id=step_id(self.id, number), **step_options))
        root = kit.id(gated) if gated is not None else step_id(self.id, 0)
        self.stages: list[Stage] = arrange(edges, root)
        if gated is None:
            root_options = dict(options.get("root", {}))
            self.messages.insert(0, kit.message("root", task_id=root, run_after=UNKNOWN_TIME, **root_options))

    def start(self) -> _Workflow:
        receipts = _workflow_store(self.kit).start_steps(
            Start(workflow=self.id, messages=self.messages, stages=self.stages)
        )
        assert [receipt.id for receipt in receipts] == [message.id for message in self.messages]
        return self

    def wait_for(self, name: str, body: bytes = b"{}") -> None:
        """Settle the named task as if its handler had returned the steps."""
        assert self.kit.settle(name, Await(UNKNOWN, workflow=self.id, body=body))


def _from_then(options: dict[str, Any]) -> dict[str, Any]:
    """Remove ``delay`` from the options and return a ``run_after`` that counts from when the dependencies finish."""
    delay = options.pop("delay", 0)
    return {"run_after": Moment(UNKNOWN + round(delay * 1e6), relative=False)}


def _chain(*steps: str) -> Graph:
    when: When = "ok"
    return {name: [(when, before)] if before else [] for before, name in zip((None, *steps), steps, strict=False)}


# ── dependencies ──


def step_runs_when_all_that_it_waits_for_have_succeeded(kit: Kit) -> None:
    """A step can be claimed only after all its dependencies have succeeded (§13)."""
    _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a"), ("ok", "b")]}).start()
    assert kit.claim(5) == ["a", "b"]
    kit.ack("b")
    assert kit.claim(5) == []
    kit.ack("a")
    assert kit.claim(5) == ["c"]


def step_cannot_be_run_before_its_dependencies(kit: Kit) -> None:
    """Running a task now does not apply to a step that waits for other steps (§13)."""
    _Workflow(kit, _chain("a", "b")).start()
    if kit.store.facts.fairness:
        assert kit.store.end_delays([kit.id("b"), kit.id("root")]) == [False, False]
    assert kit.claim(5) == ["a"]


def step_after_the_end_of_others_runs_however_they_end(kit: Kit) -> None:
    """A step that only needs its dependencies to finish also runs after a failure or cancellation (§13)."""
    _Workflow(kit, {"a": [], "b": [], "c": [], "d": [("ended", name) for name in "abc"]}).start()
    assert kit.claim(2) == ["a", "b"]
    kit.ack("a")
    kit.die("b")
    assert kit.claim(0) == []
    kit.cancel("c")
    assert kit.claim(5) == ["d"]


def step_after_a_failure_runs_only_if_there_is_one(kit: Kit) -> None:
    """A step that depends on a failure runs if that dependency fails, and never if it succeeds (§13)."""
    _Workflow(kit, {"a": [], "b": [], "x": [("failed", "a")], "y": [("failed", "b")]}).start()
    assert kit.claim(2) == ["a", "b"]
    kit.ack("a")
    kit.die("b")
    assert kit.claim(5) == ["y"]
    assert kit.state("x") is TaskState.WAITING


def step_is_ready_with_the_settle(kit: Kit) -> None:
    """A call that settles the last dependency can also claim the dependent step (§13)."""
    _Workflow(kit, _chain("a", "b")).start()
    kit.claim()
    settle = Settle(items=[Settlement(kit.delivery("a"), Ack())])
    _, reserved = kit.store.settle_and_claim(settle, Claim(queues=["q"], limit=1, worker="w"))
    assert [kit.name(delivery.id) for delivery in reserved.deliveries] == ["b"]


def step_of_another_queue_is_opened_as_well(kit: Kit) -> None:
    """Settling a step releases dependent steps in other queues, without the worker naming them (§13)."""
    _Workflow(kit, _chain("a", "b", "c"), b={"queue": "p"}, root={"queue": "p"}).start()
    assert kit.work_off("q") == ["a"]
    assert kit.work_off("p") == ["b"]
    assert kit.work_off("q") == ["c"]
    assert kit.work_off("p") == ["root"]


def step_waits_although_its_end_is_told_twice(kit: Kit) -> None:
    """A repeated settle counts once towards a step's dependencies (§13)."""
    _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a"), ("ok", "b")]}).start()
    kit.claim(2)
    assert [kit.settle("a", Ack()) for _ in range(3)] == [True, False, False]
    assert kit.claim(5) == []


def step_after_a_lost_lease_waits_for_the_end(kit: Kit) -> None:
    """An expired lease releases no dependent step unless it was the task's last attempt (§13)."""
    _Workflow(kit, {"a": [], "b": [("ended", "a")]}, a={"max_attempts": 1}).start()
    kit.claim()
    kit.start("a")
    kit.lose_leases()
    assert kit.state("a") is TaskState.FAILED
    assert kit.claim(5) == ["b"]


def step_that_ends_in_a_claim_from_several_queues_is_counted(kit: Kit) -> None:
    """A lost last attempt or an expiry releases the next step, even when found by a multi-queue claim (§13)."""
    kit.configure("p")
    graph: Graph = {"a": [], "b": [], "c": [("failed", "a"), ("failed", "b")]}
    _Workflow(kit, graph, a={"max_attempts": 1}, b={"expires": 5}).start()
    assert kit.claim() == ["a"]
    kit.start("a")
    kit.advance(LEASE + 1)
    claimed = kit.claim(5, "q", "p")
    kit.store.maintain(Maintain())
    assert [*claimed, *kit.claim(5, "q", "p")] == ["c"]


def step_runs_once_after_a_crowd(kit: Kit) -> None:
    """When 50 workers finish a group concurrently, its callback runs once, after the last member (§13)."""
    batch = names("m", 100)
    queues = {name: {"queue": "p"} for name in batch[::2]}
    graph: Graph = {name: [] for name in batch} | {"callback": [("ok", name) for name in batch]}
    _Workflow(kit, graph, gated=None, **queues).start()
    holds = [hold for claimer_holds in run_claimers(kit, claim_and_settle("q", "p")) for hold in claimer_holds]
    ended = {kit.name(task_id): hold for task_id, hold in zip(each_once(holds), holds, strict=True)}
    remaining = kit.work_off("q", "p", n=9)
    assert sorted([*ended, *remaining]) == sorted([*batch, "callback", "root"])
    if "callback" in ended:
        assert ended["callback"].since > max(ended[name].until for name in batch)
    assert remaining[-1:] == ["root"] or "root" in ended


@needs("shared")
def step_outlives_workers_that_are_killed(kit: Kit) -> None:
    """Killing workers while they settle a group neither loses the callback nor runs it early (§13, §10.1)."""
    batch = names("m", 90)
    options: dict[str, Any] = {name: {"max_attempts": 100} for name in batch} | {"callback": {"queue": "last"}}
    graph: Graph = {name: [] for name in batch} | {"callback": [("ok", name) for name in batch]}
    _Workflow(kit, graph, gated=None, **options).start()

    def job(store: Store, pipe: Connection, number: int) -> None:
        request = Claim(queues=["q"], limit=2, worker=f"w{number}")
        deliveries = store.claim(request).deliveries
        for _ in range(4):
            settle = Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])
            deliveries = store.settle_and_claim(settle, request)[1].deliveries
            pipe.send(None)
        pipe.poll(TIMEOUT)  # block until the process is killed

    for rounds in (1, 2, 3):  # few rounds, so that part of the group is left
        with children(kit, 3, job) as pipes:
            for pipe in pipes[:rounds]:
                answer(pipe)
            for child in multiprocessing.active_children():
                child.kill()
        assert kit.claim(1, "last") == []
        kit.advance(LEASE)
    kit.work_off()
    while kit.store.maintain(Maintain()).more:
        pass
    assert kit.work_off("last") == ["callback"]
    assert kit.work_off() == ["root"]


def workflow_counts_like_a_model_that_looks_at_all_states(kit: Kit) -> None:
    """Across successes, failures, cancels and replays, the claimed steps match a reference model (§13)."""
    for program in range(6):
        rng = random.Random(program)
        edges = random_edges(rng, max_size=8)
        steps = names(f"{program}s", len(edges))
        graph: Graph = {
            name: [(when, steps[parent - 1]) for when, parent in parents]
            for name, parents in zip(steps, edges, strict=True)
        }
        queues = {name: {"queue": rng.choice(["q", "p"])} for name in steps}
        workflow, model = _Workflow(kit, graph, gated=None, **queues).start(), GraphModel(edges)
        claimed_names = set(kit.claim(20, "q", "p"))
        for _ in range(25):
            assert claimed_names - {"root"} == {steps[number - 1] for number in model.steps("open")}, (
                f"program {program}"
            )
            assert ("root" in claimed_names) == (not model.steps("open")), f"program {program}"
            change = next_change(rng, model)
            if change is None:
                break
            number, state = change
            name = steps[number - 1]
            if state == "good":
                kit.ack(name)
            elif state == "bad":
                kit.die(name)
            elif state == "cancelled":
                kit.cancel(name)
            else:
                kit.replay(name)
            model.change(number, state)
            claimed_names.discard(name)
            claimed_names |= set(kit.claim(20, "q", "p"))
            if "root" in claimed_names and model.steps("open"):
                workflow.wait_for("root")
                claimed_names.remove("root")
        kit.ack(*claimed_names)
        kit.work_off("q", "p")


# ── state, delay and expiry of waiting steps ──


def step_that_waits_shows_as_waiting(kit: Kit) -> None:
    """A step with pending dependencies is shown and listed as WAITING, not SCHEDULED (§13)."""
    _Workflow(kit, _chain("a", "b")).start()
    kit.enqueue("later", delay=60)
    assert kit.states("a", "b", "root", "later") == ["QUEUED", "WAITING", "WAITING", "SCHEDULED"]
    assert sorted(kit.find(states=[TaskState.WAITING])) == ["b", "root"]
    assert kit.find(states=[TaskState.SCHEDULED]) == ["later"]
    assert kit.stats().scheduled == 3


def step_counts_its_delay_from_its_turn(kit: Kit) -> None:
    """A step's delay starts when its dependencies have finished (§13)."""
    _Workflow(kit, _chain("a", "b"), b={"delay": 10}).start()
    kit.advance(100)
    assert kit.claim(5) == ["a"]
    kit.ack("a")
    kit.advance(9)
    assert kit.claim(5) == []
    assert kit.state("b") is TaskState.SCHEDULED
    kit.advance(1)
    assert kit.claim(5) == ["b"]


def step_counts_its_expiry_from_its_turn(kit: Kit) -> None:
    """A step's expiry period does not start until its dependencies have finished (§13)."""
    _Workflow(kit, _chain("a", "b")).start()
    workflow = _Workflow(kit, {"c": [], "d": [("ok", "c")]})
    workflow.messages[-1] = msgspec.structs.replace(
        workflow.messages[-1], expires=Moment(UNKNOWN + 10_000_000, relative=False)
    )
    workflow.start()
    kit.advance(100)
    assert sorted(kit.claim(5)) == ["a", "c"]
    kit.ack("c")
    kit.advance(11)
    assert "d" not in kit.claim(5)
    assert kit.state("d") is TaskState.EXPIRED


# ── the root ──


def root_is_due_when_nothing_can_run_any_more(kit: Kit) -> None:
    """The root becomes due when the last runnable step finishes, even if other steps can never run (§13)."""
    _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a")]}).start()
    kit.claim(2)
    kit.die("a")
    assert kit.claim(5) == []
    kit.ack("b")
    assert kit.claim(5) == ["root"]
    assert kit.state("c") is TaskState.WAITING


def replay_of_a_step_lets_the_rest_go_on(kit: Kit) -> None:
    """When a replayed step succeeds, its dependent steps run, followed by the root (§13)."""
    workflow = _Workflow(kit, _chain("a", "b")).start()
    kit.claim()
    kit.die("a")
    assert kit.claim() == ["root"]
    assert kit.replay("a") == [True]
    workflow.wait_for("root")
    assert kit.work_off() == ["a", "b", "root"]


def cancel_from_the_last_step_makes_nothing_ready(kit: Kit) -> None:
    """Cancelling steps from last to first releases none of them (§13)."""
    _Workflow(kit, {"a": [], "b": [("ended", "a")], "c": [("failed", "b")]}).start()
    assert kit.cancel("root", "c", "b", "a") == [TaskState.CANCELLED] * 4
    assert kit.claim(5) == []


# ── steps that a handler returned ──


def await_lets_go_the_steps_that_were_returned(kit: Kit) -> None:
    """Returned steps run once their task awaits them; afterwards the task is due, with a new body (§13)."""
    kit.enqueue("t")
    kit.claim()
    workflow = _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a")]}, gated="t").start()
    assert kit.claim(5) == []
    workflow.wait_for("t", body=b'{"headers":{"new":"body"}}')
    assert kit.state("t") is TaskState.WAITING
    assert kit.work_off() == ["a", "b", "c", "t"]
    assert b"new" in kit.delivery("t").body
    assert kit.delivery("t").attempt == 1


def await_keeps_an_ordered_partition_waiting(kit: Kit) -> None:
    """An ordered partition is blocked while its first task awaits steps in another queue (§13)."""
    kit.enqueue("t", "behind", partition="!x")
    kit.claim()
    _Workflow(kit, {"a": []}, gated="t", a={"queue": "p"}).start().wait_for("t")
    assert kit.claim(5) == []
    assert kit.work_off("p") == ["a"]
    while _workflow_store(kit).open_steps(workflow=_workflow(kit, "a")):
        pass
    assert kit.work_off() == ["t", "behind"]


def await_in_one_call_with_the_last_step_is_due(kit: Kit) -> None:
    """A task that awaits a step is due if the same call settles that step, before or after the task (§13)."""
    workflow = _Workflow(kit, {"a": []}).start()
    assert kit.claim() == ["a"]
    for direction in (1, -1):
        assert kit.settle("a", Dead("broken"))
        assert kit.claim() == ["root"]
        assert kit.store.replay([kit.delivery("a").id]) == [True]
        assert kit.claim() == ["a"]
        wait = Await(UNKNOWN, workflow=workflow.id, body=b"{}")
        outcomes: list[tuple[str, Await | Dead]] = [("a", Dead("broken")), ("root", wait)]
        assert kit.settle_all(outcomes[::direction]) == [True, True]
        assert kit.claim() == ["root"]
        assert kit.store.replay([kit.delivery("a").id]) == [True]
        workflow.wait_for("root")
        assert kit.claim() == ["a"]


def await_of_what_has_ended_is_due_at_once(kit: Kit) -> None:
    """A task that awaits steps that have already finished is due immediately (§13)."""
    workflow = _Workflow(kit, {"a": []}).start()
    assert kit.claim() == ["a"]
    kit.ack("a")
    assert kit.claim() == ["root"]
    workflow.wait_for("root")
    assert kit.claim() == ["root"]


def _workflow(kit: Kit, name: str) -> str:
    return kit.id(name)[:26]


# ── starting ──


def start_of_a_taken_key_stores_nothing(kit: Kit) -> None:
    """Starting a workflow with the same key and content returns the first root and stores no steps (§13)."""
    first = _Workflow(kit, {"a": []}, root={"key": "k"}).start()
    second = _Workflow(kit, {"b": []}, root={"key": "k"})
    receipts = _workflow_store(kit).start_steps(
        Start(workflow=second.id, messages=second.messages, stages=second.stages)
    )
    assert (receipts[0].id, receipts[0].duplicate) == (step_id(first.id, 0), True)
    assert kit.state("b") is None
    assert _workflow_store(kit).stages(second.id) == []


def start_that_is_refused_stores_nothing(kit: Kit) -> None:
    """If a key conflict or a full queue rejects a workflow, no steps or stages are stored (§13)."""
    kit.configure("full", max_queued=1)
    _Workflow(kit, {"a": []}, root={"key": "k"}).start()
    for refused, options in (
        (IdempotencyConflict, {"root": {"key": "k", "priority": 3}}),
        (QueueFull, {"c": {"queue": "full"}, "b": {"queue": "full"}}),
    ):
        workflow = _Workflow(kit, {"b": [], "c": []}, **options)
        try:
            workflow.start()
        except refused:
            pass
        else:
            raise AssertionError(f"{refused.__name__} was expected")
        assert kit.states("b", "c") == [None, None]
        assert _workflow_store(kit).stages(workflow.id) == []


def start_that_is_sent_again_changes_nothing(kit: Kit) -> None:
    """Steps whose ids are already in the store are not stored or counted again (§13)."""
    workflow = _Workflow(kit, _chain("a", "b")).start()
    kit.claim()
    kit.ack("a")
    workflow.start()
    assert kit.work_off() == ["b", "root"]


def stages_tell_how_a_workflow_stands(kit: Kit) -> None:
    """Until they are deleted, a workflow's stages show how many dependencies each step waits for (§13)."""
    workflow = _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a"), ("ok", "b")]}).start()
    assert _workflow_store(kit).stages(workflow.id) == workflow.stages
    kit.claim()
    kit.ack("a")
    assert [stage.waits for stage in _workflow_store(kit).stages(workflow.id)] == [1, 0, 1]
    _workflow_store(kit).forget_workflow(workflow.id)
    assert _workflow_store(kit).stages(workflow.id) == []


def stale_workflows_are_named_once(kit: Kit) -> None:
    """A workflow is reported to one caller as stale after an interval, and when its root finishes (§13)."""
    workflow = _Workflow(kit, _chain("a", "b")).start()
    assert _workflow_store(kit).stale_workflows(10) == []
    kit.advance(3601)
    assert _workflow_store(kit).stale_workflows(10) == [workflow.id]
    assert _workflow_store(kit).stale_workflows(10) == []
    kit.cancel("root")
    assert _workflow_store(kit).stale_workflows(10) == [workflow.id]


# ── the operations of recovery ──


def stages_are_read_whole_or_in_a_range(kit: Kit) -> None:
    """A range has the root's stage and the stages wholly inside it, and an unknown workflow has no steps (§13)."""
    assert not kit.store.has_workflows()
    workflow = _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a"), ("ok", "b")], "d": [("ok", "c")]}).start()
    root_stage, _, stage_of_c, _ = workflow.stages
    assert kit.store.has_workflows()
    assert kit.store.stages_between(workflow.id, 2, 3) == [root_stage, stage_of_c]
    assert kit.store.count_steps([new_workflow(), workflow.id]) == [0, 4]
    kit.store.forget_workflow(workflow.id)
    assert (kit.store.has_workflows(), kit.store.stages_between(workflow.id, 0, 4)) == (False, [])


def steps_can_be_stored_before_they_are_released(kit: Kit) -> None:
    """Stored stages are not added again, and ``release_first_steps`` starts only steps without dependencies (§13)."""
    kit.enqueue("t", delay=3600)
    workflow = _Workflow(kit, {"a": [], "b": [], "c": [("ok", "a")]}, gated="t")
    kit.store.add_stages(workflow.id, workflow.stages)
    kit.enqueue_all(workflow.messages)
    assert (kit.store.stages(workflow.id), kit.claim(5)) == (workflow.stages, [])
    kit.store.release_first_steps(workflow.id)
    assert kit.claim(5) == ["a", "b"]
    kit.ack("a")
    current_stages = kit.store.stages(workflow.id)
    kit.store.add_stages(workflow.id, workflow.stages)
    assert kit.store.stages(workflow.id) == current_stages != workflow.stages
    assert kit.claim(5) == ["c"]


def unblocked_stage_runs_before_the_root(kit: Kit) -> None:
    """A stage behind a blocked step runs once it is unblocked, and the root waits for its steps (§13)."""
    workflow = _Workflow(kit, {"a": [], "b": [("ok", "a")], "c": [("ended", "b")]}).start()
    kit.claim()
    kit.die("a")
    assert kit.claim(5) == ["root"]
    for _ in range(2):
        kit.store.unblock_stages(workflow.id, [3])
    workflow.wait_for("root")
    assert kit.work_off() == ["c", "root"]


def woken_root_runs_while_its_steps_are_live(kit: Kit) -> None:
    """``wake_root`` makes the root due without releasing a step or changing a count (§13)."""
    workflow = _Workflow(kit, _chain("a", "b")).start()
    assert kit.claim(5) == ["a"]
    kit.store.wake_root(workflow.id)
    assert (kit.claim(5), kit.store.stages(workflow.id)) == (["root"], workflow.stages)


def workflow_can_be_checked_earlier_but_not_later(kit: Kit) -> None:
    """The earliest time that ``check_workflow_in`` was given applies (§13)."""
    workflow = _Workflow(kit, _chain("a", "b")).start()
    for seconds in (5, 30):
        kit.store.check_workflow_in(workflow.id, us(seconds))
    kit.advance(4)
    assert kit.store.stale_workflows(9) == []
    kit.advance(1)
    assert kit.store.stale_workflows(9) == [workflow.id]


def conclusion_is_claimed_without_a_token(kit: Kit) -> None:
    """Only a task that concludes its steps, and that nothing but a rate stops, is claimed out of turn (§13)."""
    body = encode(Envelope(returned=Returned(new_workflow())))
    kit.configure(rate=Rate.parse("1/h"))
    kit.enqueue("first", "plain")
    assert kit.work_off() == ["first"]
    options_by_name: dict[str, dict[str, Any]] = {
        "alone": {},
        "customer's": {"partition": "shop"},
        "ordered": {"partition": "!order"},
        "paused": {"partition": "paused"},
        "without rate": {"queue": "r"},
    }
    for name, options in options_by_name.items():
        kit.enqueue_all([msgspec.structs.replace(kit.message(name, **options), body=body)])
    kit.store.pause_partition("q", "paused", True)
    kit.maintain()
    for name in (*options_by_name, "plain"):
        if delivery := kit.store.claim_conclusion(kit.info(name).queue, kit.id(name), "worker", us(LEASE)):
            assert kit.settle(delivery, Ack())
    assert kit.states("alone", "customer's", "ordered") == [TaskState.SUCCEEDED] * 3
    assert kit.states("paused", "without rate", "plain") == [TaskState.QUEUED] * 3
    assert (kit.stats().running, kit.claim()) == (0, [])
