"""Every feature that a user can switch on for a task: how to switch it on, and what it promises.

Features act in the order of this file, so those that end an attempt or delete records come last.
"""

# ruff: noqa: RUF012  # the settings of a feature are never changed

import json
import logging
import sqlite3
from contextlib import closing
from dataclasses import asdict
from datetime import UTC, datetime
from itertools import groupby, pairwise

from taskmq import Dead, Debounce, Defer, Partition, Retry, RetryLater, TaskState, current
from taskmq._app.inbox.conversion import InboxConverter
from taskmq._app.inbox.schema import create_statements
from taskmq._jobs.workflows.runtime import with_retention
from taskmq._model.message import DAY
from taskmq.options import TaskOptions
from tests.system.pairs.scenario import OTHER_QUEUE, QUEUE, REGULAR_TASKS, SECRET, WAIT, EncryptedItem, Feature

HOUR = 3600
PERIOD = 1.0
"""The seconds of a rate or a budget."""

# ── order and time ──


class Priority(Feature):
    """Priorities"""

    page = "priority.md"
    options = {"priority": 5}

    def operate(self):
        self.scenario.app.handlers["echo"].using(priority=4).enqueue(self.scenario.item_type("bystander"))

    def check(self):
        for deliveries in self.scenario.claims:
            ranks = [task.queue != QUEUE for task in deliveries if task.queue == QUEUE or task.priority == 4]
            if self.scenario.batch_size:  # the rest of an ordered batch comes last in the claim
                ranks = [rank for index, rank in enumerate(ranks) if rank not in ranks[:index]]
            assert ranks == sorted(ranks)


class Delay(Feature):
    """Delays"""

    page = "enqueueing.md#running-a-task-later"
    options = {"delay": WAIT}

    def check(self):
        assert all(run.time >= self.scenario.created_at[run.name] + WAIT for run in self.scenario.runs)


class OrderedPartition(Feature):
    """Orders"""

    page = "order.md"
    options = {"ordered_by": "orders"}

    def check(self):
        runs = [run for run in self.scenario.runs if run.name in REGULAR_TASKS]
        for previous, run in pairwise(self.scenario.runs):
            assert previous.round < run.round or previous.call == run.call
        if self.scenario.batch_size:  # a batch that fails is repeated in halves
            runs = list({run.name: run for run in runs}.values())
        assert tuple(name for name, _ in groupby(run.name for run in runs)) == REGULAR_TASKS


class LaterQueue(Feature):
    """A customer's pause in a later queue"""

    page = "customers.md#pauses"
    options = {"partition": "acme"}

    def register(self, app):
        if self.scenario.release == 1:
            with self.scenario.backend.open_app() as earlier_app:  # it has no handler that uses the queue
                earlier_app.queue(OTHER_QUEUE).resume()
                earlier_app.customer("acme").pause()

    def operate(self):
        if self.count("round") == 1:
            self.resume_at = self.scenario.backend.now() + 2 * WAIT
        if self.scenario.backend.now() >= self.resume_at and self.count("due") == 1:
            self.scenario.app.customer("acme").resume()

    def check(self):
        assert self.scenario.runs[0].time >= self.resume_at


class ParallelPartition(Feature):
    """Customers"""

    page = "customers.md"
    options = {"partition": Partition("acme", max_running=2)}

    def check(self):
        assert self.scenario.most_concurrent() <= 2


# ── limits ──


class ConcurrencyLimit(Feature):
    """Concurrency limits by key"""

    page = "limits.md#limiting-by-key"
    limit = {"n": 2}

    def check(self):
        assert self.scenario.most_concurrent() <= 2


class RateLimit(Feature):
    """Rate limits by key"""

    page = "limits.md#limiting-by-key"
    limit = {"rate": "2/s"}

    def check(self):
        assert self.scenario.most_starts(PERIOD) <= 2


