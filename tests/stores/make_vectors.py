"""Write vectors.json: ``python -m tests.stores.make_vectors``.

The expected results come from ``Reference``, which follows docs/development/model.md, imports nothing from taskmq,
and scans where a store uses an index. test_vectors.py compares the stores with them.

A program has a ``name``, its ``queues`` (order, weight, max_running and share; the aging step is 30 s) and ``steps``.
Times are in milliseconds, ids are symbolic and in the order of enqueueing, and no lease expires.

["enqueue", {id, queue, priority, partition, weight, delay}]  enqueue a task; ``weight`` is its partition's, if present
["claim", {queues, n}, [ids]]                                 claim tasks, and expect these ids in this order
["ack", id, duration], ["retry", id, delay, duration]         settle a delivery whose handler has run for ``duration``
["pause", queue, on], ["advance", ms]                         pause or resume a queue, or advance the clock
"""

import json
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

TURN = 2**24
AGING_STEP = 30_000
SECOND = 1_000_000
PROGRAMS, STEPS = 80, 210


@dataclass(eq=False)
class Task:
    id: str
    seq: int
    priority: int
    code: str
    weight: int | None
    available_at: int
    has_started: bool = False


@dataclass
class Flow:
    code: str
    weight: int = 1
    tag: int = 0
    waits_at: int | None = None
    """The priority at which the flow waits for a turn."""
    places: dict[int, int] = field(default_factory=dict)
    accounts: dict[int, int] | None = None
    last: int = 0
    measured_at: int = 0
    kept_until: int | None = None
    ready: list[Task] = field(default_factory=list)
    running: list[Task] = field(default_factory=list)
    retrying: list[Task] = field(default_factory=list)
    is_blocked: bool = False

    @property
    def is_ordered(self):
        return self.code.startswith("!")


