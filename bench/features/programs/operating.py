"""Pages, listings and schedules, among 30 tasks and among SIZE tasks in 20 queues. No page is cached."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import islice

from bench.features.programs import shop
from bench.features.programs.meter import SIZE, finished_count, is_wanted, measurement, sale, until
from bench.features.programs.shop import app
from taskmq import Limit
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request

SCHEDULES, TASKS_PER_CUSTOMER = 200, 6


def get_page(path: str, **query: str) -> None:
    with closing(Dashboard(app, access=lambda request: Access("kim", act=True))) as dashboard:
        assert dashboard.answer(Request(method="GET", path=path, query=query)).status == 200, path


def calls(task_id: str, workflow_id: str) -> dict[str, Callable[[], object]]:
    pages = {"overview": "/", "page of a queue": "/queues/q1", "page of a task": f"/tasks/{task_id}"}
    pages["page of a workflow"] = f"/workflows/{workflow_id}"
    for name in ("partitions", "limits", "tasks", "handlers", "failures", "schedules", "workflows"):
        pages[f"page of {name}"] = f"/{name}"
    return {
        **{name: partial(get_page, path) for name, path in pages.items()},
        "text search": partial(get_page, "/tasks", q="nobody"),
        "first 50 of `tasks()`": lambda: list(islice(app.tasks(), 50)),
        "`tasks()` of a customer": lambda: list(app.tasks(partition="c1")),
        "`why()`": partial(app.why, task_id),
        "`info()` of a customer": app.customer("c1").info,
        "`doctor()`": app.doctor,
    }


def fill(count: int, queues: int) -> str:
    """Enqueue tasks with customers, orders and limits, and return the id of the last one."""
    customers, argument = max(1, count // TASKS_PER_CUSTOMER), sale()
    tasks = (
        shop.plain.using(
            queue=f"q{number % queues}",
            partition=f"c{number % customers}",
            ordered_by=f"o{number % (2 * customers)}",
            limit=Limit(f"l{number % customers}", 2),
        )
        for number in range(count)
    )
    return app.enqueue_many(task.message(0, sale=argument) for task in tasks)[-1].id


with shop.worker():
    workflows = [shop.fan_out.enqueue(width) for width in (5, max(1, SIZE // 12))]
    until(lambda: all(handle.state().terminal for handle in workflows))
for task_count, queue_count, workflow in zip((30, SIZE), (3, 20), workflows, strict=True):
    for title, call in calls(fill(task_count, queue_count), workflow.id).items():
        if is_wanted(row := f"{task_count:,} tasks: {title}"):
            if workflow is workflows[0]:
                call()  # imports modules and prepares statements
            with measurement(row):
                call()
if is_wanted("schedules"):
    with measurement("schedules: creating one", SCHEDULES):
        for number in range(SCHEDULES):
            app.schedule(f"report-{number}", shop.recorded.message(), every="2s")
    with shop.worker():
        until(lambda: finished_count() >= SCHEDULES)
        with measurement("schedules: a tick with its task", SCHEDULES):
            until(lambda: finished_count() >= 2 * SCHEDULES)