class Budget(Feature):
    """Budgets"""

    page = "limits.md#budgets-and-costs"
    limit = {"budget": "100/s", "cost": 40}

    def check(self):
        assert self.scenario.most_starts(PERIOD, only_complete=True) <= 2  # a run that only waits is free


class CustomerBudget(Feature):
    """A customer's budget"""

    page = "token-budgets.md"
    options = {"partition": "acme"}
    limit = {"budget": "1000/s", "cost": 40}
    queue_settings = {"partition_budget": "50/s"}

    def check(self):
        assert self.scenario.most_starts(PERIOD, only_complete=True) <= 2


class PausedKey(Feature):
    """Pausing a limit key"""

    page = "limits.md#inspecting-and-pausing-keys"
    limit = {"n": 2}

    def operate(self):
        if self.count("round") == 1:
            self.paused_at = self.scenario.backend.now()
            if self.is_on:
                self.scenario.app.limit("api").pause(2 * WAIT)

    def check(self):
        assert self.scenario.runs[0].time >= self.paused_at + 2 * WAIT


class QueueConcurrency(Feature):
    """A queue's `max_running`"""

    page = "limits.md#limiting-a-queue"
    queue_settings = {"max_running": 2}

    def check(self):
        assert self.scenario.most_concurrent() <= 2


class QueueRate(Feature):
    """A queue's `rate`"""

    page = "limits.md#limiting-a-queue"
    queue_settings = {"rate": "2/s"}

    def check(self):
        assert self.scenario.most_starts(PERIOD) <= 2


class PausedQueue(Feature):
    """Pausing a queue"""

    page = "operators.md"

    def operate(self):
        """Pause the queue for three rounds after the deployment."""
        if self.scenario.release == 2 and (rounds := self.count("round")) in (1, 4):
            self.seen.append(len(self.scenario.runs))
            if self.is_on:
                queue = self.scenario.app.queue(QUEUE)
                (queue.pause if rounds == 1 else queue.resume)()

    def check(self):
        assert self.seen[0] == (self.seen[1] if len(self.seen) > 1 else len(self.scenario.runs))


class PausedHandler(Feature):
    """Pausing a handler"""

    page = "bad-deployment.md#stop-the-handler"

    def operate(self):
        if self.count("round") == 1:
            self.resume_at = self.scenario.backend.now() + 2 * WAIT
            if self.is_on:
                self.scenario.app.handler("work").pause()
        if self.scenario.backend.now() >= self.resume_at and self.count("due") == 1:
            self.scenario.app.handler("work").resume()

    def check(self):
        assert self.scenario.runs[0].time >= self.resume_at


# ── how a task is submitted ──


class Transaction(Feature):
    """Enqueueing in your transaction"""

    page = "transactions.md"

    def submit(self, name, proceed):
        with self.scenario.backend.engine.connect() as connection:
            arguments = {"connection": connection} if self.is_on else {}
            if name == "a":
                proceed("rolled-back", **arguments)
                connection.rollback()
            proceed(name, **arguments)
            connection.commit()

    def check(self):
        assert not self.scenario.runs_of("rolled-back")


