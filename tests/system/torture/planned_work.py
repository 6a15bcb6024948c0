"""Incidents that operators and customers cause on purpose: maintenance, and a long transaction."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from uuid import uuid4

from taskmq import App, Debounce, Message, OutcomeUnknown, TransportUnavailable
from tests.system.torture.checker import Verdict
from tests.system.torture.rig import DidNotHappen, wait_for
lazy from tests.system.torture.incidents import Deployment

TIMEOUT = 60.0


def _compare_runs(deployment: Deployment, labels: Iterable[str], *, may_repeat: bool = False) -> Verdict:
    """Wait until the handler ``enqueue`` has recorded these labels, and report those that are missing or repeated."""
    expected_labels = set(labels)

    def count_runs() -> Counter[str]:
        return Counter(label for (label,) in deployment.events("published"))

    with suppress(DidNotHappen):
        wait_for(lambda: expected_labels <= count_runs().keys(), "", TIMEOUT / 3, interval=0.1)
    counts = count_runs()
    return Verdict(
        enqueued=len(expected_labels),
        lost=[f"{label} was accepted, and has not run" for label in sorted(expected_labels - counts.keys())],
        repeated=[f"{label} has run {count} times" for label, count in counts.items() if count > 1 and not may_repeat],
    )


def _start_worker(deployment: Deployment) -> None:
    deployment.start_worker("--concurrency", "4")
    deployment.app.ref("publish", queue="pages").enqueue("first").result(timeout=TIMEOUT)


def open_transaction(deployment: Deployment) -> Verdict:
    """Replace 300 reminders in a transaction that stays open, while those of customers with daily plans become due."""
    from taskmq._server.database.engine import Database

    app = deployment.app
    app.queue("pages").configure(partition_rate="50/d")

    def reminders(customer: str, count: int, delay: str | int) -> list[Message]:
        remind = app.ref("publish", queue="pages", partition=customer)
        labels = [f"{customer}-{number}" for number in range(count)]
        return [remind.using(key=label, replace=True, delay=delay).message(label) for label in labels]

    app.enqueue_many(reminders("acme", 300, "1d"))
    _start_worker(deployment)
    with closing(Database(deployment.place.url)) as database, database.write() as connection:
        app.enqueue_many(reminders("acme", 300, "2d"), connection=connection)
        messages = [*reminders("bolt", 50, 0), *reminders("crest", 50, 0)]
        app.enqueue_many(messages)
        return _compare_runs(deployment, (str(message.key) for message in messages))


def read_only(deployment: Deployment) -> Verdict:
    """Make the server read-only, as before a switchover. Each kind of call must wait or raise a retryable error."""
    place = deployment.place
    assert place.read_only is not None
    with place.read_only() as (url, set_read_only), App(url) as app:
        enqueue = app.ref("publish", queue="pages")
        calls = {
            "plain": lambda: enqueue.enqueue("plain"),
            "replacing": lambda: enqueue.using(key="7", replace=True).enqueue("replacing"),
            "debounced": lambda: enqueue.using(debounce=Debounce("7", wait=1)).enqueue("debounced"),
            "step": lambda: app.start(enqueue.step("step")),
        }

        def call_until_accepted(name: str) -> None:
            end = time.monotonic() + deployment.outage + TIMEOUT
            while time.monotonic() < end:
                with suppress(TransportUnavailable):
                    calls[name]()
                    return

        deployment.start_worker("--concurrency", "4", TASKMQ_URL=url)
        enqueue.enqueue("first").result(timeout=TIMEOUT)
        set_read_only(True)
        with ThreadPoolExecutor(len(calls)) as pool:
            results = {name: pool.submit(call_until_accepted, name) for name in calls}
            time.sleep(deployment.outage)
            set_read_only(False)
        errors = {name: error for name, result in results.items() if (error := result.exception())}
        verdict = _compare_runs(deployment, calls.keys() - errors.keys())
    verdict.lost += [f"the {name} call has raised {error!r}" for name, error in errors.items()]
    return verdict


def planned_failover(deployment: Deployment) -> Verdict:
    """Promote a replica while busy, quiet and newly started producers enqueue. No accepted task may be lost."""
    return _fail_over(deployment, lambda: None)


def failover_after_restart(deployment: Deployment) -> Verdict:
    """Restart the replica, as for an update, and promote it as soon as it is in sync."""
    assert deployment.place.restart_replica is not None
    return _fail_over(deployment, deployment.place.restart_replica)


def _fail_over(deployment: Deployment, prepare: Callable[[], object]) -> Verdict:
    place, labels, has_ended = deployment.place, list[str](), threading.Event()
    assert place.promote is not None
    _start_worker(deployment)
    deployment.app.queue("pages").pause()  # a task that has run on the old primary would hide its loss

    def enqueue(app: App) -> None:
        with suppress(TransportUnavailable, OutcomeUnknown):
            app.ref("publish", queue="pages").enqueue(label := uuid4().hex)
            labels.append(label)

    def produce(delay: float, interval: float) -> None:
        with App(place.url) as app:
            enqueue(app)
            while not has_ended.wait(delay):
                enqueue(app)
                delay = interval

    def start_producers() -> None:
        while not has_ended.wait(0.1):
            with App(place.url) as app:
                enqueue(app)

    schedules = [(0.02, 0.02), (0.05, 0.05), *((number / 10, 1.5) for number in range(15))]
    with ThreadPoolExecutor(len(schedules) + 1) as pool:
        producers = [pool.submit(start_producers), *(pool.submit(produce, *schedule) for schedule in schedules)]
        try:
            time.sleep(1.5)
            prepare()
            place.promote()
            time.sleep(2)
        finally:
            has_ended.set()
    for producer in producers:
        producer.result()
    deployment.app.queue("pages").resume()
    return _compare_runs(deployment, labels, may_repeat=True)
