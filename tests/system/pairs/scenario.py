"""Run a few tasks with some features switched on, with a deployment in the middle, and record what happens.

The worker runs in the test's thread, in rounds. A round claims every task that can start and then runs them, so the
tasks of one round count as concurrent. Time passes only between rounds.
"""

# ruff: noqa: RUF012  # the settings of a feature are never changed

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from typing import Annotated, Any

from taskmq import (
    App,
    ConfigError,
    Encrypted,
    InvalidArgument,
    Limit,
    Retry,
    TaskFailed,
    TaskInfo,
    TaskMQError,
    TaskState,
    current,
)
from taskmq._model.message import Delivery
from tests.system.pairs.worker import SteppedWorker, item_name
lazy from tests.system.pairs.backends import Backend

QUEUE = "work"
"""The queue of the tasks that have the features. All other tasks are in ``OTHER_QUEUE``."""
OTHER_QUEUE = "other"
REGULAR_TASKS = ("a", "b", "c")
SECRET = "a-diagnosis-in-plaintext"
WAIT = 0.5
"""The seconds of every delay and period."""
ROUND_TIME = 0.02
MAX_ROUNDS = 2000


def is_rejection(error: BaseException | None) -> bool:
    """Return whether taskmq has raised this error because it does not support a call."""
    if isinstance(error, TaskFailed):  # a handler has returned steps
        return "does not support" in str(error)
    return isinstance(error, InvalidArgument | ConfigError) or type(error) is TaskMQError


@dataclass
class Item:
    """The argument and the result of every task."""

    name: str
    secret: str = SECRET
    details: dict[str, str] = field(default_factory=dict)


@dataclass
class EncryptedItem(Item):
    secret: Annotated[str, Encrypted] = SECRET


@dataclass
class Run:
    """One execution of the handler for one task. The items of a batch share their ``call``."""

    item: Item
    release: int
    round: int
    call: int
    time: float
    context: Any
    result: Item
    is_complete: bool = False

    @property
    def name(self) -> str:
        return self.item.name


@dataclass
class Call:
    """A handler with the options and the argument of one task."""

    task: Any
    options: dict[str, Any]
    item: Item

    def message(self) -> Any:
        return self.task.using(**self.options).message(self.item)

    def step(self) -> Any:
        return self.task.using(**self.options).step(self.item)


class Feature:
    """How to switch a feature on, and what it promises. The docstring of a subclass is its name in the manual.

    If a feature is switched off, the scenario ignores its settings and options. The other methods still run, because
    they also create the situation in which the promise matters, so they test ``is_on`` themselves.
    """

    page: str
    """The page of the manual that describes the feature."""
    own_task: str | None = None
    """The name of an additional task that the feature may keep from succeeding. It has the other features too."""
    needs_few_attempts = False
    app_settings: dict[str, Any] = {}
    queue_settings: dict[str, Any] = {}
    limit: dict[str, Any] = {}
    """Arguments of the tasks' ``Limit``."""
    options: dict[str, Any] = {}
    """Options of every task."""
    own_options: dict[str, Any] = {}
    """Options of ``own_task``."""
    item_type: type[Item] | None = None
    batch_size = 0
    wrapper: str | None = None
    """The name of a handler that creates the task, and is enqueued in its place."""

    def __init__(self, scenario: Scenario, *, is_on: bool = True) -> None:
        self.scenario = scenario
        self.is_on = is_on
        self.seen: list[Any] = []
        """Observations for ``check``."""
        self._counts: Counter[str] = Counter()

    def count(self, event: str) -> int:
        """Count an event, and return how often it has happened."""
        self._counts[event] += 1
        return self._counts[event]

    def register(self, app: App) -> None:
        """Add hooks or resources to each release of the app."""

    def task_options(self, name: str) -> dict[str, Any]:
        return {**self.options, **(self.own_options if name == self.own_task else {})}

    def entry_options(self, name: str) -> dict[str, Any]:
        """Return options for the call that the program makes: of the task, its parent or its workflow."""
        return {}

    def details(self) -> dict[str, str]:
        """Return further values for the tasks' argument."""
        return {}

    def submit(self, name: str, proceed: Callable[..., None]) -> None:
        """Submit a task by calling ``proceed``, which takes the arguments of ``Scenario.send``."""
        proceed(name)

    def handle(self, run: Run) -> None:
        """Act inside the handler."""

    def operate(self) -> None:
        """Act as an operator or another program, before each round."""

    def unblock(self) -> bool:
        """Apply the fix that ``doctor`` suggests when nothing can run, and return whether there was one."""
        return False

    def check(self) -> None:
        """Assert the promise."""
        raise NotImplementedError


