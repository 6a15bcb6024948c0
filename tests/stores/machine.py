"""Compare any store with SQLite in memory on random sequences of operations.

``machine(open_store)`` returns a Hypothesis state machine. Each rule runs one operation on both stores, under one fake
clock, and compares the results. After each step, every task, queue and partition must be identical in both. A store may
therefore implement the rules in SQL or Lua, as long as its behaviour is the same.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from taskmq._model.cost import RunCost
from taskmq._model.debounce import for_store
from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Debouncing, Delivery, Message
from taskmq._model.queue import Budget, Limit, Partition, QueueConfig, Rate
from taskmq._operate.actions.customer_records import follow_record
from taskmq._rules.partition_settings import RateSetting
from taskmq._stores.base import (
    Claim,
    Claimed,
    Enqueue,
    Extend,
    Find,
    Maintain,
    Maintained,
    Renewal,
    Settle,
    Settlement,
    Store,
    WorkerInfo,
)
from taskmq._stores.common.checkpoints import stored_values
from taskmq._stores.common.limit_rules import encode_rules, label_of
from taskmq._stores.sql.engine import Writer
from taskmq._stores.sql.operations import due
from taskmq._stores.sql.operations.due import FEW_QUEUES
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq._stores.values.customer_settings import PLAN_NAMES
from taskmq._stores.values.settings import StoredDefinitions
from taskmq.errors import IdempotencyConflict, QueueFull
from taskmq.outcome import Ack, Dead, Defer, DeferLimit, Leave, Outcome, Retry, Suspend, WithLimit, Yield
from taskmq.state import Progress, TaskInfo, TaskState
from taskmq.testing.clock import FakeClock

SECOND = 1_000_000
QUEUES = ("a", "b", "c")
LEASE = 10 * SECOND
MAX_CLAIMS = 8

delays = st.sampled_from([0, 0, 1, 2, 5, 30]).map(lambda seconds: seconds * SECOND)
later = st.sampled_from([None, None, None, 1, 5, 40]).map(lambda s: None if s is None else Moment(s * SECOND, True))
codes = st.sampled_from([None, None, "!x", "!y", "!z", "p", "q"])
queue_sets = st.lists(st.sampled_from(QUEUES), min_size=1, max_size=3, unique=True)
priorities = st.sampled_from([0, 0, 0, 1, 5, 9])

configs = st.builds(
    QueueConfig,
    weight=st.sampled_from([1, 1, 2, 3, 7]),
    order=st.sampled_from(["strict", "strict", "aging"]),
    max_running=st.sampled_from([None, None, 2, 5]),
    max_queued=st.sampled_from([None, None, None, 6]),
    rate=st.sampled_from(
        [None, None, None, Rate(count=2, per=3.0), Rate(count=5, per=7.0, burst=2), Rate.window(3, 4)]
    ),
    on_dead=st.sampled_from(["continue", "hold"]),
    share=st.sampled_from([None, None, "starts", "time", "time"]),
    partition_max_running=st.sampled_from([None, None, None, 1, 2]),
    partition_rate=st.sampled_from([None, None, None, Rate.window(2, 5), Rate(count=1, per=2.0)]),
)

limits = st.sampled_from(
    [
        *(None, None, None, Limit("u:1", 1), Limit("u:1", 2), Limit("u:2", 1)),
        *(Limit("u:1", rate=Rate(count=2, per=3.0)), Limit("u:1", rate=Rate(count=1, per=5.0))),
        *(Limit("u:1", rate=Rate.window(2, 3)), Limit("u:2", 2, rate=Rate.window(3, 7))),
        Limit("u:2", 2, rate=Rate(count=3, per=7.0, burst=2)),
        Limit("u:1", rate=Rate(count=1, per=3.0)),
        *(Limit("u:3", budget=Budget(10, 4), cost=cost) for cost in (0, 2, 5, 10)),
        *(Limit("u:3", 2, Rate.window(3, 7), Budget(12, 6), cost) for cost in (3, 8)),
        Limit("u:1", 2, budget=Budget(10, 4), cost=6),
    ]
)
limit_keys = st.sampled_from(["u:1", "u:2", "u:3"])
RULES = (
    "",
    encode_rules({("u:1", "1"): "3", ("u:1", "2"): label_of(Limit("u:1", rate=Rate(count=1, per=2.0)))}, {"u:2": "1"}),
    encode_rules({}, {"u:1": label_of(Limit("u:1", rate=Rate.window(2, 5))), "u:*": "2"}),
    encode_rules({}, {"u:*": label_of(Limit("u", budget=Budget(4, 3)))}),
    encode_rules({("u:3", label_of(Limit("u:3", budget=Budget(10, 4)))): "1"}, {}),
    encode_rules({}, {"u:3": label_of(Limit("u:3", budget=Budget(30, 5)))}),
)
"""The limit rules of a namespace."""
REPORTED_COSTS = (None, RunCost.of(1), None, RunCost.of(14), RunCost.of(0))
"""The costs of the settlements in one call, by position."""
DURATIONS = (40 * SECOND, None, 300_000, 3 * SECOND)
"""The durations of the settlements in one call, by position."""
handlers = st.sampled_from(["h", "h", "g"])
versions = st.sampled_from(["", "", "v2"])
capabilities = st.sampled_from([None, None, None, None, [("h", "")], [("g", ""), ("h", "v2")], [("h", ""), ("g", "")]])
exclusions = st.sampled_from([(), (), (), (("h", "!"),), (("h", "!"), ("g", ""))])
"""The handler versions that a claim excludes."""
PARTITION_RATES = [Rate(count=1, per=2), Rate.window(2, 5), Rate(count=3, per=10, burst=2)]
CUSTOMER_CHANGES: list[dict[str, Any]] = [
    *({"paused": True}, {"paused": False}, dict.fromkeys(PLAN_NAMES)),
    *({"weight": 3, "max_running": 1}, {"max_running": 0, "rate": 0}, {"rate": PARTITION_RATES[0]}),
]

contents = st.fixed_dictionaries(
    {
        "queue": st.sampled_from(QUEUES),
        "priority": priorities,
        "code": codes,
        "customer": st.sampled_from([None, "p", "p", "q"]),
        "weight": st.sampled_from([None, None, 1, 2, 5]),
        "max_running": st.sampled_from([None, None, None, 1, 2]),
        "partition_rate": st.sampled_from([*[None] * 12, *PARTITION_RATES]),
        "handler": handlers,
        "version": versions,
        "limit": limits,
        "run_after": later,
        "key": st.sampled_from([None, None, None, "k1", "k2"]),
        "key_ttl": st.sampled_from([None, None, 3 * SECOND]),
        "key_until": st.sampled_from(["retention", "finished", "started"]),
        "debounce": st.sampled_from([None] * 6 + [Debouncing(key, 2 * SECOND, 5 * SECOND) for key in "dde"]),
        "expires": st.sampled_from([None, None, None, Moment(3 * SECOND, True), Moment(20 * SECOND, True)]),
        "deadline": st.sampled_from([None, None, None, Moment(15 * SECOND, True)]),
        "max_attempts": st.sampled_from([1, 2, 3, 50]),
        "retention": st.sampled_from([None, None, 0, 5 * SECOND]),
        "failed_retention": st.sampled_from([None, None, 0, 9 * SECOND]),
        "tags": st.sampled_from([(), (), ("red",), ("red", "blue")]),
        "odd": st.sampled_from([False] * 9 + [True]),
    }
)
replaced_keys = st.sampled_from(["r1", "r1", "r1", "r2", "k1"])
ODDITIES = ("code", "limit", "run_after", "key", "expires", "deadline", "debounce")
"""The options that make a task ineligible for the stores' fast paths."""

