"""Declaring, creating and controlling schedules."""

import logging
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from taskmq import App, ConfigError, InvalidArgument, ScheduleNotFound, TaskState, current
from taskmq._jobs.schedules.scheduler import change, decide_due, declare, read_all
from taskmq._rules.schedule import Cron, Definition, define
from taskmq._stores.base import ENQUEUE_BATCH, Claim
from taskmq._stores.facts import Facts
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq._stores.values.scheduling import WriteSchedule
from taskmq.testing.clock import FakeClock

TIMEOUT = 30.0
NOON = datetime(2027, 3, 15, 12, tzinfo=UTC)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock(int(NOON.timestamp() * 1e6))


@pytest.fixture
def app(clock: FakeClock) -> Iterator[App]:
    """An app whose store has the test's clock."""
    with App("memory://") as app:
        app._store = MemoryStore(clock)
        yield app


def bill(amount: int) -> None: ...


# ── the examples ──


def test_worker_runs_declared_schedule(tmp_path: Path) -> None:
    """A handler that says when it runs, runs then, and knows the time it stands for, in its schedule's zone."""
    app = App(f"sqlite:///{tmp_path}/q.db")
    ran, seen = threading.Event(), []

    @app.cron("* * * * *", tz="Europe/Warsaw", name="never-now")
    @app.every("1s")
    @app.task(queue="reports", priority=3, name="poll")
    def poll() -> None:
        seen.append((current().tick, current().priority))
        ran.set()

    with closing(app), app.worker(concurrency=1):
        assert ran.wait(TIMEOUT)
    tick, priority = seen[0]
    assert tick is not None
    assert priority == 3
    assert (tick.microsecond, tick.utcoffset()) == (0, timedelta())
    assert abs(datetime.now(UTC) - tick) < timedelta(seconds=TIMEOUT)
    assert poll.name == "poll"


def test_unscheduled_tasks_have_no_tick() -> None:
    app, seen = App("memory://"), []

    @app.every("1h")
    def report() -> None:
        seen.append(current().tick)

    with app, app.worker(concurrency=1) as worker:
        report.enqueue()
        assert worker.drain(TIMEOUT)
    assert seen == [None]


def test_one_off_schedule_is_created_idempotently(app: App, clock: FakeClock) -> None:
    task = app.task(name="open")(bill)
    for _ in range(2):
        app.schedule("open-pl", task.using(priority=7).message(5), at=NOON + timedelta(hours=1))
    clock.advance(3600)
    decide_due(app.store)
    (scheduled_task,) = app.tasks(tag="schedule:open-pl")
    assert (scheduled_task.args, scheduled_task.priority, scheduled_task.handler) == ([5], 7, "open")
    info = app.schedule("open-pl").info()
    assert (info.status, len(info.versions)) == ("over", 1)


def test_schedule_can_be_paused_and_resumed(app: App, clock: FakeClock) -> None:
    job = app.schedule("bill", app.task(name="bill")(bill).message(5), cron="0 15 * * *", tz="Europe/Warsaw")
    warsaw = ZoneInfo("Europe/Warsaw")
    assert job.next(2) == [datetime(2027, 3, day, 15, tzinfo=warsaw) for day in (15, 16)]
    assert [start.isoformat()[-6:] for start in job.next(14)[-2:]] == ["+01:00", "+02:00"]
    job.pause()
    clock.advance(86400)
    decide_due(app.store)
    assert job.info().status == "paused"
    job.resume()
    decide_due(app.store)
    assert list(app.tasks()) == []
    clock.advance(7200)
    decide_due(app.store)
    assert [task.state for task in app.tasks()] == [TaskState.QUEUED]
    job.delete()
    with pytest.raises(ScheduleNotFound, match="no schedule 'bill'"):
        job.info()


def test_manual_run_ignores_pause_and_overlap(app: App) -> None:
    job = app.schedule("bill", app.task(name="bill")(bill).message(5), every="1h", overlap="skip")
    job.pause()
    assert len({job.run().id, job.run().id}) == 2
    past = NOON - timedelta(days=3)
    task_ids = {job.run(at=past).id for _ in range(2)}
    app.schedule("bill", app.handlers["bill"].message(6), every="1h")
    assert {job.run(at=past).id} == task_ids
    (info,) = [app.get(task_id) for task_id in task_ids]
    assert info.tick is not None
    assert info.tick.at == int(past.timestamp() * 1e6)
    assert [decision.by_hand for decision in job.info().decisions] == [True] * 3
    with pytest.raises(InvalidArgument, match="in the future"):
        job.run(at=NOON + timedelta(hours=1))


