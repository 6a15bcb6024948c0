"""By every route, a task keeps its handler's rules, and its place among the tasks of other routes."""

import ast
import tempfile
from contextlib import nullcontext, suppress
from itertools import product
from pathlib import Path

import pytest

import taskmq
from taskmq import Debounce, IdempotencyConflict, TaskMQError
from taskmq.options import TaskOptions
from tests.support.inbox import ENGINES
from tests.system.routes import differences, routes
from tests.system.routes.differences import CELLS, Raises
from tests.system.routes.routes import ROUTES, WORK, Site
from tests.system.routes.rules import RULES, Key, Order
from tests.unit.conftest import site as django_site  # noqa: F401  # a fixture

SERVERS = ("postgresql", "mariadb", "redis", "redis-cluster")
SHARING_ROUTES = [route for route in ROUTES if route.shares_store]
ENTRY_POINTS = {
    "task.py": "Call",
    "app.py": "Call",
    "_app/enqueueing.py": "Call",
    "_app/inbox/conversion.py": "Row",
    "_jobs/long_tasks/children.py": "Child",
    "_jobs/long_tasks/child_batches.py": "Child",
    "_jobs/workflows/plan.py": "Step",
    "_server/http/enqueueing.py": "Http",
    "_server/http/routes/schedules.py": "Schedule",
    "schedules.py": "Schedule",
    "cli/importer/run.py": "File",
    "web/actions.py": "Call",
}
"""The modules that store tasks, each with the route that covers it. ``web/actions.py`` passes on ``task.message``."""
ROUTE_FOLDERS = {"django": "Django", "celery": "CeleryTask"}
OTHER_WRITERS = (
    "_stores/",
    "_operate/move/",
    "_server/store_api/",
    "_server/claims/",
    "_worker/",
    "client/store.py",
    "cli/bench",
    "testing/",
)
"""The modules that only pass on finished messages, or whose tasks have no user's handler."""


@pytest.fixture
def open_site(request):
    with tempfile.TemporaryDirectory(prefix="routes") as path:

        def open_site(store, *route_classes):
            if routes.Django in route_classes:
                request.getfixturevalue("django_site")
            return Site(store, Path(path))

        yield open_site


def cases(combinations, *servers):
    """Return every combination on SQLite, and on these servers. A taskmq server's own store is SQLite."""
    for store in ("sqlite", *servers):
        possible = [
            combination
            for combination in combinations
            if not (store != "sqlite" and routes.Http in combination)
            and (store in ENGINES or not any(getattr(kind, "needs_sql", False) for kind in combination))
        ]
        for combination in possible:
            yield pytest.param(store, *combination, id="-".join([store, *(kind.__name__ for kind in combination)]))


@pytest.mark.filterwarnings("ignore:(?s).*task attribute is deprecated")  # Celery's own ``priority``
@pytest.mark.parametrize(("store", "route", "rule"), list(cases(list(product(ROUTES, RULES)))))
def test_task_keeps_the_rule_or_differs_as_listed(open_site, store, route, rule):
    expected = CELLS.get((route, rule), rule.expected)
    with open_site(store, route) as site:
        if isinstance(expected, Raises):
            with pytest.raises(TaskMQError, match=expected.text):
                rule(route(site)).observe()
        else:
            assert rule(route(site)).observe() == expected


def share_handler(site, route_classes, **options):
    """Return the routes for one handler, and the numbers that it receives."""
    numbers, (first, second) = [], (route(site) for route in route_classes)

    def work(account: str, number: int) -> None:
        numbers.append(number)

    first.declare(work, options)
    if type(first) is type(second):
        return first, first, numbers
    second.use(first.task)
    return first, second, numbers


def worker_for(route):
    """A sender without the handler's code cannot convert an earlier row itself, and waits for a worker."""
    return route.site.app.worker(queues=[routes.ENTRY]) if isinstance(route, routes.Name) else nullcontext()


def call(number):
    return {"account": "acme", "number": number}


