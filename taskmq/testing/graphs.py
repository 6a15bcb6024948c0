"""Random workflows, and a model that works out anew from all states which of their steps may run."""

from __future__ import annotations

import random

from taskmq.policy.workflow import Edge, When, fulfils


def random_edges(rng: random.Random, most: int = 14) -> list[tuple[Edge, ...]]:
    """What each step of a random workflow waits for; neighbours often wait for the same."""
    size = rng.randint(1, most)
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
    """``state``: of each step ``waiting``, ``open``, ``good``, ``bad`` or ``cancelled``."""

    def __init__(self, edges: list[tuple[Edge, ...]]) -> None:
        self._edges = dict(enumerate(edges, 1))
        self.state = {number: "waiting" if wishes else "open" for number, wishes in self._edges.items()}

    def change(self, number: int, state: str) -> None:
        """A step has come into this state: open those that may run now."""
        self.state[number] = state
        for other, wishes in self._edges.items():
            if self.state[other] == "waiting" and all(map(self._fulfilled, wishes)):
                self.state[other] = "open"

    def _fulfilled(self, edge: Edge) -> bool:
        when, parent = edge
        state = self.state[parent]
        return state in ("good", "bad", "cancelled") and fulfils(when, state == "good")

    def steps(self, state: str) -> list[int]:
        """The steps in a state."""
        return [number for number, now in self.state.items() if now == state]


def next_change(rng: random.Random, model: GraphModel) -> tuple[int, str] | None:
    """Something that may happen to a step: it ends, is cancelled before its turn, or is queued again."""
    live, waiting, bad = model.steps("open"), model.steps("waiting"), model.steps("bad")
    chance = rng.random()
    if live and chance < 0.75:
        return rng.choice(live), "good" if rng.random() < 0.65 else "bad"
    if waiting and chance < 0.85:
        return rng.choice(waiting), "cancelled"
    return (rng.choice(bad), "open") if bad else None
