import random

import pytest

from taskmq._model.ids import is_step, new_id, new_workflow, number_of, step_id, workflow_of
from taskmq._rules.workflow import Edge, Ledger, Stage, arrange
from tests.stores.graphs import GraphModel, next_change, random_edges


class Counted:
    """Steps of a workflow, opened by what the ledger says."""

    def __init__(self, edges: list[tuple[Edge, ...]]) -> None:
        self.ledger = Ledger(arrange(edges, "root"))
        self.state = {number: "waiting" if requests else "open" for number, requests in enumerate(edges, 1)}

    def change(self, number: int, state: str) -> None:
        self.state[number] = state
        if state == "open":
            self.ledger.revive(number)
            return
        for stage in self.ledger.end(number, state == "good"):
            waiting = [n for n in range(stage.first, stage.last + 1) if self.state[n] == "waiting"]
            assert len(waiting) == stage.size
            self.state.update(dict.fromkeys(waiting, "open"))


@pytest.mark.parametrize("seed", range(10))
def test_counters_and_full_scan_release_same_steps(seed: int) -> None:
    """Through ends, failures, cancels and replays of random workflows the counts say which steps may run."""
    for program in range(150):
        rng = random.Random(1000 * seed + program)
        edges = random_edges(rng)
        model, counted = GraphModel(edges), Counted(edges)
        for _ in range(50):
            change = next_change(rng, model)
            if change is None:
                continue
            model.change(*change)
            counted.change(*change)
            assert counted.state == model.state, f"graph {1000 * seed + program}"
            assert counted.ledger.root.waits == len(model.steps("open"))


def test_a_batch_with_a_callback_is_three_stages() -> None:
    members = 10_000
    none: list[tuple[Edge, ...]] = [()] * members
    callback: tuple[Edge, ...] = tuple(("ok", number) for number in range(1, members + 1))
    assert arrange([*none, callback], "r") == [
        Stage(first=0, last=0, size=members, waits=members, root="r"),
        Stage(first=1, last=members, size=members, waits=0, opens=(("ok", members + 1),)),
        Stage(first=members + 1, last=members + 1, size=1, waits=members),
    ]


def test_step_id_encodes_workflow_and_number() -> None:
    workflow = new_workflow()
    task_id = step_id(workflow, 1_000_000)
    assert (workflow_of(task_id), number_of(task_id)) == (workflow, 1_000_000)
    assert len(task_id) == 32
    assert task_id[12] == "8"
    assert task_id[16] in "89ab"
    assert is_step(task_id)
    assert not is_step(new_id())
