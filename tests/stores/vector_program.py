"""Runs the programs of ``vectors.json`` (model.md §11) against a store and checks every answer."""

from collections.abc import Sequence
from itertools import zip_longest
from typing import Any

from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Partition, QueueConfig
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq.outcome import Ack, Outcome, Retry
from taskmq.testing.clock import FakeClock

_BODY = encode(Envelope())
_LEASE = 10**15
"""Leases never end in these programs."""


class Program:
    """One program against one store whose clock is ``clock``.

    ``together``: enqueues and acks that follow one another go in one call each, which is the same by the rule and
    needs half the exchanges.
    """

    def __init__(self, program: dict[str, Any], store: Store, clock: FakeClock, *, together: bool = False) -> None:
        steps = program["steps"]
        self._steps = _together(steps) if together else [(operation, [args]) for operation, *args in steps]
        self._store = store
        self._clock = clock
        self._names: dict[str, str] = {}
        self._deliveries: dict[str, Delivery] = {}
        store.configure_queues({name: QueueConfig(**settings) for name, settings in program["queues"].items()})

    def run(self) -> None:
        """Run all steps; raises AssertionError at the first wrong answer."""
        for number, (operation, rows) in enumerate(self._steps):
            try:
                getattr(self, f"_{operation}")(*zip(*rows, strict=True))
            except AssertionError as error:
                raise AssertionError(f"step {number} {operation} {rows}: {error}") from None

    def _enqueue(self, tasks: Sequence[dict[str, Any]]) -> None:
        self._store.enqueue(Enqueue(messages=[self._message(task) for task in tasks]))

    def _message(self, task: dict[str, Any]) -> Message:
        partition = task.get("partition")
        message = Message(
            id=new_id(),
            queue=task["queue"],
            handler="h",
            body=_BODY,
            priority=task["priority"],
            partition=Partition(partition, weight=task.get("weight")) if partition else None,
            run_after=Moment(task["delay"] * 1000, relative=True) if task.get("delay") else None,
            max_attempts=1000,
        )
        self._names[message.id] = task["id"]
        return message

    def _claim(self, wants: Sequence[dict[str, Any]], answers: Sequence[list[str]]) -> None:
        (want,), (expected_names,) = wants, answers
        claimed = self._store.claim(Claim(queues=want["queues"], limit=want["n"], worker="w", lease=_LEASE))
        for delivery in claimed.deliveries:
            self._deliveries[self._names[delivery.id]] = delivery
        names = [self._names[delivery.id] for delivery in claimed.deliveries]
        assert names == expected_names, f"got {names}"

    def _settle(self, names: Sequence[str], outcome: Outcome, durations_ms: Sequence[int]) -> None:
        items = [
            Settlement(self._deliveries.pop(name), outcome, ran_for=None if duration is None else duration * 1000)
            for name, duration in zip_longest(names, durations_ms)
        ]
        assert all(self._store.settle(Settle(items=items))), "a lease is lost"

    def _ack(self, names: Sequence[str], durations_ms: Sequence[int] = ()) -> None:
        self._settle(names, Ack(), durations_ms)

    def _retry(self, names: Sequence[str], delays_ms: Sequence[int], durations_ms: Sequence[int] = ()) -> None:
        self._settle(names, Retry(delays_ms[0] * 1000), durations_ms)

    def _pause(self, queues: Sequence[str], on: Sequence[bool]) -> None:
        self._store.pause_queue(queues[0], on[0])

    def _advance(self, ms: Sequence[int]) -> None:
        self._clock.advance(ms[0] / 1000)


def _together(steps: Sequence[Sequence[Any]]) -> list[tuple[str, list[list[Any]]]]:
    """Group consecutive calls into (operation, the arguments of each call)."""
    groups: list[tuple[str, list[list[Any]]]] = []
    for operation, *args in steps:
        if operation in ("enqueue", "ack") and groups and groups[-1][0] == operation:
            groups[-1][1].append(args)
        else:
            groups.append((operation, [args]))
    return groups