class Inbox(Feature):
    """Enqueueing from SQL"""

    page = "inbox.md"
    own_task = "row"
    _options = None

    @property
    def app_settings(self):
        return {"inbox": "inbox", "inbox_url": f"sqlite:///{self.scenario.backend.folder}/inbox.db?synchronous=off"}

    def register(self, app):
        """Give the row those options of the other features that a handler can declare."""
        for handler in app.handlers.values():
            handler._framework_options = lambda *_: self._options
        if self.scenario.release == 1:
            app._open_inbox().close()  # a worker's check of the store
            self._execute(*((statement,) for statement in create_statements("sqlite", "inbox")))

    def _execute(self, *calls):
        with closing(sqlite3.connect(self.scenario.backend.folder / "inbox.db")) as connection, connection:
            return [connection.execute(*call).fetchall() for call in calls][-1]

    def _insert(self, call):
        self._options = {name: value for name, value in call.options.items() if name in TaskOptions.__annotations__}
        run_after = datetime.fromtimestamp(self.scenario.backend.now() + call.options.get("delay", 0), UTC)
        values = (
            call.task.name,
            json.dumps([asdict(call.item)]),
            run_after.isoformat() if "delay" in call.options else None,
        )
        self._execute(("INSERT INTO inbox (handler, arguments, run_after) VALUES (?, ?, ?)", values))

    def submit(self, name, proceed):
        """Only a call can have some features, so their tasks come as calls of an app with an inbox."""
        if name != self.own_task or self.scenario.uses(Schedule, ExternalId, Headers, Tags, Erasing):
            proceed(name)
        elif self.is_on:
            proceed(name, insert_row=self._insert)

    def operate(self):
        if self.is_on:
            with closing(self.scenario.app._open_inbox()) as table:
                converter = InboxConverter(self.scenario.app, table, rejection_delay=0.0)
                while converter.convert_batch():
                    pass

    def check(self):
        scenario = self.scenario
        names = [run.name for run in scenario.runs]
        assert self.own_task in names
        assert self._execute(("SELECT error FROM inbox",)) == []
        assert scenario.batch_size or sum(run.is_complete for run in scenario.runs_of(self.own_task)) == 1
        if scenario.uses(OrderedPartition) and not scenario.uses(Delay, Debouncing, Priority, Schedule):
            assert names.index(self.own_task) < names.index("b")


class IdempotencyKey(Feature):
    """Idempotency keys"""

    page = "keys.md"

    def entry_options(self, name):
        return {"key": f"key-{name}"}

    def operate(self):
        if self.scenario.release == 2 and self.count("deployed") == 1:
            self.seen = [self.scenario.handles["b"].id]
            self.scenario.submit("b")

    def check(self):
        assert self.scenario.handles["b"].duplicate
        assert [self.scenario.handles["b"].id] == self.seen


class KeyUntilStarted(Feature):
    """`key_until="started"`"""

    page = "keys.md#how-long-a-key-lasts"
    own_task = "sync"

    def entry_options(self, name):
        return {"key": "sync", "key_until": "started"} if name == self.own_task else {}

    def submit(self, name, proceed):
        for _ in range(2 if name == self.own_task else 1):
            proceed(name)
        if name == self.own_task:
            self.seen.append(self.scenario.handles[name].duplicate)

    def operate(self):
        if self.scenario.runs_of(self.own_task) and self.count("started") == 1:
            self.scenario.send(self.own_task)
            self.seen.append(self.scenario.handles[self.own_task].duplicate)

    def check(self):
        assert self.seen == [True, False]


class Debouncing(Feature):
    """Debouncing"""

    page = "keys.md#debouncing"

    def task_options(self, name):
        return {"debounce": Debounce(name, wait=WAIT)}

    def submit(self, name, proceed):
        proceed(name, details={"revision": "old"})
        proceed(name, details={"revision": "new"})

    def check(self):
        assert all(run.item.details.get("revision") != "old" for run in self.scenario.runs)


class Replacing(Feature):
    """Replacing and cancelling by key"""

    page = "keys.md#reminders"
    own_task = "reminder"

    def entry_options(self, name):
        return {"key": "reminder", "replace": True} if name == self.own_task else {}

    def submit(self, name, proceed):
        if name == self.own_task:
            queue = OTHER_QUEUE if self.scenario._wrappers else QUEUE
            old_task = self.scenario.app.handlers["echo"].using(queue=queue, key="reminder", replace=True, delay=WAIT)
            self.seen.append(old_task.enqueue(self.scenario.item_type("replaced bystander")).id)
        proceed(name)

    def check(self):
        assert [self.scenario.app.get(task_id).state for task_id in self.seen] == [TaskState.CANCELLED]


