"""The workload, the workers and the incidents that a seed stands for."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from random import Random

from tests.system.simulation.fan_outs import FanOut
from tests.system.simulation.features import FEATURES, apply_features, are_compatible
from tests.system.simulation.history import TaskSpec
from tests.system.simulation.network import CallFault

INCIDENTS = {
    "calm": ("deploy",),
    "outages": ("deploy", "outage", "outage", "lossy"),
    "crashes": ("deploy", "outage", "lossy", "kill", "kill", "freeze", "cut"),
}
"""The incidents that may happen under each of the conditions."""
TASK_COUNT = 24
PROGRAM_COUNT = 10
JOB_COUNT = 4
DURATIONS = (0, 0, 0, 0.002, 0.1, 0.1, 1, 1, 2.5, 7, 14)
OBSTACLES = ("UnservedQueue", "FarFuture", "SlowMessage", "NewHandler")
"""The features that keep a task waiting until an operator acts."""


@dataclass
class Backlog:
    """A queue that never empties while the load lasts."""

    queue: str
    size: int = 14
    seconds: float = 0.8
    """The duration of each task."""


@dataclass
class Scenario:
    seed: int
    conditions: str = "calm"
    tasks: list[tuple[float, TaskSpec]] = field(default_factory=list)
    """Each task with the seconds between the previous submission and its own."""
    backlogs: list[Backlog] = field(default_factory=list)
    load_time: float = 0.0
    """How long the backlogs are kept."""
    incidents: list[tuple[float, str]] = field(default_factory=list)
    """Each kind of incident with the seconds since the previous one."""
    worker_count: int = 1
    prefetches: tuple[int | str, ...] = ("auto", "auto", 0, 3)
    pools: tuple[str, ...] = ("threads", "threads", "asyncio", "solo")
    lease: float = 9.0
    grace: float = 4.0
    latency: float = 0.001
    preempt_every: int = 0
    has_recurring_schedule: bool = False
    has_celery_tasks: bool = False
    programs: Sequence[int] = ()
    """The seeds of the generated handlers that also run (generated_handlers.py)."""
    cancel_delay: float | None = None
    purged_partition: str | None = None
    """The order or the customer that an operator fills and then purges (backlogs.py)."""
    fault: CallFault | None = None
    fan_out: FanOut | None = None
    has_floods: bool = False
    has_inbox: bool = False
    has_failed_parcels: bool = False
    has_paid_calls: bool = False
    job_count: int = 0
    """The number of jobs that mix steps and children (jobs.py)."""
    internal_size: int | None = None
    """The size of the package's batches, pages and pieces, if they are shrunk (internal_sizes.py)."""

    def describe(self) -> str:
        load = "endless" if self.backlogs else "finite"
        return f"{self.conditions}, {load} load, {self.worker_count} workers, lease {self.lease:g} s"


def scenario_of(seed: int, store: str, conditions: str | None = None, favourites: Sequence[str] = ()) -> Scenario:
    """Return the scenario of a seed. Of ten seeds, one has an endless load, and three have each of the conditions.

    ``conditions`` and ``favourites``, the features that most tasks have, replace the seed's choice.
    """
    random = Random(f"scenario {seed}")
    is_endless = seed % 10 == 9 and conditions is None
    conditions = conditions or ("calm" if is_endless else list(INCIDENTS)[seed % 10 % 3])
    scenario = Scenario(
        seed,
        conditions,
        tasks=_choose_tasks(random, store, conditions, favourites, TASK_COUNT // 2 if is_endless else TASK_COUNT),
        incidents=[(random.uniform(0, 8), random.choice(INCIDENTS[conditions])) for _ in range(random.randint(2, 5))],
        worker_count=random.choice((1, 2, 2, 3)),
        lease=random.choice((9.0, 9.0, 9.0, 30.0)),
        latency=random.choice((0.0003, 0.005, 0.03)),
        preempt_every=random.choice((0, 300, 3000)),
        has_recurring_schedule=random.random() < 0.4,
        has_celery_tasks=not is_endless and seed % 3 == 2,
        purged_partition=None if is_endless else {1: "!leaving", 2: "leaving"}.get(seed % 4),
        fan_out=FanOut.of_seed(seed) if seed % 2 == 0 else None,
        job_count=int(seed % 4 == 3 and not is_endless),
        internal_size={0: 2, 2: 3}.get(seed % 5),
    )
    if is_endless:
        scenario.backlogs, scenario.load_time = [Backlog("heavy"), Backlog("light")], 25.0
        scenario.prefetches, scenario.pools, scenario.worker_count = (0,), ("threads", "asyncio"), 2
    return scenario


def with_programs(scenario: Scenario) -> Scenario:
    """Replace the workload of a scenario with generated handlers. Its workers and incidents stay."""
    programs = range(scenario.seed * PROGRAM_COUNT, (scenario.seed + 1) * PROGRAM_COUNT)
    # These handlers also have the unsafe forms, which "1.3" rejects.
    return replace(_without_workload(scenario), programs=programs)


def with_floods(scenario: Scenario) -> Scenario:
    """Replace the workload of a scenario with that of floods.py, and shrink the internal sizes."""
    return replace(
        _without_workload(scenario), purged_partition=None, has_floods=True, internal_size=2 + scenario.seed % 2
    )


def with_inbox(scenario: Scenario) -> Scenario:
    """Replace the workload of a scenario with that of inbox_rows.py."""
    return replace(_without_workload(scenario), purged_partition=None, has_inbox=True)


def with_outages(scenario: Scenario) -> Scenario:
    """Replace the workload of a scenario with that of outages.py."""
    return replace(_without_workload(scenario), purged_partition=None, has_failed_parcels=True)


def with_plans(scenario: Scenario) -> Scenario:
    """Replace the workload of a scenario with that of paid_calls.py."""
    return replace(_without_workload(scenario), purged_partition=None, has_paid_calls=True)


def with_jobs(scenario: Scenario) -> Scenario:
    """Replace the workload of a scenario with that of jobs.py."""
    return replace(_without_workload(scenario), purged_partition=None, job_count=JOB_COUNT)


def _without_workload(scenario: Scenario) -> Scenario:
    return replace(scenario, tasks=[], backlogs=[], has_celery_tasks=False, fan_out=None, job_count=0)


def _choose_tasks(
    random: Random, store: str, conditions: str, favourites: Sequence[str], count: int
) -> list[tuple[float, TaskSpec]]:
    """Compose tasks of up to four features. Most are among a few favourites, so that the tasks compete."""
    names = [name for name in FEATURES if name != "CrashesWorker" or conditions == "crashes"]
    if random.random() < 0.6:
        names = [name for name in names if name not in OBSTACLES]
    contended = ["OrderedPartition", "Priority", "ConcurrencyLimit", "ParallelPartition", "SingleAttempt", "Child"]
    harmless_names = [name for name in names if name != "CrashesWorker"]
    favourites = favourites or random.sample(harmless_names, 4) + random.sample(contended, 2)
    tasks = []
    for number in range(count):
        chosen: list[str] = []
        for _ in range(random.randint(0, 4)):
            name = random.choice(favourites if random.random() < 0.6 else names)
            if name not in chosen and are_compatible([*chosen, name], store):
                chosen.append(name)
        spec = apply_features(TaskSpec(f"task-{number:02}", random.choice(DURATIONS)), chosen, random)
        tasks.append((random.choice((0, 0, 0, 0, 0.01, 1, 4)), spec))
    return tasks