def test_declared_schedule_is_manageable_before_worker_starts(app: App) -> None:

    @app.cron("@daily", name="nightly")
    def nightly() -> None: ...

    assert app.schedule("nightly").next(1) == [datetime(2027, 3, 16, tzinfo=UTC)]
    info = app.schedule("nightly").info()
    assert (info.status, info.declared) == ("resting", True)
    assert "no live worker declares it" in info.why
    with pytest.raises(InvalidArgument, match="declared in code"):
        app.schedule("nightly", nightly.message(), every="1h")


# ── what is refused ──


def refused(app: App, call: Callable[[Any], object]) -> str:
    with pytest.raises(InvalidArgument) as caught:
        call(app)
    assert app.store.stats() == []
    assert cast(MemoryStore, app.store).schedules() == []
    return str(caught.value)


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda app: app.cron("0 3 * *"), "cron '0 3 * *' has 4 fields, not 5: minute hour day month weekday"),
        (lambda app: app.cron("0 0 3 * * *"), "has 6 fields, not 5: for seconds use every="),
        (lambda app: app.cron("0 3 * * *", tz="CEST"), "there is no time zone 'CEST': give one like 'Europe/Warsaw'"),
        (lambda app: app.every(0.5), "every 0.5 is not within 1s to 365d"),
        (lambda app: app.every("366d"), "every '366d' is not within 1s to 365d"),
        (lambda app: app.every("1h", jitter="2h"), "jitter '2h' is not within 0s to 1h"),
        (lambda app: app.every("1h", grace="2d"), "grace '2d' is not within 0s to 1d"),
        (lambda app: app.every("1h", overlap="wait"), "overlap 'wait' is not one of skip, queue, allow"),
        (lambda app: app.every("1h", misfire="never"), "misfire 'never' is not one of once, all, skip"),
        (lambda app: app.every("1h", overlop="skip"), "there is no option 'overlop': did you mean 'overlap'?"),
        (lambda app: app.every("1h")(app.task(name="shop.bill")(bill)), "cannot call shop.bill (missing a required"),
        (lambda app: app.every("1h", args=(1, 2))(bill), "(too many positional arguments): pass the handler's"),
        (lambda app: app.every("1h", name="b", args=("x",))(bill), "schedule 'b': argument 'amount: int' of"),
        (lambda app: app.every("1h", name="b", kwargs={"amount": None})(bill), "schedule 'b': argument 'amount: int'"),
        (lambda app: app.every("1h", args="de"), "args must be a list or tuple, not 'de': write args=('de',)"),
        (lambda app: app.every("1h", kwargs=[1]), "kwargs must map parameter names to values, not [1]"),
        (lambda app: app.schedule("a b"), "schedule 'a b' is not 1 to 128 characters"),
        (
            lambda app: app.schedule("x", ready(app)),
            "takes a message and one of cron= (optionally with tz=), every= or at=",
        ),
        (lambda app: app.schedule("x", ready(app), every=5, at=NOON), "takes a message and one of"),
        (lambda app: app.schedule("x", every="5m"), "None is not a message"),
        (lambda app: app.schedule("x", ready(app, key="k"), every=5), "takes no key, because every tick creates"),
        (lambda app: app.schedule("x", ready(app, delay=5), every=5), "takes no run_after"),
        (
            lambda app: app.schedule("x", ready(app, expires=NOON), every=5),
            "expires of a schedule's task must be a duration",
        ),
        (
            lambda app: app.schedule("x", ready(app, ordered_by="p"), every=5, overlap="queue"),
            "takes no ordered partition with overlap='queue'",
        ),
        (lambda app: app.schedule("x", ready(app), at=datetime(2027, 3, 15)), "has no time zone"),  # noqa: DTZ001
        (lambda app: app.schedule("x", ready(app), at=NOON - timedelta(hours=1)), "in the past, so it would never run"),
        (lambda app: app.schedule("x", ready(app), at="tomorrow"), "at 'tomorrow' is not a datetime"),
        (lambda app: app.schedule("x").next(0), "count 0 is not an integer from 1 to 1,000"),
    ],
)
def test_invalid_schedule_is_rejected(app: App, call: Callable[[Any], object], text: str) -> None:
    assert text in refused(app, call)


def ready(app: App, **options: Any) -> Any:
    return app.ref("h").using(**options).message()