class ExternalId(Feature):
    """External ids and attachments"""

    page = "enqueueing.md#external-ids-and-attachments"

    def task_options(self, name):
        """Give the second task of ``KeyUntilStarted`` a new id, because a repeated id returns the original task."""
        is_second = name == KeyUntilStarted.own_task and self.scenario.runs_of(name)
        return {"external_id": "second" if is_second else f"external-{name}", "attachment": "attached"}

    def check(self):
        assert all(run.context.attachment == "attached" for run in self.scenario.runs)
        for name in REGULAR_TASKS:
            assert [task.id for task in self.scenario.app.by_external_id(f"external-{name}")] == [
                self.scenario.ids[name]
            ]


class Schedule(Feature):
    """Schedules"""

    page = "schedules.md"

    def submit(self, name, proceed):
        self.seen.append(self.scenario.backend.now() + self.scenario.backend.schedule_wait + len(self.seen) / 1000)
        proceed(name, **({"at": datetime.fromtimestamp(self.seen[-1], UTC)} if self.is_on else {}))

    def check(self):
        assert all(run.time >= self.seen[0] for run in self.scenario.runs)


class Workflow(Feature):
    """Workflows"""

    page = "workflows.md"

    def submit(self, name, proceed):
        proceed(name, as_workflow=self.is_on)

    def check(self):
        for name in REGULAR_TASKS:
            workflow = self.scenario.app.handle(self.scenario.handles[name].id)
            steps = list(workflow.steps()) if workflow.info().returned else []
            assert [step.result["name"] for step in steps] == [name, name]
            assert steps[0].finished_at <= steps[1].finished_at
            assert workflow.state() is TaskState.SUCCEEDED


class Child(Feature):
    """Children of long tasks"""

    page = "waiting.md#child-tasks"
    wrapper = "parent"

    def check(self):
        parents = [task for task in self.scenario.app.tasks(handler="parent") if task.result]
        assert {task.result["name"] for task in parents}.issuperset(REGULAR_TASKS)


class ReturnedSteps(Feature):
    """Handlers that return steps"""

    page = "workflows.md#steps-that-depend-on-data"
    wrapper = "expand"

    def check(self):
        tasks = self.scenario.app.tasks(handler="expand", state="succeeded")
        assert {self.scenario.app.handle(task.id).result(0).name for task in tasks}.issuperset(REGULAR_TASKS)


class Batch(Feature):
    """Batch handlers"""

    page = "batches.md"
    batch_size = 10

    def check(self):
        """Tasks that are claimed together share a call, and each gets its own result."""
        for _, runs in groupby(self.scenario.runs, key=lambda run: run.round):
            assert len({run.call for run in runs if not run.context.partition}) <= 1
        if {type(feature) for feature in self.scenario.active} == {Batch, OrderedPartition}:
            assert {run.call for run in self.scenario.runs} == {1}
        if self.scenario.backend.keeps_records:
            assert all(self.scenario.record(name).result["name"] == name for name in REGULAR_TASKS)


# ── data ──


class Results(Feature):
    """Results"""

    page = "results.md"

    def handle(self, run):
        if not self.is_on:
            run.result = self.scenario.item_type("nothing")

    def check(self):
        for name in REGULAR_TASKS:
            result = self.scenario.app.handle(self.scenario.ids[name]).result(0)
            assert (result.name, result.secret) == (name, SECRET)


class Encryption(Feature):
    """Encrypted values"""

    page = "encryption.md"
    app_settings = {"encryption_keys": ["k" * 43 + "="]}
    item_type = EncryptedItem

    def check(self):
        app = self.scenario.app
        assert not any(SECRET.encode() in task.body for deliveries in self.scenario.claims for task in deliveries)
        if self.scenario.backend.keeps_records:
            assert SECRET not in repr(list(app.tasks()))
        if self.scenario.backend.keeps_checkpoints:
            assert SECRET not in repr([app.handle(task.id).checkpoints() for task in app.tasks()])


