"""The rules that a handler declares. Each returns what it has observed, and expects the result of a direct call."""

# ruff: noqa: RUF012  # the settings of a rule are never changed

import time
from datetime import date
from typing import Annotated

from taskmq import Dead, Debounce, Encrypted, Limit, Retry, TaskState, current
from tests.support.waiting import until
from tests.system.routes.routes import WORK

SECRET = "a-diagnosis-in-plaintext"


class Rule:
    """The docstring of a subclass is its name in the manual."""

    options = frozendict()
    expected = None

    def __init__(self, route):
        self.route, self.site, self.calls = route, route.site, []
        route.declare(self.make_handler(), dict(self.options))

    def make_handler(self):
        def work(account: str, number: int) -> None:
            self.calls.append(number)
            self.handle()

        return work

    def handle(self):
        """Act inside the handler."""

    def send(self, *numbers, **arguments):
        for number in numbers:
            self.route.send({"account": "acme", "number": number, **arguments})
        self.route.deliver()

    def observe(self):
        raise NotImplementedError

    def run(self, condition=lambda: True):
        """Run the tasks, and return ``missing_options`` if one has failed for that reason."""
        self.site.run(WORK, condition)
        return next((task.reason for task in self.site.records() if task.reason == "missing_options"), None)


class Customer(Rule):
    """`partition`"""

    options = frozendict(partition=lambda account, **_: account)
    expected = ["acme"]

    def observe(self):
        self.send(1)
        return self.run() or [task.partition for task in self.site.records()]


class Order(Rule):
    """`ordered_by`"""

    options = frozendict(partition=lambda account, **_: account, ordered_by=lambda account, **_: f"{account}/7")
    expected = ([1, 2], {("acme", "!acme/7")})

    def observe(self):
        self.send(1, 2)
        return self.run() or (self.calls, {(task.customer, task.partition) for task in self.site.records()})


class Key(Rule):
    """`key`"""

    options = frozendict(key=lambda number, **_: f"invoice-{number}", key_ttl="1d", key_until="retention")
    expected = [1]

    def observe(self):
        self.send(1, 1)
        return self.run() or self.calls


class Debouncing(Rule):
    """`debounce`"""

    options = frozendict(debounce=lambda account, **_: Debounce(account, wait="1h"))
    expected = [2]

    def observe(self):
        self.send(1, 2)
        return self.run() or self.calls or [task.kwargs["number"] for task in self.site.records()]


class Expiry(Rule):
    """`expires`"""

    options = frozendict(expires=0.3)
    expected = ([], [TaskState.EXPIRED])

    def observe(self):
        self.route.send({"account": "acme", "number": 1})
        time.sleep(0.35)
        self.route.deliver()
        failure = self.run(lambda: all(task.state.terminal for task in self.site.records()))
        return failure or (self.calls, [task.state for task in self.site.records()])


class Limiting(Rule):
    """`limit`"""

    options = frozendict(limit=lambda account, **_: Limit(account, rate="1/h"))
    expected = [1]

    def observe(self):
        self.send(1, 2)
        return self.run() or self.calls


class RetryPolicy(Rule):
    """`retry`"""

    options = frozendict(retry=Retry(max_attempts=4, backoff="fixed", base=0))
    expected = [1] * 4

    def handle(self):
        raise OSError("the bank is not responding")

    def observe(self):
        self.send(1)
        return self.run() or self.calls


class Timeouts(Rule):
    """`timeout`"""

    options = frozendict(timeout=0.05, retry=Retry(max_attempts=1))
    expected = [TaskState.FAILED]

    def handle(self):
        give_up_at = time.monotonic() + 4
        until(lambda: current().cancelled or time.monotonic() > give_up_at)

    def observe(self):
        self.send(1)
        return self.run() or [task.state for task in self.site.records()]


class Priority(Rule):
    """`priority`"""

    options = frozendict(priority=7)
    expected = [7]

    def observe(self):
        self.send(1)
        return [task.priority for task in self.site.records()]


class Retention(Rule):
    """`retention`"""

    options = frozendict(retention="2h", failed_retention="30d")
    expected = [True]

    def observe(self):
        self.send(1)
        return self.run() or [task.delete_at == task.finished_at + 7200 * 10**6 for task in self.site.records()]


class ArgumentTypes(Rule):
    """Argument types"""

    expected = [date(2027, 1, 5)]

    def make_handler(self):
        def work(account: str, number: int, day: date) -> None:
            self.calls.append(day)

        return work

    def observe(self):
        self.send(1, day=date(2027, 1, 5))
        return self.run() or self.calls


class Encryption(Rule):
    """`Encrypted`"""

    expected = ([SECRET], "encrypted")

    def make_handler(self):
        def work(account: str, number: int, note: Annotated[str, Encrypted]) -> None:
            self.calls.append(note)

        return work

    def observe(self):
        self.send(1, note=SECRET)
        (task,) = self.site.records()
        return self.run() or (self.calls, "plaintext" if SECRET in repr(task.kwargs) else "encrypted")


class DeadHook(Rule):
    """The hook `dead`"""

    options = frozendict(retry=Retry(max_attempts=1))
    expected = 1

    def handle(self):
        raise Dead("the address is wrong")

    def observe(self):
        task_ids = set()
        self.site.app.on("dead")(lambda context, outcome: task_ids.add(context.task_id))
        self.send(1)
        return self.run() or len(task_ids & {task.id for task in self.site.records()})


class AbortedHook(Rule):
    """The hook `aborted`"""

    expected = 1

    def observe(self):
        """Only the workers have the hook, as if the sender were another program."""
        self.send(1)
        task_ids, (task,) = set(), self.site.records()
        self.site.app.on("aborted")(lambda task: task_ids.add(task.id))
        self.site.app.queue(WORK).pause()
        with self.site.app.worker(queues=[WORK]):
            self.site.app.handle(task.id).cancel()
            if self.site.app.store.aborted([WORK], 1):
                until(lambda: task_ids)
        return len(task_ids)


RULES = Rule.__subclasses__()
