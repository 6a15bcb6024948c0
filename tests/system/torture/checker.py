"""Check a run's history for tasks that were lost, repeated or run out of order.

The checker never queries the store. A repeat is excused only if a fault hit the previous run: the victim process (or
any process, if the store was the victim) held the task during the fault, and the store had not confirmed its outcome.
Wrong order is never excused.

A run counts only if the history shows that its faults took effect. A kill that hit no running handler, a freeze that
cost no lease, or an unnoticed outage tests nothing.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from tests.system.torture.history import Event
from tests.system.torture.long_tasks import Findings
from tests.system.torture.workloads import TICK_SECONDS

SECOND = 1_000_000_000
MAX_RESUME = 10.0
"""Seconds within which work must resume after a cluster has lost a node, or a connection has gone silent."""
INNOCENT = ("alarm", "jump", "transactions")
"""Faults that are no reason to run a task again."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An injected fault. ``victim``: a process, or None for the store. Times as in the history.

    ``kill``    the process was ended with SIGKILL
    ``freeze``  it was stopped with SIGSTOP and resumed at ``end``
    ``outage``  the store did not answer from ``begin`` to ``end``
    ``node``    one node of a cluster stopped at ``begin``, and all work had resumed without it at ``end``
    ``alarm``   the store rejected enqueues from ``begin`` to ``end``, but served claims; excuses nothing
    ``jump``    the process's time of day was changed; excuses nothing
    ``silence`` one connection went silent after ``begin``, and all work had resumed at ``end``
    ``transactions``  callers' transactions were open from ``begin`` to ``end``; excuses nothing
    """

    kind: str
    victim: int | None
    begin: int
    end: int


@dataclass(slots=True)
class Enqueued:
    """One task as its producer sees it."""

    ref: str
    at: int
    partition: str | None
    place: int
    delay: float
    acknowledged: int | None = None


@dataclass(slots=True)
class Call:
    """A question to the store, and when the answer came."""

    pid: int
    asked: int
    answered: int | None = None


@dataclass(slots=True)
class Run:
    """One start of a handler. ``asked``: when the store was first told of its end, unless it refused that."""

    ref: str
    pid: int
    start: int
    end: int | None = None
    asked: int | None = None
    unanswered: int = 0
    confirmed: int | None = None
    raised: bool = False

    def at_work(self, timestamp: int) -> bool:
        """Whether its handler was running then."""
        return self.start < timestamp and (self.end is None or self.end > timestamp)


@dataclass(slots=True)
class Verdict:
    """What is wrong, a sentence each. ``idle``: why the run says nothing; None: it counts.

    ``rests``: seconds from the end of each fault of the store until a task started.
    """

    idle: str | None = None
    enqueued: int = 0
    runs: int = 0
    lost: list[str] = field(default_factory=list)
    repeated: list[str] = field(default_factory=list)
    disordered: list[str] = field(default_factory=list)
    rests: list[float] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        """Whether it counts and nothing is wrong."""
        return self.idle is None and not (self.lost or self.repeated or self.disordered)


class History:
    """The events of a run, put together."""

    def __init__(self, events: Iterable[Event], lease: float) -> None:
        self.lease = lease
        self.tasks: dict[str, Enqueued] = {}
        self.faults: list[Fault] = []
        self.needs: dict[str, list[str]] = {}
        """For each step of a workflow, the steps that must finish first."""
        self.ticks: defaultdict[str, defaultdict[int, set[str]]] = defaultdict(lambda: defaultdict(set))
        """The ids of the tasks that ran, by schedule and second of the tick."""
        self.tick_runs: list[Event] = []
        self.machine_offset: int | None = None
        """The machine's time of day minus its monotonic time, from the process that injects the faults."""
        self.long_events: list[Event] = []
        self._runs: dict[tuple[str, int], Run] = {}
        self._calls: list[Call] = []
        self._open: dict[tuple[int, int | None], Call] = {}
        self._offsets: defaultdict[int, list[int]] = defaultdict(list)
        for event in sorted(events, key=lambda event: int(event["at"])):
            self._offsets[event["pid"]].append(event["wall"] - event["at"])
            getattr(self, f"_{event['what']}")(event)
        self.runs = sorted(self._runs.values(), key=lambda run: run.start)

    def _asks(self, event: Event) -> None:
        call = Call(event["pid"], event["at"])
        self._calls.append(call)
        self._open[event["pid"], event.get("thread")] = call

    def _hears(self, event: Event) -> None:
        self._open.pop((event["pid"], event.get("thread"))).answered = event["at"]

    def _enqueue(self, event: Event) -> None:
        self._asks(event)
        self.needs.update(event.get("needs", {}))
        for ref, partition, position, delay in event["refs"]:
            self.tasks.setdefault(ref, Enqueued(ref, event["at"], partition, position, delay))

    def _enqueued(self, event: Event) -> None:
        self._hears(event)
        for ref in event["refs"]:
            self.tasks[ref].acknowledged = self.tasks[ref].acknowledged or event["at"]

    def _tick(self, event: Event) -> None:
        self.ticks[event["schedule"]][event["second"]].add(event["task"])
        self.tick_runs.append(event)

    def _long(self, event: Event) -> None:
        self.long_events.append(event)

    def _start(self, event: Event) -> None:
        self._runs[event["task"], event["epoch"]] = Run(event["ref"], event["pid"], event["at"])

    def _end(self, event: Event) -> None:
        self._runs[event["task"], event["epoch"]].end = event["at"]

    def _raised(self, event: Event) -> None:
        self._runs[event["task"], event["epoch"]].raised = True

    def _settle(self, event: Event) -> None:
        self._asks(event)
        for run in self._of(event):
            run.unanswered += 1
            run.asked = run.asked or event["at"]
        for run, is_retry in zip(self._of(event), event.get("retries", ()), strict=False):
            run.raised |= is_retry  # an attempt also fails if the steps that its handler returns cannot be stored

    def _settled(self, event: Event) -> None:
        self._hears(event)
        for run, counted in zip(self._of(event), event["counted"], strict=True):
            run.unanswered -= 1
            if counted:
                run.confirmed = run.confirmed or event["at"]
            elif not run.unanswered and run.confirmed is None:
                run.asked = None

    def _of(self, event: Event) -> list[Run]:
        """Return the runs that a settle refers to. A task handed back unstarted has none."""
        return [self._runs.get((task, epoch)) or Run("", 0, 0) for task, epoch in event["items"]]

    def _fault(self, event: Event) -> None:
        self.faults.append(Fault(event["kind"], event["victim"], event["begin"], event["end"]))
        self.machine_offset = event["wall"] - event["at"]

    # ── what a fault did ──

    def hit(self, run: Run) -> bool:
        """Whether a fault hit this very run before the store had confirmed its end."""
        return any(
            fault.kind not in INNOCENT
            and fault.victim in (None, run.pid)
            and run.start < fault.end
            and (run.confirmed is None or run.confirmed > fault.begin)
            for fault in self.faults
        )

    def effect(self, fault: Fault) -> str | None:
        """Why a fault has tested nothing; None: it took effect."""
        return getattr(self, f"_effect_of_{fault.kind}")(fault)  # type: ignore[no-any-return]

    def _effect_of_kill(self, fault: Fault) -> str | None:
        working = any(run.pid == fault.victim and run.at_work(fault.begin) for run in self.runs)
        asking = any(call.pid == fault.victim and call.answered is None for call in self._calls)
        return None if working or asking else "the killed process was doing nothing"

    def _effect_of_freeze(self, fault: Fault) -> str | None:
        if fault.end - fault.begin <= self.lease * SECOND:
            return "the pause was shorter than a lease"
        frozen = {run.ref for run in self.runs if run.pid == fault.victim and run.at_work(fault.begin)}
        was_taken_over = any(run.ref in frozen and fault.begin < run.start < fault.end for run in self.runs)
        return None if was_taken_over else "nobody took over from the paused process"

    def _effect_of_outage(self, fault: Fault) -> str | None:
        unanswered = any(
            call.asked < fault.end and (call.answered is None or call.answered > fault.end) for call in self._calls
        )
        return None if unanswered else "nobody noticed that the store was away"

    def _effect_of_node(self, fault: Fault) -> str | None:
        seconds = (fault.end - fault.begin) / SECOND
        return None if seconds <= MAX_RESUME else f"work resumed only {seconds:.1f} s after a node stopped"

    def longest_pause(self, fault: Fault) -> float:
        """Return the longest time during a fault, in seconds, in which no task started."""
        starts = [run.start for run in self.runs if fault.begin < run.start < fault.end]
        return max(after - before for before, after in pairwise([fault.begin, *starts, fault.end])) / SECOND

    def _effect_of_silence(self, fault: Fault) -> str | None:
        seconds = self.longest_pause(fault)
        return None if seconds <= MAX_RESUME else f"no task started for {seconds:.1f} s during the fault"

    _effect_of_transactions = _effect_of_silence

    def _effect_of_alarm(self, fault: Fault) -> str | None:
        works = any(fault.begin < run.start < fault.end for run in self.runs)
        return self._effect_of_outage(fault) if works else "nobody worked while the store took no publishes"

    def _effect_of_jump(self, fault: Fault) -> str | None:
        offsets = self._offsets[fault.victim or 0]
        jumped = bool(offsets) and max(offsets) - min(offsets) > 60 * SECOND
        return None if jumped else "the process did not see its clock jump"


