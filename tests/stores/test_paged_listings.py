"""Every paged listing ends, and returns each row once, with pages of one row and with each filter."""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import product

import pytest

from taskmq import App, Limit, QueueConfig, TaskState
from taskmq._stores.base import Claim, Find, Line, Settle, Settlement
from taskmq.outcome import Ack, Dead, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.unit.server.kit import running

DIRECT_STORES = ["memory", "postgresql", "mariadb", "redis", "redis-cluster"]
HOUR = 3_600_000_000
MAX_PAGES = 1000
QUEUES = {
    "strict": QueueConfig(on_dead="hold"),
    "aging": QueueConfig(order="aging", share=None),
    "shared": QueueConfig(order="aging", share="time"),
}
LINE_STATES = [state for state in TaskState if not state.terminal or state is TaskState.FAILED]


def fill(app, queue):
    """Store tasks in every state, alone, in orders, of customers and in the orders of customers, all at one time."""

    def enqueue(name, **options):
        positions = [{}, {"ordered_by": name}, {"partition": name}, {"partition": "acme", "ordered_by": f"acme/{name}"}]
        return [
            app.ref("ab"[number % 2], queue=queue, tags=["vip"] * (number > 1), **position, **options).enqueue(name)
            for number, position in enumerate(positions)
        ]

    outcomes = {"done": Ack(), "dead": Dead("failed", "error"), "retry": Retry(HOUR, "error"), "running": None}
    for name, outcome in outcomes.items():
        enqueue(name)
        deliveries = app.store.claim(Claim(queues=[queue], limit=4, worker="w", lease=HOUR, runs=False)).deliveries
        assert len(deliveries) == 4
        if outcome is not None:
            app.store.settle(Settle(items=[Settlement(delivery, outcome) for delivery in deliveries]))
    for number in (1, 1, 2, 2):
        app.ref("a", queue=queue, limit=Limit(f"{queue}:{number}", 1)).enqueue()
    app.store.claim(Claim(queues=[queue], limit=4, worker="w", lease=HOUR, runs=False))
    for handle in enqueue("cancelled"):
        handle.cancel()
    enqueue("later", delay="1h")
    for priority in (0, 0, 5):
        enqueue(f"ready-{priority}", priority=priority)
    for customer in ("paused-1", "paused-2"):
        app.ref("a", queue=queue, partition=customer, ordered_by=f"{customer}/1").enqueue()
        app.partition(queue, customer).pause()
    step = app.ref("b", queue=queue).step
    if app.store.facts.complete:
        app.start(step(step(step())))


@pytest.fixture(scope="module", params=[*DIRECT_STORES, "server"])
def store(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("listings")
    with ExitStack() as stack:
        if request.param == "server":
            server = stack.enter_context(running(folder, request_rate=1e6, request_burst=1_000_000))
            app = stack.enter_context(App(server.url, credentials=server.credentials()))
        else:
            app = stack.enter_context(App("memory://"))
            app._store = STORES[request.param](FakeClock(), folder)
        app.store.configure_queues(QUEUES)
        for queue in QUEUES:
            fill(app, queue)
        yield app.store


def task_ids(read, query):
    ids = []
    for _ in range(MAX_PAGES):
        page = read(query)
        assert len(page.tasks) <= query.limit
        ids += [task.id for task in page.tasks]
        if page.cursor is None:
            return ids
        query = replace(query, after=page.cursor)
    pytest.fail(f"the listing does not end: {query}")


def rows_one_by_one(read, cursor_name):
    rows = []
    while page := read(limit=1, **{"after": getattr(rows[-1], cursor_name)} if rows else {}):
        rows += page
        assert len(rows) < MAX_PAGES, "the listing does not end"
    return rows


def test_search(store):
    tasks = store.find(Find(limit=1000)).tasks
    filters = [
        ({}, lambda task: True),
        ({"queue": "aging"}, lambda task: task.queue == "aging"),
        ({"handler": "b"}, lambda task: task.handler == "b"),
        ({"tag": "vip"}, lambda task: "vip" in task.tags),
        ({"partition": "acme"}, lambda task: task.customer == "acme"),
        ({"partition": "acme", "queue": "strict"}, lambda task: (task.customer, task.queue) == ("acme", "strict")),
        ({"partition": "!ready-0"}, lambda task: task.partition == "!ready-0"),
        *(
            ({"states": [state]}, lambda task, state=state: task.state is state)
            for state in {task.state for task in tasks}
        ),
    ]
    assert len(filters) == 14 + store.facts.complete
    for (conditions, matches), look in product(filters, (None, 10)):
        expected_ids = sorted(task.id for task in tasks if matches(task))
        assert sorted(task_ids(store.find, Find(limit=1, look=look, **conditions))) == expected_ids, (conditions, look)
    for conditions in ({"text": "ready"}, {"created_from": 0, "created_to": store.now() + 1}):
        query = Find(queue="strict", limit=1000, **conditions)
        assert task_ids(store.find, replace(query, limit=1)) == task_ids(store.find, query) != []


@pytest.mark.parametrize("queue", QUEUES)
def test_tasks_of_a_state(store, queue):
    filters = [
        {},
        {"handler": "b"},
        {"partition": "acme"},
        {"partition": "!ready-0"},
        {"brief": True},
        {"backwards": True},
    ]
    for state, conditions in product(LINE_STATES, filters):
        if state is not TaskState.QUEUED or "backwards" not in conditions:
            query = Line(queue=queue, state=state, limit=200, **conditions)
            expected_ids = task_ids(store.line, query)
            assert (
                len(set(expected_ids)) == len(expected_ids) >= (0 if conditions or state is TaskState.WAITING else 2)
            ), query
            assert task_ids(store.line, replace(query, limit=1)) == expected_ids, query
            assert task_ids(store.line, replace(query, limit=1, look=1)) == expected_ids, query


@pytest.mark.parametrize("queue", QUEUES)
@pytest.mark.parametrize("conditions", [{}, {"stopped": True}, {"by": "turn"}], ids=["all", "stopped", "turn"])
def test_partitions(store, queue, conditions):
    read = partial(store.partitions, queue, **conditions)
    codes = [info.code for info in read(limit=200)]
    assert len(set(codes)) == len(codes) > 2
    assert [info.code for info in rows_one_by_one(read, conditions.get("by", "code"))] == codes


@pytest.mark.parametrize("store", DIRECT_STORES, indirect=True)
def test_limit_keys(store):
    keys = [info.key for info in rows_one_by_one(store.busy_limits, "key")]
    assert keys == sorted(f"{queue}:{number}" for queue in QUEUES for number in (1, 2))