class Scenario:
    """The tasks ``a``, ``b`` and ``c``, and the features' own tasks between the first two.

    The first release stops after ``deploy_after`` runs. Its worker hands back the tasks that it has claimed and not
    started, or with ``crashes`` leaves them until their leases expire.
    """

    def __init__(
        self,
        backend: Backend,
        features: Sequence[type[Feature]],
        *,
        switched_on: bool = True,
        deploy_after: int = 1,
        crashes: bool = False,
    ) -> None:
        self.backend = backend
        self.features = [feature(self, is_on=switched_on) for feature in features]
        self.active = [feature for feature in self.features if feature.is_on]
        self.names = ["a", *(feature.own_task for feature in self.features if feature.own_task), "b", "c"]
        self.item_type = next((feature.item_type for feature in self.active if feature.item_type), Item)
        self.batch_size = max((feature.batch_size for feature in self.active), default=0)
        self.runs: list[Run] = []
        self.claims: list[list[Delivery]] = []
        """The deliveries of each round."""
        self._round_starts: list[float] = []
        self.ids: dict[str, str] = {}
        self.handles: dict[str, Any] = {}
        """The handles that the program got, by the task's name."""
        self.created_at: dict[str, float] = {}
        self.release = self.calls = 0
        self._deploy_after = deploy_after
        self._crashes = crashes
        self._wrappers = [feature.wrapper for feature in self.active if feature.wrapper]
        self._rejection: BaseException | None = None
        self._release_stack = ExitStack()

    def __enter__(self) -> Scenario:
        return self

    def __exit__(self, *_: object) -> None:
        self._release_stack.close()

    # ── the program ──

    def _deploy(self) -> None:
        """Stop the app and its worker, and start the next release on the same store."""
        self._release_stack.close()
        self.release += 1
        settings = {name: value for feature in self.active for name, value in feature.app_settings.items()}
        if any(feature.needs_few_attempts for feature in self.features):
            settings["retry"] = Retry(max_attempts=3)
        self.app = app = self._release_stack.enter_context(self.backend.open_app(**settings))
        self._define_handlers(app)
        for feature in self.active:
            feature.register(app)
        self.worker = SteppedWorker(app, f"release-{self.release}", [QUEUE, OTHER_QUEUE])
        self._release_stack.callback(self.worker.stop)
        self.worker.register()

    def _define_handlers(self, app: App) -> None:
        item_type: Any = self.item_type

        def work(item: item_type) -> item_type:
            return self._handle(item)

        def work_with_new_parameter(item: item_type, language: str = "en") -> item_type:
            return self._handle(item)

        def work_in_batches(items: list[item_type]) -> list[item_type | Exception]:
            results = []
            for item in items:
                try:
                    results.append(self._handle(item))
                except Exception as error:
                    results.append(error)
                    if current().partition == "!orders":
                        break
            return results

        if self.batch_size:
            app.batch(name="work", queue=QUEUE, size=self.batch_size)(work_in_batches)
        else:
            app.task(name="work", queue=QUEUE)(work if self.release == 1 else work_with_new_parameter)

        @app.task(name="parent", queue=OTHER_QUEUE)
        def parent(item: item_type) -> item_type:
            child = current().spawn("child", self._build_call(item, below="parent").message())
            try:
                return current().result(child)
            except TaskFailed:
                return item_type("the child has not succeeded")

        @app.task(name="expand", queue=OTHER_QUEUE)
        def expand(item: item_type) -> item_type:
            return self._build_call(item, below="expand").step()

        @app.task(name="echo", queue=OTHER_QUEUE)
        def echo(item: item_type) -> item_type:
            return item

    def _handle(self, item: Item) -> Item:
        run = Run(item, self.release, len(self.claims), self.calls, self.backend.now(), current(), item)
        self.runs.append(run)
        try:
            for feature in self.features:
                feature.handle(run)
        except TaskMQError as error:
            self._rejection = error if is_rejection(error) else self._rejection
            raise
        run.is_complete = True
        return run.result

    def _build_call(self, item: Item, below: str | None = None) -> Call:
        """Return the call that the program makes, or the call that the wrapper ``below`` makes."""
        wrappers = self._wrappers[self._wrappers.index(below) + 1 :] if below else self._wrappers
        if wrappers:
            return Call(self.app.handlers[wrappers[0]], {}, item)
        self.created_at.setdefault(item.name, self.backend.now())
        options = {name: value for feature in self.active for name, value in feature.task_options(item.name).items()}
        if limit := {name: value for feature in self.active for name, value in feature.limit.items()}:
            options["limit"] = Limit("api", **limit)
        return Call(self.app.handlers["work"], options, item)

    def submit(self, name: str) -> None:
        """Submit a task through each feature's ``submit``."""

        def through(features: Sequence[Feature], name: str, **arguments: Any) -> None:
            if features:
                features[0].submit(
                    name, lambda name, **added_arguments: through(features[1:], name, **arguments, **added_arguments)
                )
            else:
                self.send(name, **arguments)

        through(self.features, name)

    def send(
        self,
        name: str,
        *,
        as_workflow: bool = False,
        at: datetime | None = None,
        connection: Any = None,
        insert_row: Callable[[Call], None] | None = None,
        details: dict[str, str] = {},  # noqa: B006  # never changed
    ) -> None:
        """Enqueue a task, start it as a workflow, schedule it, or pass its call to ``insert_row``."""
        details = {key: value for feature in self.features for key, value in feature.details().items()} | details
        call = self._build_call(self.item_type(name, details=details))
        options = {key: value for feature in self.active for key, value in feature.entry_options(name).items()}
        if insert_row is not None:
            insert_row(Call(call.task, call.options | options, call.item))
            return
        if as_workflow:
            last_step = self.app.handlers["echo"].step(call.step())
            if at is None:
                self.handles[name] = self.app.start(last_step, connection=connection, **options)
                return
        call.options |= options
        if at is None:
            (self.handles[name],) = self.app.enqueue_many([call.message()], connection=connection)
        else:
            self.app.schedule(name, last_step if as_workflow else call.message(), at=at, connection=connection)

    # ── running ──

    def run(self) -> None:
        """Run until nothing more can happen. Raise the error of a call that taskmq has rejected."""
        self._deploy()
        settings = {name: value for feature in self.active for name, value in feature.queue_settings.items()}
        self.app.queue(QUEUE).configure(**{"on_dead": "continue"} | settings)  # only the feature Hold releases an order
        for name in self.names:
            self.submit(name)
        idle_time = 0.0
        for _ in range(MAX_ROUNDS):
            for feature in self.features:
                feature.operate()
            self.worker.maintain()
            self.backend.advance(ROUND_TIME)
            if self._run_round():
                idle_time = 0.0
            elif self._is_finished():
                return
            elif idle_time < self.backend.stall_time:
                idle_time += self.backend.idle(max(WAIT, idle_time))
            elif any(feature.unblock() for feature in self.features):
                idle_time = 0.0
            else:
                return
        raise AssertionError(f"the tasks still run after {MAX_ROUNDS} rounds")

    def _run_round(self) -> bool:
        """Claim and run tasks, and return whether one of them belongs to the scenario's work."""
        self._round_starts.append(self.backend.now())
        deliveries = self.worker.claim()
        self.claims.append(deliveries)
        self.ids |= {item_name(delivery): delivery.id for delivery in deliveries if delivery.handler == "work"}
        calls = self.worker.group(deliveries)
        while calls:
            self.calls += 1
            failure = self.worker.execute(calls.pop(0))
            if self._rejection or is_rejection(failure):
                raise self._rejection or failure
            if self.release == 1 and len(self.runs) >= self._deploy_after:
                if not self._crashes:
                    self.worker.hand_back(calls)
                self._deploy()
                break
        return any(delivery.queue == QUEUE or item_name(delivery) != "bystander" for delivery in deliveries)

    def _is_finished(self) -> bool:
        completed = {run.name for run in self.runs if run.is_complete}
        if not completed.issuperset(REGULAR_TASKS):
            return False
        return self.backend.is_finished(self.app, QUEUE, set(self.names), completed)

    # ── for the promises ──

    def uses(self, *features: type[Feature]) -> bool:
        return any(isinstance(feature, features) for feature in self.active)

    def runs_of(self, name: str) -> list[Run]:
        return [run for run in self.runs if run.name == name]

    def record(self, name: str) -> TaskInfo:
        if name in self.ids:
            return self.app.get(self.ids[name])
        (record,) = [task for task in self.app.tasks(handler="work") if task.args[0]["name"] == name]
        return record

    def most_concurrent(self) -> int:
        return max(sum(delivery.queue == QUEUE for delivery in deliveries) for deliveries in self.claims)

    def most_starts(self, period: float, *, only_complete: bool = False) -> int:
        """Return the largest number of starts within one period. A batch that is split starts its tasks only once."""
        runs = {(run.name, run.round): run for run in self.runs if run.is_complete or not only_complete}.values()
        return max(
            sum(run.round > index and run.time < start + period for run in runs)
            for index, start in enumerate(self._round_starts)
        )

    def doctor_says(self) -> str:
        return "\n".join(map(repr, self.app.doctor()))

    def check(self) -> None:
        """Assert the promises of all tasks, and then those of the features."""
        assert self.release == 2
        for name in REGULAR_TASKS:
            completions = sum(run.is_complete for run in self.runs_of(name))
            assert completions == 1 or (completions and self.batch_size), f"{name} was completed {completions} times"
        assert all(run.item.secret == SECRET for run in self.runs)
        if self.backend.keeps_records:
            self._check_records()
        for feature in self.features:
            with _report_runs_on_failure(feature):
                feature.check()

    def _check_records(self) -> None:
        for name in REGULAR_TASKS:
            assert self.record(name).state is TaskState.SUCCEEDED, self.app.why(self.ids[name])
        unfinished = [task for task in self.app.tasks() if not task.state.terminal]
        findings = self.doctor_says() if unfinished else ""
        failed_ids = [task.id for task in self.app.tasks(state="failed")] if unfinished else []
        for task in unfinished:  # only a step behind a failed step may remain
            explanation = self.app.why(task.id)
            assert task.state is TaskState.WAITING, explanation
            assert any(task_id in findings for task_id in failed_ids), f"{explanation}, but doctor says: {findings}"


@contextmanager
def _report_runs_on_failure(feature: Feature) -> Iterator[None]:
    try:
        yield
    except AssertionError as error:
        runs = " ".join(f"{run.name}{'.' * run.is_complete}@{run.round}" for run in feature.scenario.runs)
        error.add_note(f"{type(feature).__name__} has broken its promise. Runs and their rounds: {runs}")
        raise
