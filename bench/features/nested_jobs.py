"""Measure nested jobs: the cost of a page in a job that continues page by page, and a payroll of four levels.

The payroll's wall time needs an idle machine. Its CPU times and round trips depend less on other load.

python -m bench.features.nested_jobs [STORE…] [TASKS]
"""

import time
from contextlib import closing
from functools import partial
from typing import Any

from bench.support.common import Median, duration, report, seconds
from bench.support.cpu import tree_cpu_time
from bench.support.stores import NAMES, SQL, each_store, new_url, redis_of, server_of
from taskmq import App, current
from tests.support.counting_proxy import CountingProxy

EARLY_PAGE, LATE_PAGE, WINDOW = 40, 300, 20
EMPLOYEES, TASKS_PER_EMPLOYEE = 20, 4


def measure(store: str, tasks: int) -> None:
    """Print the rows of one store."""
    name = NAMES[store]
    for link in ("returned steps", "awaited children"):
        early_cost, late_cost = (Median([cost]) for cost in page_costs(store, link))
        title = f"CPU time of page {LATE_PAGE} with {link}, relative to page {EARLY_PAGE}"
        report(title, name, late_cost, duration, late_cost.over(early_cost))
    departments = max(1, tasks // (EMPLOYEES * TASKS_PER_EMPLOYEE))
    count = 1 + departments * (1 + EMPLOYEES * TASKS_PER_EMPLOYEE)
    wall, client, server = (Median([cost]) for cost in payroll_costs(store, departments))
    report(f"a job of {count:,} tasks at four levels", name, wall, duration)
    report("CPU time of that job in the worker", name, client, duration)
    if store in (*SQL, "redis"):
        report("CPU time of that job in the store", name, server, duration)
        with closing(CountingProxy(new_url(store))) as proxy, App(proxy.url) as app:
            run = add_payroll(app)
            with app.worker(concurrency=8):
                round_trips = proxy.count(partial(run, departments))
        report("round trips for each task of that job", name, Median([round_trips / count]), "{:.1f}".format)


def server_cpu_time(store: str) -> float:
    """Return the CPU seconds of the store's server, or 0 if it has none."""
    if store in SQL:
        return tree_cpu_time(server_of(store).pid)
    return tree_cpu_time(redis_of().server.pid) if store.startswith("redis") else 0.0


def page_costs(store: str, link: str) -> tuple[float, float]:
    """Return the CPU seconds of the worker and the store for one page, around the early and the late page."""
    cpu_times: dict[int, float] = {}
    marks = [number + offset for number in (EARLY_PAGE, LATE_PAGE) for offset in (-WINDOW, WINDOW)]
    with App(new_url(store)) as app:

        @app.task(name="page")
        def page(number: int) -> Any:
            if number in marks and number not in cpu_times:
                cpu_times[number] = time.process_time() + server_cpu_time(store)
            if number == marks[-1]:
                return number
            if link == "returned steps":
                return page.step(number + 1)
            return current().result(current().spawn("next", page.message(number + 1)))

        with app.worker():
            page.enqueue(1)
            while marks[-1] not in cpu_times:
                time.sleep(0.1)
    first, second, third, fourth = (cpu_times[mark] / (2 * WINDOW) for mark in marks)
    return second - first, fourth - third


def add_payroll(app: App) -> Any:
    """Register a payroll whose levels alternate between steps and children, and return the function that runs it."""

    @app.task(name="amount")
    def amount(number: int) -> int:
        return number

    @app.task(name="total")
    def total(first: int, second: int) -> int:
        return first + second

    @app.task(name="employee")
    def employee() -> Any:
        return total.step(amount.step(1), amount.step(2))

    @app.task(name="department")
    def department() -> int:
        task = current()
        return sum(task.results([task.spawn(str(number), employee.message()) for number in range(EMPLOYEES)]))

    @app.task(name="payroll", partition="acme", ordered_by="acme/payroll")
    def payroll(departments: int) -> Any:
        return [department.step() for _ in range(departments)]

    def run(departments: int) -> None:
        assert payroll.enqueue(departments).result(timeout=600) == [3 * EMPLOYEES] * departments

    return run


def payroll_costs(store: str, departments: int) -> tuple[float, float, float]:
    """Return the seconds that a payroll takes, and the CPU seconds of the worker and of the store."""
    with App(new_url(store)) as app:
        run = add_payroll(app)
        with app.worker(concurrency=8):
            client, server = time.process_time(), server_cpu_time(store)
            wall = seconds(partial(run, departments))
            return wall, time.process_time() - client, server_cpu_time(store) - server


if __name__ == "__main__":
    each_store(measure, 2000)