def test_late_argument_error_names_the_schedule(app: App) -> None:
    app.every("1h", name="monthly", args=([1],))(bill)
    with pytest.raises(InvalidArgument, match=r"^schedule 'monthly': argument 'amount: int'"):
        app.declared["monthly"]()


def test_duplicate_schedule_name_is_rejected(app: App) -> None:
    poll = app.every("1h")(app.task(name="poll")(lambda: None))
    with pytest.raises(ConfigError, match="two schedules are named"):
        app.every("2h")(poll)


# ── stores ──


def test_store_without_schedule_support_rejects_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MemoryStore, "facts", Facts(records=True, fairness=True, complete=True))
    app = App("memory://")
    task = app.task(name="h")(lambda: None)
    with app.worker(concurrency=1) as worker:
        task.enqueue()
        assert worker.drain(TIMEOUT)
    assert app.doctor() is not None
    with pytest.raises(ConfigError, match="the store memory does not support schedules"):
        app.schedule("x", task.message(), every="1h")
    app.every("1h")(task)
    with pytest.raises(ConfigError, match="the store memory does not support schedules"):
        app.worker(concurrency=1).start()


def damage(app: App, name: str) -> None:
    store = cast(MemoryStore, app.store)
    (row,) = store.schedules([name])
    write = WriteSchedule(name=name, seen=row.revision, queue=row.queue, row=replace(row, state="["))
    assert store.write_schedules([write]) == [True]


def test_a_damaged_schedule_stops_no_others(app: App, clock: FakeClock, caplog: pytest.LogCaptureFixture) -> None:
    for name in ("bad", "good"):
        app.schedule(name, ready(app), every="1m")
    damage(app, "bad")
    clock.advance(60)
    with caplog.at_level(logging.ERROR):
        for _ in range(3):
            decide_due(app.store)
    assert [task.tags for task in app.tasks()] == [["schedule:good"]]
    assert [record.getMessage()[:23] for record in caplog.records] == ["schedule bad is damaged"]