def judge(events: Iterable[Event], lease: float, faults: int = 1) -> Verdict:
    """Return the verdict on a run with the given number of planned faults."""
    history = History(events, lease)
    long_tasks = Findings(history.long_events, [ref for ref, task in history.tasks.items() if task.acknowledged])
    return Verdict(
        idle=_idle(history, faults),
        enqueued=sum(task.acknowledged is not None for task in history.tasks.values()),
        runs=len(history.runs),
        lost=[*_lost(history), *_lost_ticks(history), *long_tasks.lost()],
        repeated=[*_repeated(history), *_invented(history), *_repeated_ticks(history), *long_tasks.repeated()],
        disordered=[*_early(history), *_early_ticks(history), *_disordered(history), *_early_steps(history)],
        rests=list(_rests(history)),
    )


def _idle(history: History, faults: int) -> str | None:
    if not any(task.acknowledged for task in history.tasks.values()):
        return "nothing was enqueued"
    if len(history.faults) < faults:
        return f"{len(history.faults)} of {faults} faults happened"
    return next((reason for fault in history.faults if (reason := history.effect(fault))), None)


def _rests(history: History) -> Iterator[float]:
    """Return how long work took to resume after the store came back."""
    for fault in history.faults:
        first = next((run.start for run in history.runs if run.start > fault.end), None)
        if fault.kind == "node":
            yield (fault.end - fault.begin) / SECOND
        elif fault.kind in ("silence", "transactions"):
            yield history.longest_pause(fault)
        elif fault.victim is None and first is not None:
            yield (first - fault.end) / SECOND


