"""Generate random workflows, and model which of their steps may run by recomputing it after every change."""

import random

from taskmq._rules.workflow import Edge, When, fulfils


def random_edges(rng: random.Random, max_size: int = 14) -> list[tuple[Edge, ...]]:
    """Return the dependencies of each step of a random workflow. Adjacent steps often share theirs."""
    size = rng.randint(1, max_size)
    edges: list[tuple[Edge, ...]] = [()] * rng.randint(1, size)
    for number in range(len(edges) + 1, size + 1):
        if edges[-1] and rng.random() < 0.4:
            edges.append(edges[-1])
            continue
        parents = rng.sample(range(1, number), rng.randint(1, min(3, number - 1)))
        kinds: list[When] = ["ok", "ok", "failed", "ended"]
        edges.append(tuple(sorted((rng.choice(kinds), parent) for parent in parents)))
    return edges


class GraphModel:
    """A reference model of a workflow. Each step is ``waiting``, ``open``, ``good``, ``bad`` or ``cancelled``."""

    def __init__(self, edges: list[tuple[Edge, ...]]) -> None:
        self._edges = dict(enumerate(edges, 1))
        self.state = {number: "waiting" if parents else "open" for number, parents in self._edges.items()}

    def change(self, number: int, state: str) -> None:
        """Set a step's state, and open the steps that may now run."""
        self.state[number] = state
        for other, parents in self._edges.items():
            if self.state[other] == "waiting" and all(map(self._is_fulfilled, parents)):
                self.state[other] = "open"

    def _is_fulfilled(self, edge: Edge) -> bool:
        when, parent = edge
        state = self.state[parent]
        return state in ("good", "bad", "cancelled") and fulfils(when, state == "good")

    def steps(self, state: str) -> list[int]:
        """Return the steps that are in ``state``."""
        return [number for number, now in self.state.items() if now == state]


def next_change(rng: random.Random, model: GraphModel) -> tuple[int, str] | None:
    """Return a random change: a step finishes, is cancelled while waiting, or is replayed. None ends the run."""
    live, waiting, bad = model.steps("open"), model.steps("waiting"), model.steps("bad")
    chance = rng.random()
    if live and chance < 0.75:
        return rng.choice(live), "good" if rng.random() < 0.65 else "bad"
    if waiting and chance < 0.85:
        return rng.choice(waiting), "cancelled"
    return (rng.choice(bad), "open") if bad else None