def test_concurrent_schedule_changes_are_not_lost(app: App) -> None:
    job = app.schedule("x", ready(app), every="1h")

    def run() -> None:
        for _ in range(5):
            job.run()

    threads = [threading.Thread(target=run) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    assert len(job.info().decisions) == 40


def test_info_reports_late_tick(app: App, clock: FakeClock) -> None:
    job = app.schedule("x", ready(app), every="1m")
    clock.advance(90)
    assert "overdue" in job.info().why
    assert job.next(1) == [NOON + timedelta(minutes=2)]


def test_idle_poll_writes_nothing(app: App) -> None:
    app.schedule("x", ready(app), every="1h")
    decide_due(app.store)
    store = cast(MemoryStore, app.store)
    rows = store.schedules()
    assert decide_due(app.store).pause is not None
    assert store.schedules() == rows


def test_missing_time_zone_does_not_block_other_schedules(
    app: App, clock: FakeClock, caplog: pytest.LogCaptureFixture
) -> None:
    app.schedule("good", ready(app), every="1m")
    lost = Definition(task=replace(ready(app), id=""), trigger=Cron("* * * * *", "Mars/Phobos"))
    change(app.store, "lost", lambda schedule, now: define(schedule, "lost", lost, now))
    clock.advance(60)
    (row,) = app.store.schedules(["lost"])
    with caplog.at_level(logging.ERROR):
        for _ in range(3):
            decide_due(app.store)
    assert [task.tags for task in app.tasks()] == [["schedule:good"]]
    assert app.store.schedules(["lost"]) == [row]
    assert [record.getMessage()[:46] for record in caplog.records] == ["schedule lost does not run on this machine: th"]
    assert "no time zone 'Mars/Phobos'" in app.schedule("lost").info().why
    assert app.schedule("lost", ready(app), every="1m").info().next_at is not None


def test_a_damaged_schedule_lets_a_worker_declare_its_others(app: App, caplog: pytest.LogCaptureFixture) -> None:
    definition = Definition(task=replace(ready(app), id=""), trigger=Cron("* * * * *"))
    declare(app.store, {"bad": definition})
    damage(app, "bad")
    with caplog.at_level(logging.ERROR):
        declare(app.store, {"bad": definition, "good": definition})
    assert [stored.schedule.name for stored in read_all(app.store)] == ["good"]
    assert caplog.records[0].getMessage().startswith("schedule bad is damaged")
    with pytest.raises(InvalidArgument, match=r"schedule bad is damaged .* delete it and create it again"):
        app.schedule("bad", ready(app), every="1m")


def test_a_past_tick_that_has_fired_is_not_made_again(app: App, clock: FakeClock) -> None:
    job = app.schedule("x", ready(app), every="1h")
    clock.advance(3600)
    decide_due(app.store)
    (task,) = app.tasks()
    handle = job.run(at=NOON + timedelta(hours=1))
    assert (handle.id, handle.duplicate) == (task.id, True)
    assert len(list(app.tasks())) == 1


def test_manual_run_succeeds_when_history_write_fails(
    app: App, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = app.schedule("x", ready(app), every="1h")
    monkeypatch.setattr(MemoryStore, "write_schedules", lambda self, writes: [False])
    assert job.run().info().state is TaskState.QUEUED
    assert "is not in the history of schedule x" in caplog.text


def test_ticks_are_enqueued_as_full_queue_drains(app: App, clock: FakeClock) -> None:
    """The oldest that fit are enqueued, and the others as room comes, though the ones before are unfinished."""
    app.queue("default").configure(max_queued=4)
    job = app.schedule("x", ready(app), every="1m", misfire="all")
    clock.advance(600)
    ran: list[int] = []
    for _ in range(10):
        decide_due(app.store)
        tasks = [task for task in app.tasks() if task.state is TaskState.QUEUED]
        assert len(tasks) <= 4
        oldest = min(tasks, key=lambda task: task.tick.at if task.tick else 0)
        assert oldest.tick is not None
        ran.append(oldest.tick.at)
        app.store.cancel([oldest.id])
        clock.advance(1)
    assert ran == [int(NOON.timestamp() * 1e6) + minute * 60_000_000 for minute in range(1, 11)]
    assert {decision.outcome for decision in job.info().decisions} == {"fired"}
    decide_due(app.store)
    assert not job.info().late


def test_many_ticks_are_enqueued_in_batches(app: App, clock: FakeClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """No transaction holds more tasks than an enqueue may, however many schedules have ticks to make up."""
    for number in range(5):
        app.schedule(f"s{number}", ready(app), every="1s", misfire="all")
    clock.advance(400)
    sizes, write = [], MemoryStore.write_schedules

    def seen(store: MemoryStore, writes: Sequence[WriteSchedule]) -> list[bool]:
        sizes.append(sum(len(write.messages) for write in writes))
        return write(store, writes)

    monkeypatch.setattr(MemoryStore, "write_schedules", seen)
    assert decide_due(app.store).fired == sum(sizes) == 2000
    assert max(sizes) <= ENQUEUE_BATCH


def test_seeded_application_gets_a_new_revision_for_each_write(app: App) -> None:
    """Equal revisions would let a stale write succeed. The application's own sequence stays unchanged."""
    original_state, revisions = random.getstate(), set()
    try:
        for amount in range(3):
            random.seed(1)
            app.schedule("billing", app.ref("bill").message(amount), every="1h")
            assert random.random() == random.Random(1).random()
            revisions |= {row.revision for row in app.store.schedules()}
    finally:
        random.setstate(original_state)
    assert len(revisions) == 3


@pytest.mark.parametrize("overlap", ["skip", "queue", "allow"])
@pytest.mark.parametrize("seconds_ahead", [5, -1])
def test_only_run_of_a_moved_one_time_schedule_is_never_skipped(app, clock, overlap, seconds_ahead):
    task = app.task(name="export")(bill)
    for number in range(3):
        at = NOON + timedelta(seconds=600 * number + seconds_ahead)
        schedule = app.schedule("export", task.message(number), at=at, overlap=overlap)
        clock.advance(300)
        decide_due(app.store)
        if overlap == "skip" and number:
            (previous_run,) = app.tasks(state="queued")
            assert (schedule.info().status, schedule.info().late) == ("waiting", False)
            app.handle(previous_run.id).cancel()
        clock.advance(300)
        decide_due(app.store)
    assert sorted(run.args for run in app.tasks()) == [[0], [1], [2]]


def test_schedule_that_enqueues_many_tasks_does_not_delay_an_urgent_one(app: App, clock: FakeClock) -> None:
    charge, due_at = app.task(name="bill")(bill), NOON + timedelta(minutes=1)

    @app.task(name="bill_all", partition="large")
    def bill_all() -> None:
        app.enqueue_many(charge.using(partition="large").message(amount) for amount in range(ENQUEUE_BATCH))

    app.schedule("large", bill_all.message(), at=due_at)
    app.schedule("small", charge.using(partition="small", priority=9).message(1), at=due_at)
    clock.advance(60)
    decide_due(app.store)
    bill_all()
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    assert delivery.partition == "small"