ROUTE_PAIRS = list(product(SHARING_ROUTES, repeat=2))
AFTER_ROWS = [pair for pair in ROUTE_PAIRS if pair[0] is routes.Row]


@pytest.mark.parametrize(
    ("store", "first", "second"),
    [
        *cases(AFTER_ROWS, *SERVERS),
        *cases([pair for pair in ROUTE_PAIRS if pair not in AFTER_ROWS]),
    ],
)
def test_two_routes_keep_one_order(open_site, store, first, second):
    with open_site(store) as site:
        *senders, numbers = share_handler(site, (first, second), **Order.options)
        for number, route in enumerate(senders * 2):
            if type(route) in differences.PASSING_ROUTES:
                site.run(routes.ENTRY)
            with worker_for(route):
                route.send(call(number), partition="acme", ordered_by="acme/7")
        site.run(WORK)
        assert numbers == [0, 1, 2, 3]


def keep(rule):
    """Return the pairs of routes that apply a rule. A sender by name passes the option itself."""
    applying = {routes.Name, *(route for route in SHARING_ROUTES if (route, rule) not in CELLS)}
    return [pair for pair in ROUTE_PAIRS if applying.issuperset(pair)]


@pytest.mark.parametrize(("store", "first", "second"), list(cases(keep(Key))))
def test_two_routes_share_one_key(open_site, store, first, second):
    with open_site(store) as site:
        *senders, numbers = share_handler(site, (first, second), key="invoice-7", expires="1h", ordered_by="acme/7")
        for route in senders:
            with worker_for(route):
                route.send(call(1), key="invoice-7", expires="1h", ordered_by="acme/7")
        with suppress(IdempotencyConflict, *[TaskMQError] * (second is routes.File)):
            senders[1].send(call(2), key="invoice-7", expires="1h", ordered_by="acme/7")
        site.run(WORK)
        assert numbers == [1]
        assert len(site.sender.errors()) == (second is routes.Row)


@pytest.mark.parametrize(
    ("store", "first", "second"), list(cases([(routes.Row, routes.Call), (routes.Call, routes.Row)], *SERVERS))
)
def test_last_debounced_call_wins(open_site, store, first, second):
    with open_site(store) as site:
        *senders, _ = share_handler(site, (first, second), debounce=Debounce("doc", wait="1h"))
        for number, route in enumerate(senders):
            route.send(call(number))
        site.run(WORK)
        assert [task.kwargs["number"] for task in site.records()] == [1]


@pytest.mark.parametrize(("store", "route"), list(cases([(routes.Django,), (routes.CeleryTask,)], *SERVERS)))
def test_framework_follows_an_earlier_row(open_site, store, route):
    with open_site(store, route) as site:
        rule = Order(route(site))
        name = "work" if route is routes.CeleryTask else f"{site.module.__name__}.work"
        for number in (0, 2):
            site.sender.insert(name, call(number))
            rule.send(number + 1)
        rule.run()
        assert rule.calls == [0, 1, 2, 3]


def test_every_option_has_a_rule():
    covered_options = {name for rule in RULES for name in rule.options}
    assert covered_options ^ differences.OPTIONS_WITHOUT_RULE.keys() == TaskOptions.__annotations__.keys()


def test_every_module_that_stores_tasks_has_a_route():
    package, names = Path(taskmq.__file__).parent, {"enqueue_many", "enqueue_in_chunks", "Enqueue", "Start"}
    modules = {
        module
        for path in package.rglob("*.py")
        if not (module := path.relative_to(package).as_posix()).startswith((*OTHER_WRITERS, *ROUTE_FOLDERS))
        and any(f"{name}(" in path.read_text() for name in names)
        and any(
            isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in names
            for node in ast.walk(ast.parse(path.read_text()))
        )
    }
    assert modules == ENTRY_POINTS.keys()
    assert {*ENTRY_POINTS.values(), *ROUTE_FOLDERS.values()} <= {route.__name__ for route in ROUTES}