progress_reports = st.sampled_from([None, None, Progress(3, 10, "rows"), Progress(4)])
outcomes: st.SearchStrategy[Outcome] = st.one_of(
    st.sampled_from([Ack(), Ack(b'{"n":1}'), Yield()]),
    st.builds(Retry, delays, st.sampled_from([None, "E: boom"]), st.none(), st.booleans()),
    st.builds(Defer, delays, st.booleans()),
    st.builds(DeferLimit, delays),
    st.builds(Suspend, delays, key=st.sampled_from(["message:m", "message:m", "sleep:s"])),
    st.builds(Leave, st.sampled_from(["!", "!", "", "v2"]), st.just(encode(Envelope(headers={"left": "once"})))),
    st.builds(WithLimit, limits.filter(bool), st.just(encode(Envelope(headers={"limit": "attached"})))),
    st.builds(Dead, st.just("failed"), st.just("E: gone"), st.sampled_from([None, "Traceback"])),
)


class Model(MemoryStore):
    """The store with which others are compared. It opens every queue, even if a test lowers the threshold for that."""

    def _exchange_in_selected_queues(
        self, items: Sequence[Settlement], claim: Claim | None, write: Writer
    ) -> tuple[list[bool], Claimed]:
        return self._exchange_fast_or_locked(items, claim, write)

    def maintain(self, params: Maintain) -> Maintained:
        with mock.patch.object(due, "FEW_QUEUES", FEW_QUEUES):
            return super().maintain(params)