class HiddenValues(Feature):
    """Searches that omit hidden values"""

    page = "dashboard.md#hiding-values"

    def details(self):
        return {"password" if self.is_on else "hint": "open-sesame", "city": "Gdansk"}

    def check(self):
        assert not list(self.scenario.app.tasks(search="open-sesame"))
        assert self.scenario.ids["a"] in [task.id for task in self.scenario.app.tasks(search="Gdansk")]


class Headers(Feature):
    """Headers"""

    page = "hooks.md#passing-context-to-a-task"

    def entry_options(self, name):
        return {"headers": {"request": "req-42"}}

    def check(self):
        assert all(run.context.headers.get("request") == "req-42" for run in self.scenario.runs)


class Tags(Feature):
    """Finding tasks by tag"""

    page = "enqueueing.md#options-for-one-task"

    def entry_options(self, name):
        return {"tags": ["customer:7"]}

    def check(self):
        assert {task.id for task in self.scenario.app.tasks(tag="customer:7")} >= set(self.scenario.ids.values())


# ── around the handler ──


class Resources(Feature):
    """Resources"""

    page = "handlers.md#resources"

    def register(self, app):
        release = self.scenario.release

        @app.resource
        def client():
            self.seen.append(f"open {release}")
            yield release
            self.seen.append(f"close {release}")

        self.client = client

    def handle(self, run):
        if self.is_on:
            self.seen.append(f"use {self.client.get()}")

    def check(self):
        events = [event for event, _ in groupby(self.seen)]
        assert events[:3] == ["open 1", "use 1", "close 1"]
        assert events[3:] == (["open 2", "use 2"] if self.scenario.runs[-1].release == 2 else [])


class Hooks(Feature):
    """Hooks"""

    page = "hooks.md"

    def register(self, app):
        app.on("before_run")(lambda context: self.seen.append(("before", context)))
        app.on("after_run")(lambda context, outcome: self.seen.append(("after", context)))

    def check(self):
        for run in self.scenario.runs:
            assert [event for event, context in self.seen if context is run.context] == ["before", "after"]


class Progress(Feature):
    """Progress"""

    page = "results.md#reporting-progress"

    def handle(self, run):
        if self.is_on:
            current().progress(1, 2, "halfway")

    def check(self):
        """The manual exempts a call of a batch handler that has several items."""
        for name in REGULAR_TASKS:
            last_run = self.scenario.runs_of(name)[-1]
            claimed = [task for task in self.scenario.claims[last_run.round - 1] if task.queue == QUEUE]
            if len(claimed) == 1 or not self.scenario.batch_size:
                progress = self.scenario.app.handle(self.scenario.ids[name]).status().progress
                assert progress is not None
                assert progress.note == "halfway"


class TaskLog(Feature):
    """Task logs"""

    page = "logs.md#storing-a-tasks-log"
    app_settings = {"task_log": True}

    def handle(self, run):
        logging.getLogger("shop").warning("working on %s", run.name)

    def check(self):
        """A call of a batch handler stores its log with its first item."""
        for run in self.scenario.runs:
            if run.is_complete:
                lines = self.scenario.app.handle(run.context.task_id).log()
                assert f"working on {run.name}" in [line.message for line in lines]


# ── long tasks ──


class Checkpoints(Feature):
    """Checkpoints"""

    page = "long-tasks.md#checkpoints"

    def handle(self, run):
        def charge():
            self.seen.append(current().task_id)
            return run.item

        charge.__annotations__["return"] = self.scenario.item_type
        assert (current().checkpoint("charge", charge) if self.is_on else charge()).secret == SECRET
        if self.count(run.name) == 1:
            raise Defer(0)

    def check(self):
        assert len(self.seen) == len(set(self.seen)) >= len(REGULAR_TASKS)