def _lost(history: History) -> Iterator[str]:
    """What was acknowledged and never came to an end."""
    ended = {run.ref for run in history.runs if run.end is not None}
    for task in history.tasks.values():
        if task.acknowledged is not None and task.ref not in ended:
            yield f"{task.ref} was acknowledged and never done"


def _lost_ticks(history: History) -> Iterator[str]:
    """Report the ticks without a task between a schedule's first and last tick."""
    for schedule, ticks in history.ticks.items():
        for second in range(min(ticks), max(ticks), TICK_SECONDS):
            if second not in ticks:
                yield f"tick {second} of schedule {schedule} never ran"


def _early_ticks(history: History) -> Iterator[str]:
    """Report the ticks that ran before their second by the machine's clock, which is also the store's."""
    if history.machine_offset is None:
        return
    for event in history.tick_runs:
        seconds_early = event["second"] - round((event["at"] + history.machine_offset) / SECOND)
        if seconds_early > 0:
            yield f"tick {event['second']} of schedule {event['schedule']} ran {seconds_early} s early"


def _repeated_ticks(history: History) -> Iterator[str]:
    """Report the ticks that produced more than one task."""
    for schedule, ticks in history.ticks.items():
        for second, tasks in ticks.items():
            if len(tasks) > 1:
                yield f"tick {second} of schedule {schedule} produced {len(tasks)} tasks"