class StoreMachine(RuleBasedStateMachine):
    """Runs each operation on SQLite in memory and on the store under test, and compares the results."""

    open_store: Callable[[FakeClock], Store]

    apart: bool = False
    """Whether the store keeps queues separate, so that batches, limit keys and ``seq`` are per queue."""
    _changes_customers: bool = True
    """Whether to set what later queues inherit. A claim from very many queues copies it only into those it opens."""

    def __init__(self) -> None:
        super().__init__()
        self.clock = FakeClock()
        self._started_at = self.clock.now()
        self.model = Model(self.clock)
        self.store = type(self).open_store(self.clock)
        self.ids: list[str] = []
        self.held: list[tuple[Delivery, Delivery]] = []

    def both(self, verb: Callable[[Store], Any]) -> Any:
        """Run an operation on both stores, assert that the results are equal, and return the result."""
        expected, actual = verb(self.model), verb(self.store)
        assert actual == expected, f"\n got {actual}\nwant {expected}"
        return expected

    @initialize(
        settings=st.fixed_dictionaries(dict.fromkeys(QUEUES, configs)), plain=st.sampled_from([False, False, True])
    )
    def configure(self, settings: dict[str, QueueConfig], plain: bool) -> None:
        """Configure the queues. With ``plain``, nearly all tasks are eligible for the stores' fast paths."""
        self.plain = plain
        self.both(lambda store: store.configure_queues(self._supported(settings)))

    def _supported(self, settings: dict[str, QueueConfig]) -> dict[str, QueueConfig]:
        if not self.store.facts.fairness:
            settings = {
                name: replace(config, partition_max_running=None, partition_rate=None)
                for name, config in settings.items()
            }
        if self.store.facts.fairness:
            return settings
        return {name: replace(config, share=None) for name, config in settings.items()}

    @rule(batch=st.lists(contents, min_size=1, max_size=4))
    def enqueue(self, batch: list[dict[str, Any]]) -> None:
        """Enqueue a batch."""
        if self.apart:
            batch = [{**content, "queue": batch[0]["queue"]} for content in batch]
        messages = [self._message(content) for content in batch]

        def operation(store: Store) -> Any:
            try:
                return store.enqueue(Enqueue(messages=messages))
            except IdempotencyConflict as conflict:
                return (conflict.key, conflict.task_id)
            except QueueFull as full:
                return (full.queue, full.max_queued, full.queued)

        self.both(operation)
        self.ids += [message.id for message in messages]

    @rule(batch=st.lists(contents, min_size=1, max_size=2), key=replaced_keys, at=st.sampled_from([None, 5, 40]))
    def _replace_by_key(self, batch: list[dict[str, Any]], key: str, at: int | None) -> None:
        """Replace the task of a key, sometimes at an absolute time, and in a batch with another message."""
        messages = [self._message({**content, "queue": batch[0]["queue"], "debounce": None}) for content in batch]
        messages[1:] = [message for message in messages[1:] if message.key != key]
        messages[0] = msgspec.structs.replace(
            messages[0],
            body=encode(Envelope(has_cancel_intent=True)),
            key=key,
            key_ttl=None,
            key_until="retention",
            retention=messages[0].retention or None,
            run_after=messages[0].run_after if at is None else Moment(self._started_at + at * SECOND, relative=False),
        )
        self._change_by_key(lambda store: store.replace_tasks(messages))
        self.ids += [message.id for message in messages]

    @rule(key=replaced_keys, queue=st.sampled_from(QUEUES), handler=handlers)
    def _cancel_by_key(self, key: str, queue: str, handler: str) -> None:
        """Cancel the tasks of a key, and compare its holders."""
        self._change_by_key(lambda store: store.cancel_key(key, queue, [handler]))
        self._change_by_key(lambda store: [holder[:4] for holder in store.holders_in_all_queues(key)])

    def _change_by_key(self, change: Callable[[Store], Any]) -> None:
        def operation(store: Store) -> Any:
            try:
                return change(store) if store.facts.complete else None
            except IdempotencyConflict as conflict:
                return (conflict.key, conflict.task_id)
            except QueueFull as full:
                return (full.queue, full.max_queued, full.queued)

        if self.store.facts.complete:
            self.both(operation)

    def _message(self, content: dict[str, Any]) -> Message:
        values = dict(content)
        odd = values.pop("odd")
        if self.plain and not odd:
            values |= dict.fromkeys(ODDITIES)
        if values["limit"] and values["limit"].budget and not self.store.facts.complete:
            values["limit"] = None
        if not self.store.facts.fairness:
            values["failed_retention"] = None
        if self.apart and values["limit"]:
            values["limit"] = replace(values["limit"], key=f"{values['queue']}:{values['limit'].key}")
        code, weight, max_running = values.pop("code"), values.pop("weight"), values.pop("max_running")
        rate = values.pop("partition_rate")
        rate = rate if self.store.facts.fairness else None
        if not self.store.facts.fairness:
            values |= {"debounce": None, "key_until": values["key_until"].replace("started", "finished")}
        if values["debounce"] is not None:
            values |= dict.fromkeys(("key", "run_after", "expires", "deadline"))
            code = code if code and code.startswith("!") else None
        if values["key"] is None or values["key_until"] == "started":
            values["key_ttl"] = None
        is_ordered = bool(code and code.startswith("!"))
        if is_ordered and values["customer"] and self.store.facts.fairness:
            partition: Partition | None = Partition(code)
            values["customer"] = Partition(values["customer"], weight, max_running, rate=rate)
        else:
            max_running, rate = (None, None) if is_ordered else (max_running, rate)
            partition = Partition(code, weight, max_running, rate=rate) if code else None
            values["customer"] = None
        task_id = new_id()
        envelope = Envelope(headers={"call": task_id} if values["debounce"] else {})
        return for_store(Message(id=task_id, body=encode(envelope), partition=partition, **values))

    @rule(
        queues=queue_sets,
        n=st.integers(1, 8),
        worker=st.sampled_from(["w1", "w2"]),
        can=capabilities,
        keys=st.sampled_from([True, True, True, False]),
        without=exclusions,
    )
    def claim(
        self,
        queues: list[str],
        n: int,
        worker: str,
        can: list[tuple[str, str]] | None,
        keys: bool,
        without: tuple[tuple[str, str], ...],
    ) -> None:
        """Claim tasks, sometimes restricted to certain handlers."""
        if self.plain:
            can, keys = None, True
        params = Claim(queues=queues, limit=n, worker=worker, lease=LEASE, handlers=can, keys=keys, without=without)
        self._compare_claims(queues, self.model.claim(params), self.store.claim(params))

    @rule(queues=queue_sets, n=st.integers(1, 3), without=st.sampled_from([[("g", "")], [("g", ""), ("h", "!")]]))
    def claim_and_set_aside(self, queues: list[str], n: int, without: list[tuple[str, str]]) -> None:
        """Claim as a worker that has found that no worker can run some handlers."""
        set_aside = [(queue, *pair) for queue in queues for pair in without] if self.store.facts.fairness else []
        params = Claim(queues=queues, limit=n, worker="w1", lease=LEASE, without=without, set_aside=set_aside)
        self._compare_claims(queues, self.model.claim(params), self.store.claim(params))

    @rule(queues=queue_sets)
    def claim_until_empty(self, queues: list[str]) -> None:
        """Claim single tasks until a claim is empty and has no ``more``. Check that the next claim agrees."""
        params = Claim(queues=queues, limit=1, worker="w1", lease=LEASE)

        def finds_work() -> bool:
            expected = self.model.claim(params)
            self._compare_claims(queues, expected, self.store.claim(params))
            return bool(expected.deliveries or expected.more)

        if not all(finds_work() for _ in range(MAX_CLAIMS)):
            assert not finds_work(), "a claim has reported that no task can start, although one can"

    @rule(queues=queue_sets, n=st.integers(1, 3), size=st.integers(2, 4), can=capabilities)
    def claim_batches(self, queues: list[str], n: int, size: int, can: list[tuple[str, str]] | None) -> None:
        """Claim as a worker whose handler ``h`` is a batch handler."""
        batches = [("h", size)] if self.store.facts.fairness else []
        params = Claim(queues=queues, limit=n, worker="w2", lease=LEASE, handlers=can, runs=False, batches=batches)
        self._compare_claims(queues, self.model.claim(params), self.store.claim(params))

    def _compare_claims(self, queues: list[str], expected: Claimed, actual: Claimed) -> None:
        answers = [[_plain(delivery) for delivery in side.deliveries] for side in (actual, expected)]
        assert answers[0] == answers[1], f"\n got {answers[0]}\nwant {answers[1]}"
        assert actual.more == expected.more
        if not expected.deliveries and actual.next_due != expected.next_due:
            # A store may also report the next token of a queue that has no ready task.
            has_rate = any(stats.config.rate for stats in self.model.stats(queues))
            assert has_rate, f"next_due: got {actual.next_due}, want {expected.next_due}"
        self.held += zip(expected.deliveries, actual.deliveries, strict=True)
        if self.apart and expected.more:  # a peek and a claim are two steps, and the second promotes returned tasks
            self.model.maintain(Maintain())
            self.store.maintain(Maintain())

    @rule(picks=st.lists(st.tuples(st.integers(0, 30), outcomes), min_size=1, max_size=5))
    def settle(self, picks: list[tuple[int, Outcome]]) -> None:
        """Settle some of the claimed deliveries, including stale ones."""
        expected, actual = self._settlements(picks)
        assert self.store.settle(actual) == self.model.settle(expected)

    @rule(
        picks=st.lists(st.tuples(st.integers(0, 30), outcomes), min_size=1, max_size=5),
        queues=queue_sets,
        n=st.integers(1, 5),
        without=exclusions,
    )
    def settle_and_claim(
        self, picks: list[tuple[int, Outcome]], queues: list[str], n: int, without: tuple[tuple[str, str], ...]
    ) -> None:
        """Settle and claim in one call, without runs, as workers do."""
        expected, actual = self._settlements(picks)
        params = Claim(queues=queues, limit=n, worker="w1", lease=LEASE, runs=False, without=without)
        expected_results, want_claim = self.model.settle_and_claim(expected, params)
        results, claim = self.store.settle_and_claim(actual, params)
        assert results == expected_results
        self._compare_claims(queues, want_claim, claim)

    @rule()
    def ack_all(self) -> None:
        """Acknowledge everything in claim order."""
        expected, actual = self._settlements([(index, Ack()) for index in range(len(self.held))])
        assert self.store.settle(actual) == self.model.settle(expected)
        self.held.clear()

    def _settlements(self, picks: list[tuple[int, Outcome]]) -> tuple[Settle, Settle]:
        if not self.store.offered.fairness:
            picks = [
                (index, Defer(outcome.delay) if isinstance(outcome, Suspend) else outcome) for index, outcome in picks
            ]
        if not self.store.facts.fairness:
            picks = [
                (index, Defer(outcome.delay) if type(outcome) is DeferLimit else outcome) for index, outcome in picks
            ]
        pairs = [(self.held[index % len(self.held)], outcome) for index, outcome in picks] if self.held else []
        attaches_limits = self.store.facts.complete and not self.apart
        pairs = [
            (pair, Yield() if type(outcome) is WithLimit and (pair[0].limit_key or not attaches_limits) else outcome)
            for pair, outcome in pairs
        ]
        sides = [
            [
                Settlement(
                    pair[side], outcome, 1000 * number, REPORTED_COSTS[number % 5], ran_for=DURATIONS[number % 4]
                )
                for number, (pair, outcome) in enumerate(pairs)
            ]
            for side in (0, 1)
        ]
        return Settle(items=sides[0]), Settle(items=sides[1])

    @rule(picks=st.lists(st.tuples(st.integers(0, 30), st.booleans(), progress_reports), min_size=1, max_size=5))
    def extend(self, picks: list[tuple[int, bool, Progress | None]]) -> None:
        """Renew the leases of some claimed deliveries."""
        if not self.held:
            return
        chosen = [(self.held[index % len(self.held)], started, reported) for index, started, reported in picks]
        sides = [[Renewal(pair[side], started, reported) for pair, started, reported in chosen] for side in (0, 1)]
        assert self.store.extend(Extend(items=sides[1])) == self.model.extend(Extend(items=sides[0]))

    @rule(index=st.integers(0, 30), keys=st.sets(st.sampled_from(["step:a", "step:b", "message:m"]), min_size=1))
    def save_checkpoints(self, index: int, keys: set[str]) -> None:
        """Store values under a claimed delivery, which may be stale."""
        if self.held and self.store.offered.fairness:
            expected, actual = self.held[index % len(self.held)]
            values = dict.fromkeys(sorted(keys), f'{{"value":{index}}}')
            saved = self.store.save_checkpoints(actual, values)
            saved_in_model = self.model.save_checkpoints(expected, values)
            assert saved in (saved_in_model, bool(saved_in_model))

    @rule(picks=st.lists(st.integers(0, 200), max_size=2), key=st.sampled_from(["message:m", "message:m", "message:n"]))
    def send_messages(self, picks: list[int], key: str) -> None:
        """Send a message to some tasks, and to those that were claimed last."""
        ids = [*self._ids(picks), *(delivery.id for delivery, _ in self.held[-3:])]
        if self.store.offered.fairness:
            self.maintain(None)  # stores differ in whether a message promotes the queue's other due tasks
            self.both(lambda store: [store.send_message(task_id, key, "{}") for task_id in ids])

    @rule(picks=st.lists(st.integers(0, 200), min_size=1, max_size=3))
    def run_now(self, picks: list[int]) -> None:
        """End the delays of some tasks."""
        if self.store.facts.fairness:
            self.maintain(None)  # as for a message
            self.both(lambda store: store.end_delays(self._ids(picks)))

    @rule(picks=st.lists(st.integers(0, 200), min_size=1, max_size=6))
    def clear_checkpoints(self, picks: list[int]) -> None:
        """Discard the values of those of some tasks that are dead letters."""
        empty: dict[str, dict[str, str]] = {task_id: {} for task_id in self._ids(picks)}
        if self.store.offered.fairness:
            self.both(lambda store: store.replace_checkpoints("", empty))

    @invariant()
    def checkpoints_agree(self) -> None:
        """Check that every task that exists has the same values in both stores."""
        if self.store.facts.fairness:
            self.both(lambda store: stored_values(store, [task.id for task in self.model.get(self.ids) if task]))

    @rule(seconds=st.sampled_from([0.5, 1, 4, 11, 60]))
    def advance(self, seconds: float) -> None:
        """Advance the clock."""
        self.clock.advance(seconds)

    @rule(limit=st.sampled_from([None, None, 1, 2]))
    def maintain(self, limit: int | None) -> None:
        """Run maintenance to completion. Stores may differ in which records they delete in which round."""
        self.both(lambda store: _maintain_fully(store, limit))

    @rule(queue=st.sampled_from(QUEUES), paused=st.booleans())
    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume a queue."""
        self.both(lambda store: store.pause_queue(queue, paused))

    @rule(settings=st.dictionaries(st.sampled_from(QUEUES), configs, max_size=2), overwrite=st.booleans())
    def reconfigure(self, settings: dict[str, QueueConfig], overwrite: bool) -> None:
        """Change queue settings, or only report the differences. A queue's order is never changed."""
        orders = {stats.name: stats.config.order for stats in self.model.stats()}
        configs = {name: replace(config, order=orders.get(name, config.order)) for name, config in settings.items()}
        self.both(lambda store: store.configure_queues(self._supported(configs), overwrite))

    @rule(queue=st.sampled_from(QUEUES))
    def delete_queue(self, queue: str) -> None:
        """Delete a queue, if it has no unfinished tasks."""
        if self.both(lambda store: store.delete_queue(queue)):  # a stale settle recreates the queue in some stores
            self.held = [pair for pair in self.held if pair[0].queue != queue]

    @rule(name=st.sampled_from(["m", "n"]), owner=st.sampled_from(["w1", "w2"]), free=st.booleans())
    def lock(self, name: str, owner: str, free: bool) -> None:
        """Acquire or release a named lease."""
        self.both(lambda store: store.unlock(name, owner) if free else store.lock(name, owner, 5 * SECOND))

    @rule(name=st.sampled_from(["w1", "w2"]), gone=st.booleans())
    def worker(self, name: str, gone: bool) -> None:
        """Register or unregister a worker."""
        row = WorkerInfo(id=name, host="h", pid=1, queues=["a"], pool="solo", concurrency=1, version="1", started_at=0)
        self.both(lambda store: store.forget(name) if gone else store.heartbeat(row, 5 * SECOND))
        self.both(lambda store: [(worker.id, worker.seen_at) for worker in store.workers()])

    @rule(queue=st.sampled_from(QUEUES), code=st.sampled_from(["!x", "!y", "p"]), paused=st.booleans())
    def pause_partition(self, queue: str, code: str, paused: bool) -> None:
        """Pause or resume a partition."""
        self.both(lambda store: store.pause_partition(queue, code, paused))

    @rule(key=limit_keys, duration=st.sampled_from([None, 2 * SECOND, 9 * SECOND]), paused=st.booleans())
    def pause_limit(self, key: str, duration: int | None, paused: bool) -> None:
        """Pause or resume a limit key."""
        for store in (self.model, self.store) if self.store.facts.complete and not self.apart else ():
            if paused:
                store.pause_limit(key, duration)
            else:
                store.resume_limit(key)

    @rule(rules=st.sampled_from(RULES))
    def define_limits(self, rules: str) -> None:
        """Replace the limit rules."""
        for store in (self.model, self.store) if self.store.facts.complete and not self.apart else ():
            revision = store.limit_definitions().revision
            assert store.define_limits(StoredDefinitions(revision + 1, "{}", rules), revision)
            for key in ("u:1", "u:2", "u:3"):
                store.refresh_limit(key, 0)

    @rule(after=st.sampled_from(["", "", "u:1"]), limit=st.integers(1, 3))
    def list_limits(self, after: str, limit: int) -> None:
        """List one page of the busy limit keys."""
        if self.store.facts.complete:
            assert self.store.busy_limits(after=after, limit=limit) == self.model.busy_limits(after=after, limit=limit)

    @rule(
        queue=st.sampled_from(QUEUES),
        code=st.sampled_from(["p", "q"]),
        weight=st.sampled_from([None, 1, 4]),
        max_running=st.sampled_from([None, 0, 1, 3]),
    )
    def change_partition(self, queue: str, code: str, weight: int | None, max_running: int | None) -> None:
        """Change the settings of a partition, which may not be live."""
        if self.store.facts.complete:
            change = (queue, code, weight, max_running)
            assert self.store.change_partition(*change) == self.model.change_partition(*change)

    @rule(queue=st.sampled_from(QUEUES), code=st.sampled_from(["p", "q"]), rate=st.sampled_from([0, *PARTITION_RATES]))
    def change_partition_rate(self, queue: str, code: str, rate: RateSetting) -> None:
        """Set or remove the rate of a partition, which may not be live."""
        if self.store.facts.fairness and self.store.facts.fairness:
            change = (queue, code, None, None, Partition(code), rate)
            assert self.store.change_partition(*change) == self.model.change_partition(*change)

    @rule(queue=st.sampled_from(QUEUES), code=st.sampled_from(["p", "q"]))
    def reset_partition(self, queue: str, code: str) -> None:
        """Restore the declared settings of a partition, which may have no others."""
        if self.store.facts.fairness:
            assert self.store.reset_partition(queue, code) == self.model.reset_partition(queue, code)

    @rule(code=st.sampled_from(["p", "q"]), changes=st.sampled_from(CUSTOMER_CHANGES))
    def _change_customer(self, code: str, changes: dict[str, Any]) -> None:
        """Change a customer's settings in all queues, including later ones."""
        for store in (self.model, self.store) if self._changes_customers and self.store.facts.complete else ():
            store.change_customer(code, changes)
            follow_record(store, code, changes, ())

    @rule(name=st.sampled_from(["g", "g", "h"]), paused=st.sampled_from([True, False, False]))
    def _pause_handler(self, name: str, paused: bool) -> None:
        """Pause or resume a handler."""
        for store in (self.model, self.store) if self.store.facts.complete else ():
            store.pause_handler(name, paused)
        self.both(lambda store: store.paused_handlers())

    @rule(queue=st.sampled_from(QUEUES), code=st.sampled_from(["!x", "!y"]), skip=st.booleans())
    def free_partition(self, queue: str, code: str, skip: bool) -> None:
        """Release a held partition, or skip its first task."""
        self.both(lambda store: (store.skip_head if skip else store.release_partition)(queue, code))

    @rule(picks=st.lists(st.integers(0, 200), min_size=1, max_size=4))
    def cancel(self, picks: list[int]) -> None:
        """Cancel some tasks."""
        self.both(lambda store: store.cancel(self._ids(picks)))

    @rule(picks=st.lists(st.integers(0, 200), min_size=1, max_size=6), queue=st.sampled_from([None, *QUEUES]))
    def replay(self, picks: list[int], queue: str | None) -> None:
        """Replay some tasks. Only the dead letters among them are enqueued again."""
        dead = self.model.find(Find(states=[TaskState.FAILED], limit=2)).tasks
        ids = [*self._ids(picks), *(task.id for task in dead)]
        if self.apart and queue is not None:  # a limit key is counted separately in another queue
            ids = [task.id for task in self.model.get(ids) if task and (task.limit is None or task.queue == queue)]
        self.both(lambda store: store.replay(list(dict.fromkeys(ids)), queue))

    @rule(picks=st.lists(st.integers(0, 200), min_size=1, max_size=2))
    def purge(self, picks: list[int]) -> None:
        """Delete some finished tasks."""
        self.both(lambda store: store.purge(self._ids(picks)))

    def _ids(self, picks: list[int]) -> list[str]:
        return list(dict.fromkeys(self.ids[pick % len(self.ids)] for pick in picks)) if self.ids else []

    @invariant()
    def tasks_agree(self) -> None:
        """Check that every task is identical in both stores."""
        self.both(lambda store: [task and self._seen(task) for task in store.get(self.ids)])

    @invariant()
    def queues_agree(self) -> None:
        """Check that every queue and partition is identical in both stores."""
        self.both(lambda store: store.stats())
        self.both(lambda store: store.limits())
        for queue in QUEUES:
            self.both(partial(self._partitions, queue=queue))

    @staticmethod
    def _partitions(store: Store, queue: str) -> Any:
        return store.partitions(queue)

    @rule(
        queue=st.sampled_from([None, *QUEUES]),
        states=st.lists(st.sampled_from(list(TaskState)), max_size=2, unique=True),
        code=codes,
        tag=st.sampled_from([None, "red"]),
        limit=st.integers(1, 5),
    )
    def find(self, queue: str | None, states: list[TaskState], code: str | None, tag: str | None, limit: int) -> None:
        """List tasks page by page."""
        after: str | None = None
        for _ in range(3):
            params = Find(queue=queue, states=states, partition=code, tag=tag, limit=limit, after=after)
            page = self.both(partial(self._page, params=params))
            after = page.cursor
            if after is None:
                break

    @rule(
        queue=st.sampled_from([None, *QUEUES]),
        states=st.lists(st.sampled_from(list(TaskState)), max_size=2, unique=True),
        code=codes,
        look=st.integers(1, 9),
    )
    def find_in_short_pages(self, queue: str | None, states: list[TaskState], code: str | None, look: int) -> None:
        """Check that the pages contain each task exactly once, however few records a page may examine."""
        params = Find(queue=queue, states=states, partition=code, limit=3, look=look)
        listed = []
        page = self.store.find(params)
        while page.cursor is not None:
            listed += page.tasks
            page = self.store.find(replace(params, after=page.cursor))
        all_of_them = self.model.find(replace(params, limit=1000, look=None)).tasks
        assert sorted(task.id for task in [*listed, *page.tasks]) == sorted(task.id for task in all_of_them)

    def _page(self, store: Store, params: Find) -> Any:
        page = store.find(params)
        return replace(page, tasks=[self._seen(task) for task in page.tasks])

    def _seen(self, task: TaskInfo) -> TaskInfo:
        return msgspec.structs.replace(task, seq=0) if self.apart else task

    def teardown(self) -> None:
        """Close both stores."""
        self.store.close()
        self.model.close()


def _maintain_fully(store: Store, limit: int | None) -> tuple[int, int, int]:
    """Run maintenance to completion, and return how many tasks were promoted, reaped and deleted."""
    promoted = reaped = deleted = 0
    while True:
        done = store.maintain(Maintain(limit=limit))
        promoted, reaped, deleted = promoted + done.promoted, reaped + done.reaped, deleted + done.deleted
        if not done.more:
            return promoted, reaped, deleted


def _plain(delivery: Delivery) -> Delivery:
    """Return the delivery without its store-specific token."""
    return msgspec.structs.replace(delivery, token=None)


def machine(opener: Callable[[FakeClock], Store], *, apart: bool = False) -> type[StoreMachine]:
    """Return a Hypothesis state machine that compares a store with SQLite in memory.

    Args:
        opener: Opens an empty store that uses the given clock.
        apart: Whether the store keeps queues separate, so that batches, limit keys and ``seq`` are per queue.

    """
    return type("ComparedWithSqlite", (StoreMachine,), {"open_store": staticmethod(opener), "apart": apart})