class Cursor(Feature):
    """Cursors"""

    page = "long-tasks.md#cursors"

    def handle(self, run):
        for row in range(current().cursor("rows", default=0) if self.is_on else 0, 3):
            self.seen.append((run.name, row))
            if self.is_on:
                current().advance("rows", row + 1)
            if self.count(run.name) == 2:
                raise Defer(0)

    def check(self):
        for name in REGULAR_TASKS:
            assert [row for task, row in self.seen if task == name] == [0, 1, 2]


class Stream(Feature):
    """Streams of events"""

    page = "long-tasks.md#streams"

    def handle(self, run):
        if self.is_on and self.count(run.name) == 1:
            current().emit(run.name)

    def check(self):
        for name in REGULAR_TASKS:
            assert [event.value for event in self.scenario.app.handle(self.scenario.ids[name]).events()] == [name]


class Sleep(Feature):
    """Durable sleep"""

    page = "waiting.md"

    def handle(self, run):
        if self.is_on:
            current().sleep("cool-off", WAIT)
        self.seen.append(run)

    def check(self):
        assert all(run.time >= self.scenario.runs_of(run.name)[0].time + WAIT for run in self.seen)


class Messages(Feature):
    """Messages to a task"""

    page = "waiting.md"

    def handle(self, run):
        if self.is_on:
            self.seen.append((run.name, current().receive("approval", type=self.scenario.item_type).name))

    def operate(self):
        for run in self.scenario.runs:
            if self.is_on and self.count(run.context.task_id) == 1:
                handle = self.scenario.app.handle(run.context.task_id)
                if not handle.state().terminal:
                    handle.send("approval", self.scenario.item_type(f"for {run.name}"))

    def check(self):
        assert set(self.seen) >= {(name, f"for {name}") for name in REGULAR_TASKS}


# ── how an attempt ends ──


class Retries(Feature):
    """Retries"""

    page = "retries.md"
    needs_few_attempts = True
    own_task = "flaky"
    own_options = {"retry": Retry(max_attempts=5, backoff="fixed", base=WAIT, jitter=False)}

    def handle(self, run):
        if run.name == self.own_task:
            self.seen.append(run)
            if len(self.seen) < 4:
                raise OSError("the bank is not responding")

    def check(self):
        assert len(self.seen) == 4
        assert all(run.time >= previous.time + WAIT for previous, run in pairwise(self.seen))


class SingleAttempt(Feature):
    """`max_attempts=1`"""

    page = "retries.md#when-a-worker-stops"
    own_task = "once"
    own_options = {"retry": Retry(max_attempts=1)}

    def handle(self, run):
        if run.name == self.own_task:
            self.seen.append(run)
            raise OSError("the bank is not responding")

    def check(self):
        assert len(self.seen) == 1
        assert self.scenario.ids[self.own_task] in [task.id for task in self.scenario.app.dead_letters(QUEUE).list()]


class NewArguments(Feature):
    """Retries with new arguments"""

    page = "retries.md#soft-timeouts"

    def handle(self, run):
        if run.name == "b" and "page" not in run.item.details:
            item = self.scenario.item_type("b", details={**run.item.details, "page": "2"})
            raise RetryLater(0, **({"args": [item]} if self.is_on else {}))

    def check(self):
        assert self.scenario.runs_of("b")[-1].item.details.get("page") == "2"


class Replay(Feature):
    """Retrying a failed task"""

    page = "retries.md#failed-tasks"
    own_task = "replayed"

    def handle(self, run):
        if run.name == self.own_task and not self.seen:
            self.seen.append("failed")
            raise Dead("the address is wrong")

    def operate(self):
        if self.is_on and self.seen == ["failed"]:
            (is_replayed,) = self.scenario.app.dead_letters(QUEUE).replay(self.scenario.ids[self.own_task])
            if is_replayed:
                self.seen.append("replayed")

    def check(self):
        assert self.scenario.runs_of(self.own_task)[-1].is_complete