def _early_steps(history: History) -> Iterator[str]:
    """Report the steps that started before a worker had reported the end of a step that they wait for."""
    reported: dict[str, int] = {}
    for run in history.runs:
        if run.asked is not None:
            reported[run.ref] = min(run.asked, reported.get(run.ref, run.asked))
    for run in history.runs:
        for before in history.needs.get(run.ref, ()):
            if before not in reported or reported[before] > run.start:
                yield f"{run.ref} started before the end of {before} was stored"


def _repeated(history: History) -> Iterator[str]:
    """Every run after one that no fault had hit, and every second end that the store accepted."""
    by_ref: defaultdict[str, list[Run]] = defaultdict(list)
    for run in history.runs:
        by_ref[run.ref].append(run)
    for ref, runs in by_ref.items():
        for before, after in pairwise(runs):
            if not history.hit(before):
                yield f"{ref} ran again in process {after.pid}, though nothing had happened to its run in {before.pid}"
        if sum(run.confirmed is not None and not run.raised for run in runs) > 1:
            yield f"{ref} ended twice for the store"


def _invented(history: History) -> Iterator[str]:
    """What ran without ever having been enqueued."""
    for run in history.runs:
        if run.ref not in history.tasks:
            yield f"{run.ref} ran, and nobody had published it"


def _early(history: History) -> Iterator[str]:
    """What started before its time. The store counts the delay from when it has the task: later than this."""
    for run in history.runs:
        task = history.tasks.get(run.ref)
        if task is not None and (early := task.at + task.delay * SECOND - run.start) > 0 and task.delay:
            yield f"{run.ref} started {early / SECOND:.3f} s before its time"


def _disordered(history: History) -> Iterator[str]:
    """What started in an ordered partition when it was not its turn."""
    partitions: defaultdict[str, list[tuple[Run, Enqueued]]] = defaultdict(list)
    for run in history.runs:
        task = history.tasks.get(run.ref)
        if task is not None and task.partition is not None:
            partitions[task.partition].append((run, task))
    for runs in partitions.values():
        members = sorted({task.place: task for _, task in runs}.items())
        ahead = {after.ref: before.ref for (_, before), (_, after) in pairwise(members)}
        for index, (run, task) in enumerate(runs):
            reason = _out_of_turn(history, runs, index, ahead.get(task.ref))
            if reason is not None:
                yield f"{run.ref} started {reason}"


def _out_of_turn(history: History, runs: list[tuple[Run, Enqueued]], index: int, ahead: str | None) -> str | None:
    run, task = runs[index]
    successor = next((other.ref for other, of in runs[:index] if of.place > task.place), None)
    if successor is not None:
        return f"again after {successor}, which comes after it"
    if ahead is not None:
        report_times = [other.asked for other, _ in runs if other.ref == ahead and other.asked is not None]
        if not report_times or min(report_times) > run.start:
            return f"before the end of {ahead} was stored"
    overlapping = next(
        (other for other, _ in runs[:index] if other.at_work(run.start) and not history.hit(other)), None
    )
    return None if overlapping is None else f"while {overlapping.ref} was running"