class Queue:
    def __init__(self, name, order="strict", weight=1, max_running=None, share=None):
        self.name, self.is_aging, self.weight, self.max_running = name, order == "aging", weight, max_running
        self.served, self.is_paused = 0.0, False
        self.flows = {"": Flow("", accounts={})}
        self.clocks, self.unpartitioned_tags = Counter(), Counter()
        self.timers = []
        self.share = share
        self.clocks.update(dict.fromkeys(range(10), 2**41 if share == "time" else 0))
        self.now = 0
        """The time of the current operation in microseconds."""

    def sort_key(self, task):
        if self.is_aging:
            return task.available_at - task.priority * AGING_STEP, task.available_at, task.seq
        return -task.priority, task.seq

    def head(self, flow):
        return min(flow.ready, key=lambda task: (not task.has_started, self.sort_key(task)))

    def can_start(self, flow):
        return flow.ready and not flow.is_blocked and not (flow.is_ordered and flow.running)

    def takes_turns(self):
        return len(self.flows) > 1 and not (self.is_aging and self.share is None)

    def shares_time(self):
        return self.share == "time" and self.takes_turns()

    def level(self, task):
        return 0 if self.is_aging else task.priority

    def account(self, flow, priority):
        clock = self.clocks[priority]
        return min(max(flow.accounts.get(priority, clock), clock - 600 * SECOND), clock + 2**32)

    def drop_credit(self, flow, priority):
        flow.accounts[priority] = max(self.account(flow, priority), self.clocks[priority])

    def timed_tag(self, flow, priority, running):
        clock = self.clocks[priority]
        if flow.accounts is None:
            return clock
        is_overdue = not flow.last or running * (self.now - flow.measured_at) > 4 * flow.last
        deposit = max(flow.last, 30 * SECOND * is_overdue)
        return min(max(clock, self.account(flow, priority) + running * deposit // flow.weight), clock + 2**40)

    def compute_tags(self, flow, priority, running):
        if not flow.code:
            for level in flow.accounts:
                if level != priority:
                    self.drop_credit(flow, level)
                self.unpartitioned_tags[level] = self.timed_tag(flow, level, running)
        elif flow.waits_at is not None:
            flow.tag = self.timed_tag(flow, flow.waits_at, running)

    def stamp_by_time(self, flow, priority):
        if flow.accounts is not None:
            is_idle = flow.waits_at is None and not flow.running
            if is_idle and (not flow.last or self.now >= flow.measured_at + 60 * SECOND):
                flow.accounts, flow.last = {}, 0
            self.drop_credit(flow, priority)
        flow.waits_at = priority
        self.compute_tags(flow, priority, len(flow.running))

    def charge_start(self, flow, priority):
        self.clocks[priority] += 1
        if flow.accounts is None:
            flow.accounts = {priority: flow.tag}
        tag = flow.tag if flow.code else self.unpartitioned_tags[priority]
        flow.accounts.setdefault(priority, max(self.clocks[priority], tag))
        flow.measured_at = flow.measured_at if flow.running else self.now
        account = self.account(flow, priority)
        flow.accounts[priority] = account + 1000 // flow.weight
        self.clocks[priority] = max(self.clocks[priority], account)
        self.compute_tags(flow, priority, len(flow.running) + 1)

    def stamp(self, flow, priority):
        self.clocks[priority] += 1
        if self.shares_time():
            self.stamp_by_time(flow, priority)
            return
        tag = self.clocks[priority] + round(TURN / flow.weight)
        if not flow.code:
            self.unpartitioned_tags[priority] = tag
            return
        if flow.waits_at is not None:
            flow.places[flow.waits_at] = flow.tag
        flow.tag = min(tag, flow.places.pop(priority, tag))

    def measure(self, flow, task, duration):
        """Record the duration of a settled attempt, given in milliseconds."""
        if not self.shares_time():
            return
        priority, used = self.level(task), min(max(1000, duration * 1000), 2**32)
        self.clocks[priority] += 1
        account, charge = self.account(flow, priority), (used - 1000) // flow.weight
        if not flow.last:
            self.clocks[priority] = max(self.clocks[priority], account + min(charge // 2, 5 * SECOND))
        flow.accounts[priority], flow.last, flow.measured_at = account + charge, used, self.now
        self.compute_tags(flow, priority, len(flow.running) - 1)

    def update(self, flow):
        """Stamp or delete a flow after a change."""
        priority = self.level(self.head(flow)) if self.can_start(flow) else None
        needs_tag = priority != flow.waits_at if flow.code else flow.waits_at is None
        if priority is not None and needs_tag and self.takes_turns():
            self.stamp(flow, priority)
        flow.waits_at = priority
        if flow.code and not (flow.ready or flow.running or flow.retrying):
            flow.kept_until = flow.measured_at + 60 * SECOND if flow.last else 0
            if flow.kept_until <= self.now:
                del self.flows[flow.code]

    def enter(self, task):
        flow = self.flows.setdefault(task.code, Flow(task.code))
        flow.kept_until = None
        if not any(other is task for other in flow.retrying):
            flow.weight = task.weight or flow.weight
        flow.retrying = [other for other in flow.retrying if other is not task]
        flow.ready.append(task)
        self.update(flow)

    def promote(self, now):
        self.now = now * 1000
        kept = [(flow.kept_until // 1000, 0, flow.code) for flow in self.flows.values() if flow.kept_until]
        for _, seq, item in sorted(timer for timer in self.timers + kept if timer[0] <= now):
            if seq == 0:
                self.update(self.flows[item])
            elif item.has_started:
                self.flows[item.code].is_blocked = False
                self.update(self.flows[item.code])
            else:
                if item.code in self.flows:
                    item.weight = None  # a delayed task supplies its weight only to a new partition
                self.enter(item)
        self.timers = [timer for timer in self.timers if timer[0] > now]

    def has_room(self):
        return self.max_running is None or sum(len(flow.running) for flow in self.flows.values()) < self.max_running

    def next_flow(self):
        def rank(flow):
            if self.is_aging and not self.takes_turns():
                return self.sort_key(self.head(flow))
            level = self.level(self.head(flow))
            return -level, flow.tag if flow.code else self.unpartitioned_tags[level], flow.code

        return min(filter(self.can_start, self.flows.values()), key=rank, default=None)

    def band(self):
        return 0 if self.is_aging else self.head(self.next_flow()).priority

    def start(self, flow):
        task = self.head(flow)
        flow.ready.remove(task)
        flow.running.append(task)
        return task

    def take_turn(self, flow):
        if self.shares_time():
            self.charge_start(flow, self.level(self.head(flow)))
        task = self.start(flow)
        if self.takes_turns() and not self.shares_time():
            level = self.level(task)
            self.clocks[level] = max(self.clocks[level], flow.tag if flow.code else self.unpartitioned_tags[level])
            if flow.code:
                flow.waits_at = None
            else:
                self.stamp(flow, level)
        self.update(flow)
        return task


class Reference:
    def __init__(self, settings):
        self.queues = {name: Queue(name, **options) for name, options in settings.items()}
        self.now = self.seq = 0

    def enqueue(self, fields):
        self.seq += 1
        queue, due = self.queues[fields["queue"]], self.now + fields.get("delay", 0)
        task = Task(fields["id"], self.seq, fields["priority"], fields.get("partition", ""), fields.get("weight"), due)
        queue.promote(self.now)
        if due > self.now:
            queue.timers.append((due, task.seq, task))
        else:
            queue.enter(task)

    def claim(self, names, count):
        queues, claimed, runs = [self.queues[name] for name in sorted(names)], [], []
        for queue in queues:
            queue.promote(self.now)
        while len(claimed) < count:
            candidates = [queue for queue in queues if not queue.is_paused and queue.has_room() and queue.next_flow()]
            if not candidates:
                break
            band = max(queue.band() for queue in candidates)
            services = {queue: queue.served / queue.weight for queue in candidates if queue.band() == band}
            floor = max(services.values()) - 10
            queue = min(services, key=lambda queue: (max(services[queue], floor), queue.name))
            queue.served = queue.served + 1 if services[queue] >= floor else floor * queue.weight + 1
            flow = queue.next_flow()
            claimed.append(queue.take_turn(flow).id)
            runs += [(queue, flow)] * flow.is_ordered
        while runs and len(claimed) < count:
            queue, flow = runs.pop(0)
            if flow.ready and queue.has_room() and queue.sort_key(queue.head(flow)) > queue.sort_key(flow.running[-1]):
                claimed.append(queue.start(flow).id)
                queue.served += 1
                runs.append((queue, flow))
        return claimed

    def settleable(self):
        """Return the running tasks that may be settled, each with its queue and flow."""
        return [
            (queue, flow, task)
            for queue in self.queues.values()
            for flow in queue.flows.values()
            for task in (flow.running[:1] if flow.is_ordered else flow.running)
        ]

    def ack(self, queue, flow, task, duration):
        queue.promote(self.now)
        queue.measure(flow, task, duration)
        flow.running.remove(task)
        queue.update(flow)

    def retry(self, queue, flow, task, delay, duration):
        queue.promote(self.now)
        queue.measure(flow, task, duration)
        if delay:
            queue.timers.append((self.now + delay, task.seq, task))
        if flow.is_ordered:
            task.has_started, flow.is_blocked = True, delay > 0
            flow.ready, flow.running = flow.ready + flow.running, []
        else:
            flow.running.remove(task)
            task.available_at = self.now + delay
            flow.retrying.append(task)
            if not delay:
                queue.enter(task)
        queue.update(flow)


def _task_fields(random, number, names, codes, priorities):
    fields = {"id": f"t{number}", "queue": random.choice(names), "priority": random.choice(priorities)}
    if code := random.choice(codes):
        fields["partition"] = code
        if random.random() < 0.3:
            fields["weight"] = random.choice([1, 2, 3, 7])
    if random.random() < 0.15:
        fields["delay"] = random.choice([1000, 5000, 40_000])
    return fields


def make_program(seed):
    """Return a random program with the results of ``Reference``."""
    random = Random(seed)
    names = ["a", "b", "c", "d"][: random.randint(1, 4)]
    settings = {
        name: {
            "order": random.choice(["strict", "strict", "aging"]),
            "weight": random.choice([1, 1, 2, 3, 7]),
            "max_running": random.choice([None, None, None, 3, 8]),
            "share": random.choice([None, None, "starts", "time", "time"]),
        }
        for name in names
    }
    codes = random.choice([[""], ["", "x", "y", "z"], ["!x", "!y", "!z"], ["", "", "x", "y", "!x", "!y", "!z"]])
    priorities = random.choice([[0], [0, 0, 0, 5], [0, 1, 5, 9], range(10)])
    reference, steps = Reference(settings), []
    if seed % 4 == 0:  # one queue gets so far ahead that the others may not catch up fully
        for number in range(1, 31):
            steps.append(["enqueue", {"id": f"t{number}", "queue": "a", "priority": 0}])
            reference.enqueue(steps[-1][1])
        steps.append(["claim", {"queues": ["a"], "n": 30}, reference.claim(["a"], 30)])
    while len(steps) < STEPS:
        kind = random.choices(["enqueue", "claim", "ack", "retry", "pause", "advance"], [42, 18, 26, 7, 2, 5])[0]
        if kind == "enqueue":
            fields = _task_fields(random, reference.seq + 1, names, codes, priorities)
            reference.enqueue(fields)
            steps.append([kind, fields])
        elif kind == "claim":
            queues, count = random.sample(names, random.randint(1, len(names))), random.choice([1, 1, 1, 2, 3, 8])
            steps.append([kind, {"queues": queues, "n": count}, reference.claim(queues, count)])
        elif kind == "pause":
            queue = reference.queues[random.choice(names)]
            queue.is_paused = not queue.is_paused and random.random() < 0.5
            steps.append([kind, queue.name, queue.is_paused])
        elif kind == "advance":
            steps.append([kind, random.choice([1, 1000, 6000, 45_000])])
            reference.now += steps[-1][1]
        elif running := reference.settleable():
            queue, flow, task = random.choice(running)
            delay = [random.choice([0, 1000, 10_000])] if kind == "retry" else []
            duration = random.choice([0, 20, 20, 1000, 90_000, 7_000_000])
            getattr(reference, kind)(queue, flow, task, *delay, duration)
            steps.append([kind, task.id, *delay, duration])
    return {"name": f"random-{seed}", "queues": settings, "steps": steps}


if __name__ == "__main__":
    lines = (json.dumps(make_program(seed), separators=(",", ":")) for seed in range(PROGRAMS))
    Path(__file__).with_name("vectors.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")