class Hold(Feature):
    """`on_dead="hold"`"""

    page = "order.md#when-a-task-of-an-order-fails"
    own_task = "holder"
    queue_settings = {"on_dead": "hold"}
    options = {"ordered_by": "orders"}

    def handle(self, run):
        if run.name == self.own_task and self.count("run") == 1:
            raise Dead("the address is wrong")

    def unblock(self):
        partition = self.scenario.app.partition(QUEUE, "!orders")
        info = partition.info()
        if info is None or info.held_by is None:
            return False
        assert "!orders" in self.scenario.doctor_says()
        if self.scenario.record(self.own_task).state is not TaskState.FAILED:
            return partition.skip_head()  # the task of the other feature has failed
        self.seen.append([run.name for run in self.scenario.runs if run.name in ("b", "c")])
        return partition.release()

    def check(self):
        if not self.seen and any(isinstance(feature, Child) for feature in self.scenario.active):
            assert self.scenario.record(self.own_task).state is TaskState.FAILED  # its parent has handled the failure
            return
        assert self.seen == [[]]
        assert self.scenario.runs_of(self.own_task)[-1].is_complete


class Cancellation(Feature):
    """Cancellation"""

    page = "results.md#cancelling-a-task"
    own_task = "cancelled"

    def handle(self, run):
        """Defer the task in its first round, in which a batch that has timed out calls it again."""
        if run.name == self.own_task and (not self.seen or run.round == self.seen[0].round):
            self.seen.append(run)
            raise Defer(WAIT)

    def operate(self):
        if self.is_on and self.seen and self.count("cancel") == 1:
            self.scenario.app.handle(self.scenario.ids[self.own_task]).cancel()

    def check(self):
        assert self.scenario.record(self.own_task).state is TaskState.CANCELLED
        assert self.scenario.runs_of(self.own_task)[-1] is self.seen[-1]


class Expiry(Feature):
    """`expires`"""

    page = "enqueueing.md#tasks-that-become-useless"
    own_task = "expired"

    def task_options(self, name):
        delay = WAIT if self.scenario.uses(Delay) else 0  # an expiry before the due time is rejected
        return {"expires": delay + 0.001} if name == self.own_task else {}

    def check(self):
        assert not self.scenario.runs_of(self.own_task)
        if self.scenario.backend.keeps_records:
            assert self.scenario.record(self.own_task).state is TaskState.EXPIRED


class Deadline(Feature):
    """`deadline`"""

    page = "enqueueing.md#tasks-that-become-useless"
    own_task = "late"
    own_options = {"deadline": 3 * WAIT}

    def handle(self, run):
        if run.name == self.own_task and self.count("run") == 1:
            raise Defer(4 * WAIT)

    def check(self):
        assert not any(run.is_complete for run in self.scenario.runs_of(self.own_task))
        if self.scenario.backend.keeps_records:
            assert self.scenario.record(self.own_task).state is TaskState.EXPIRED


class AbortedHook(Feature):
    """The hook `aborted`"""

    page = "hooks.md#aborted-tasks"
    own_task = "aborted"

    def register(self, app):
        app.on("aborted")(lambda task: self.seen.append(task.id))

    def handle(self, run):
        if run.name == self.own_task:
            raise Defer(WAIT)

    def operate(self):
        if self.scenario.runs_of(self.own_task) and self.count("cancel") == 1:
            self.scenario.app.handle(self.scenario.ids[self.own_task]).cancel()

    def check(self):
        """Steps are exempt, because workflows have ``failed`` and ``ended`` instead."""
        is_step = self.scenario.uses(Workflow, ReturnedSteps)
        assert self.seen.count(self.scenario.ids[self.own_task]) == (0 if is_step else 1)


