"""Drive a store on a fake clock, referring to tasks by name instead of by id.

A scenario names each task. ``claim`` returns names, and methods that act on a delivery take a task's name and use its
newest delivery. To act on an older delivery, save ``kit.delivery(name)`` before the task is claimed again.

Operations that nearly always have to succeed (``ack``, ``retry`` and so on) assert that they did. To test a rejection,
use ``settle`` or ``renew``, which return the store's response.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Limit, Partition, QueueConfig
from taskmq._stores.base import (
    Claim,
    Claimed,
    Enqueue,
    Extend,
    Find,
    PartitionInfo,
    QueueStats,
    Receipt,
    Renewal,
    Renewed,
    Settle,
    Settlement,
    Store,
)
from taskmq._stores.common import idempotency
from taskmq.outcome import Ack, Dead, Defer, Outcome, Retry, Yield
from taskmq.state import Progress, TaskInfo, TaskState
from tests.stores.scenarios.places import LEASE, MANY_ROUNDS, SECOND, Factory, Places, us


class Kit(Places):
    """A store in its own test database, with helpers that refer to its tasks by name."""

    def __init__(self, factory: Factory, place: Path) -> None:
        self._ids: dict[str, str] = {}
        self._names: dict[str, str] = {}
        self._deliveries: dict[str, Delivery] = {}
        super().__init__(factory, place)

    # ── enqueue ──

    def message(
        self,
        name: str,
        queue: str = "q",
        *,
        handler: str = "handler",
        args: Sequence[Any] = (),
        headers: Mapping[str, str] | None = None,
        tags: Sequence[str] = (),
        timeout: float | None = None,
        partition: str | None = None,
        weight: int | None = None,
        most: int | None = None,
        delay: float | None = None,
        run_after: Moment | None = None,
        expires: float | None = None,
        deadline: float | None = None,
        key_ttl: float | None = None,
        retention: float | None = None,
        failed_retention: float | None = None,
        task_id: str | None = None,
        **fields: Any,
    ) -> Message:
        """Build a message and register its name.

        Durations are in seconds. ``delay``, ``expires`` and ``deadline`` are relative to the current time. ``most`` is
        the partition's ``max_running``.
        """
        envelope = Envelope(
            args=msgspec.Raw(msgspec.json.encode(list(args))),
            timeout=None if timeout is None else us(timeout),
            headers=dict(headers or {}),
            tags=list(tags),
        )
        message = Message(
            id=task_id or new_id(),
            queue=queue,
            handler=handler,
            body=encode(envelope),
            tags=tuple(tags),
            partition=None if partition is None else Partition(partition, weight=weight, max_running=most),
            run_after=run_after or _from_now(delay),
            expires=_from_now(expires),
            deadline=_from_now(deadline),
            key_ttl=None if key_ttl is None else us(key_ttl),
            retention=None if retention is None else us(retention),
            failed_retention=None if failed_retention is None else us(failed_retention),
            **fields,
        )
        self._ids[name], self._names[message.id] = message.id, name
        return message

    def enqueue(self, *names: str, queue: str = "q", store: Store | None = None, **options: Any) -> list[Receipt]:
        """Enqueue one task per name in a single batch, all with the same options."""
        return self.enqueue_all([self.message(name, queue, **options) for name in names], store)

    def enqueue_all(self, messages: Sequence[Message], store: Store | None = None) -> list[Receipt]:
        """Enqueue a batch of messages as an app does, and return the receipts."""
        to = store or self.store
        return idempotency.enqueue(to, messages, lambda batch: to.enqueue(Enqueue(messages=batch)))

    # ── reserve ──

    def request_claim(
        self,
        n: int = 1,
        *queues: str,
        worker: str = "worker",
        lease: float = LEASE,
        store: Store | None = None,
        **capabilities: Any,
    ) -> Claimed:
        """Call ``Store.claim`` once with these capabilities and return the response. The default queue is ``q``."""
        params = Claim(queues=queues or ("q",), limit=n, worker=worker, lease=us(lease), **capabilities)
        claimed = (store or self.store).claim(params)
        for delivery in claimed.deliveries:
            self._deliveries[self.name(delivery.id)] = delivery
        return claimed

    def claim(self, n: int = 1, *queues: str, **options: Any) -> list[str]:
        """Claim up to ``n`` tasks and return their names. Repeat an empty claim while the store reports ``more``."""
        for _ in range(MANY_ROUNDS):
            claimed = self.request_claim(n, *queues, **options)
            if claimed.deliveries or not claimed.more:
                return [self.name(delivery.id) for delivery in claimed.deliveries]
        raise AssertionError("reserve keeps setting more=True but returns no tasks")

    def claim_after_hold(self, n: int, *queues: str) -> list[str]:
        """Claim from queues that must first leave a key's room to another queue, whose worker does not come."""
        if self.store.facts.fairness:
            assert self.claim(n, *queues) == []
            self.advance(1)
        return self.claim(n, *queues)

    def claim_one_by_one(self, n: int, *queues: str, **options: Any) -> list[str]:
        """Make ``n`` claims of one task each and return the names of the claimed tasks."""
        return [name for _ in range(n) for name in self.claim(1, *queues, **options)]

    def work_off(self, *queues: str, n: int = 1) -> list[str]:
        """Claim and acknowledge ``n`` tasks at a time until a claim is empty. Return the names in claim order."""
        done: list[str] = []
        for _ in range(MANY_ROUNDS):
            names = self.claim(n, *queues)
            if not names:
                return done
            self.ack(*names)
            done += names
        raise AssertionError("the queues were not drained within the maximum number of claims")

    def name(self, task_id: str) -> str:
        """Return the name of the task with this id."""
        return self._names[task_id]

    def id(self, name: str) -> str:
        """Return the id of the named task."""
        return self._ids[name]

    def delivery(self, name: str) -> Delivery:
        """Return the newest delivery of the named task."""
        return self._deliveries[name]

    # ── settle, extend ──

    def settle(self, of: str | Delivery, outcome: Outcome, store: Store | None = None) -> bool:
        """Settle a delivery and return whether the store accepted the outcome."""
        (accepted,) = self.settle_all([(of, outcome)], store)
        return accepted

    def settle_all(self, items: Iterable[tuple[str | Delivery, Outcome]], store: Store | None = None) -> list[bool]:
        """Settle several deliveries in one call and return whether each outcome was accepted."""
        settlements = [Settlement(self._delivery(of), outcome) for of, outcome in items]
        return (store or self.store).settle(Settle(items=settlements))

    def _delivery(self, of: str | Delivery) -> Delivery:
        return self._deliveries[of] if isinstance(of, str) else of

    def _must(self, name: str, outcome: Outcome) -> None:
        assert self.settle(name, outcome), f"{type(outcome).__name__} of {name} was rejected"

    def ack(self, *names: str, result: Any = None) -> None:
        """Acknowledge the named tasks in the given order."""
        encoded = None if result is None else msgspec.json.encode(result)
        accepted = self.settle_all([(name, Ack(encoded)) for name in names])
        assert all(accepted), f"ack of {names} was rejected: {accepted}"

    def retry(self, name: str, delay: float = 0, error: str | None = None, partition: bool = False) -> None:
        """Fail the task's current attempt and schedule a retry after ``delay`` seconds."""
        self._must(name, Retry(us(delay), error, partition=partition))

    def defer(self, name: str, delay: float, partition: bool = False) -> None:
        """Defer the task by ``delay`` seconds without consuming an attempt."""
        self._must(name, Defer(us(delay), partition))

    def hand_back(self, name: str) -> None:
        """Return a claimed task that was never started to its queue."""
        self._must(name, Yield())

    def die(self, name: str, reason: str = "failed", error: str | None = "E: gone") -> None:
        """Move the task to the dead letters."""
        self._must(name, Dead(reason, error))

    def renew(self, of: str | Delivery, started: bool = False, progress: Progress | None = None) -> Renewed:
        """Renew one lease and return the store's response."""
        (renewed,) = self.store.extend(Extend(items=[Renewal(self._delivery(of), started, progress)]))
        return renewed

    def start(self, *names: str) -> None:
        """Mark the named tasks as started."""
        answers = self.store.extend(Extend(items=[Renewal(self._deliveries[name], True) for name in names]))
        assert all(renewed.lease_until is not None for renewed in answers), f"could not renew every lease of {names}"

    # ── operators ──

    def configure(self, queue: str = "q", **settings: Any) -> None:
        """Replace a queue's settings. An aging queue has a ``share`` only if one is named."""
        settings.setdefault("share", None)
        self.store.configure_queues({queue: QueueConfig(**settings)}, overwrite=True)

    def cancel(self, *names: str) -> list[TaskState | None]:
        """Cancel the named tasks and return the resulting state of each."""
        return self.store.cancel([self._ids[name] for name in names])

    def replay(self, *names: str, queue: str | None = None) -> list[bool]:
        """Replay the named dead letters and return whether each was replayed."""
        return self.store.replay([self._ids[name] for name in names], queue)

    def look(self, name: str) -> TaskInfo | None:
        """Return the task's record, or None if it does not exist."""
        return self.store.get([self._ids[name]])[0]

    def info(self, name: str) -> TaskInfo:
        """Return the task's record, asserting that it exists."""
        info = self.look(name)
        assert info is not None, f"task {name} does not exist"
        return info

    def states(self, *names: str) -> list[TaskState | None]:
        """Return the state of each named task, or None for a task that does not exist."""
        infos = self.store.get([self._ids[name] for name in names])
        return [None if info is None else info.state for info in infos]

    def state(self, name: str) -> TaskState | None:
        """Return the task's state, or None if the task does not exist."""
        return self.states(name)[0]

    def find(self, **conditions: Any) -> list[str]:
        """Return the names of the tasks on one page of search results."""
        return [self.name(info.id) for info in self.store.find(Find(**conditions)).tasks]

    def stats(self, queue: str = "q") -> QueueStats:
        """Return a queue's current statistics."""
        (stats,) = self.store.stats([queue])
        return stats

    def partition(self, code: str, queue: str = "q") -> PartitionInfo | None:
        """Return a partition's current state, or None if the store has no record of the partition."""
        return next(iter(self.store.partitions(queue, [code])), None)

    def limit(self, key: str) -> tuple[int, int]:
        """Return the numbers of running and parked tasks for a limit key."""
        info = next(iter(self.store.limits([key])), None)
        return (info.running, info.parked) if info is not None else (0, 0)


def _from_now(seconds: float | None) -> Moment | None:
    return None if seconds is None else Moment(us(seconds), relative=True)


def names(prefix: str, count: int) -> list[str]:
    """Return ``count`` numbered names: prefix1, prefix2 and so on."""
    return [f"{prefix}{number}" for number in range(1, count + 1)]


def needs(*facts: str) -> Callable[[Callable[[Kit], None]], Callable[[Kit], None]]:
    """Mark a scenario as applying only to stores with these facts, or that are ``durable`` or ``shared``."""

    def mark(scenario: Callable[[Kit], None]) -> Callable[[Kit], None]:
        scenario.needs = facts  # type: ignore[attr-defined]
        return scenario

    return mark


__all__ = ["LEASE", "SECOND", "Factory", "Kit", "names", "needs", "us"]


def occupy(kit: Kit, limit: Limit, name: str = "running", queue: str = "q") -> None:
    """Enqueue and claim a task that occupies one slot of the limit key for ten hours."""
    kit.enqueue(name, queue=queue, limit=limit)
    assert kit.claim(1, queue, lease=36_000) == [name]