class Timeout(Feature):
    """Timeouts"""

    page = "retries.md#timeouts"
    needs_few_attempts = True
    own_task = "slow"
    options = {"timeout": HOUR}

    def handle(self, run):
        if run.name == self.own_task:
            self.scenario.worker.check_timeouts(seconds_later=2 * HOUR)
            self.seen.append(current().cancelled)

    def check(self):
        assert set(self.seen) == {True}
        failed = {task.id: task for task in self.scenario.app.dead_letters(QUEUE).list()}
        assert "timeout" in failed[self.scenario.ids[self.own_task]].error.lower()


class KeepResult(Feature):
    """`keep_result()`"""

    page = "results.md#cancelling-a-task"
    options = {"timeout": HOUR}

    def handle(self, run):
        if run.name == "c":
            self.scenario.worker.check_timeouts(seconds_later=2 * HOUR)
            self.seen.append(current().cancelled)
            if self.is_on:
                current().keep_result()

    def check(self):
        assert set(self.seen) == {True}


class Completion(Feature):
    """Completing a task in your transaction"""

    page = "transactions.md#exactly-once-in-your-database"

    def handle(self, run):
        if run.name == "c":
            with self.scenario.backend.engine.begin() as connection:
                connection.exec_driver_sql("SELECT 1")
                if self.is_on:
                    current().complete(connection=connection, result=run.item)
            self.seen.append(run)
            run.is_complete = True
            raise OSError("an error after the commit")

    def check(self):
        assert len(self.seen) == 1


# ── after the end ──


class FailedRetention(Feature):
    """A separate retention for failed tasks"""

    page = "results.md#retention"
    own_task = "kept"

    def entry_options(self, name):
        return {"failed_retention": "30d"}

    def task_options(self, name):
        """A child needs its own option, whereas a step is kept as long as its workflow."""
        return self.entry_options(name) if self.scenario.uses(Child) and not self.scenario.uses(ReturnedSteps) else {}

    def handle(self, run):
        if run.name == self.own_task and not self.seen:
            self.seen.append("failed")
            raise Dead("the address is wrong")

    def operate(self):
        if self.seen == ["failed"]:
            task = with_retention(self.scenario.app.store, self.scenario.app.get(self.scenario.ids[self.own_task]))
            if task.state is TaskState.FAILED and task.delete_at is not None:
                self.seen.append(round((task.delete_at - task.finished_at) / DAY))
                self.scenario.app.dead_letters(task.queue).replay(task.id)

    def check(self):
        assert self.seen == ["failed", 30]


class Erasing(Feature):
    """Erasing tasks"""

    page = "erasing.md"

    def entry_options(self, name):
        return {"tags": ["customer:7"]}

    def check(self):
        tasks = self.scenario.app.tasks(tag="customer:7")
        if list(self.scenario.app.tasks(tag="customer:7", state=["waiting"])):
            tasks.cancel_all()
        tasks.purge_all()
        assert [task for task in self.scenario.app.tasks() if "bystander" not in repr(task.args)] == []


class Retention(Feature):
    """Retention"""

    page = "results.md#retention"

    def entry_options(self, name):
        return {"retention": HOUR}

    def task_options(self, name):
        """A child needs its own retention, whereas a step is kept as long as its workflow."""
        return {"retention": HOUR} if self.scenario.uses(Child) and not self.scenario.uses(ReturnedSteps) else {}

    def check(self):
        ids = {self.scenario.ids[name] for name in REGULAR_TASKS}
        if self.scenario.backend.has_fake_clock:
            for _ in range(3):  # the steps of a workflow are deleted after its root
                self.scenario.backend.advance(HOUR + 61)
                self.scenario.worker.maintain()
            assert not ids & {task.id for task in self.scenario.app.tasks()}
        else:
            assert all(task.delete_at - task.finished_at == HOUR * 1e6 for task in map(self.scenario.app.get, ids))


FEATURES = Feature.__subclasses__()
