"""A customer gets the same results and the same use of its plan beside another customer as alone (model.md §6)."""

import random
import time
from collections import Counter
from contextlib import suppress

import pytest

from taskmq import App, Dead, Debounce, IdempotencyConflict, current

pytestmark = pytest.mark.simulated

PLAN, CALLS, KEYS = 80, 50, 6
MAX_WAIT = 15
"""Seconds: one round of both customers behind the prefetched tasks, or one restart of the worker."""
NOISY_ACTIONS = ("flood", "fail", "key", "replace", "replace", "debounce", "debounce", "cancel", "pause", "erase")


class Clinic:
    """An app with the customers ``quiet`` and ``noisy``, which use the same keys and debounce keys."""

    def __init__(self, url):
        self.app = App(url)
        self.runs, self.waits, self.rejected_calls = [], [], set()
        self.keys_in_use = {"quiet": set(), "noisy": set()}
        self.collisions = 0
        self.work = self.app.task(name="work", partition=lambda customer, **_: customer)(self._work)
        self.app.customer("quiet").configure(rate=f"{PLAN}/d")

    def _work(self, customer, kind, number, enqueued_at):
        if customer == "quiet":
            self.runs.append((kind, number))
            if kind == "plain":
                self.waits.append(time.monotonic() - enqueued_at)
        else:
            time.sleep(1)
            if kind == "fail":
                raise Dead("the customer's endpoint is down")
        assert current().customer == customer

    def call(self, customer, kind, number, key):
        options = {
            "key": {"key": f"invoice-{key}"},
            "replace": {"key": f"reminder-{key}", "replace": True, "delay": "1h"},
            "debounce": {"debounce": Debounce(f"index-{key}", wait="30m")},
            "ordered": {"ordered_by": f"{customer}-{key % 2}"},
            "fail": {"ordered_by": f"{customer}-{key % 2}"},
        }.get(kind, {})
        if kind in ("key", "replace", "debounce"):
            self.keys_in_use[customer].add((kind, key))
            self.collisions += all((kind, key) in keys for keys in self.keys_in_use.values())
        enqueued_at = time.monotonic() if kind == "plain" else 0
        self.work.using(**options).enqueue(customer, kind, key if kind == "key" else number, enqueued_at)

    def disturb(self, action, key):
        noisy = self.app.customer("noisy")
        with suppress(IdempotencyConflict):
            if action == "flood":
                self.app.enqueue_many(self.work.message("noisy", "plain", number, 0) for number in range(30))
            elif action == "pause":
                (noisy.resume if key % 2 else noisy.pause)()
            elif action == "erase":
                noisy.erase()
                noisy.resume()
            elif action == "cancel":
                self.call("noisy", "replace", 0, key)
                self.work.cancel_key(f"reminder-{key}")
            else:
                self.call("noisy", action, 0, key)

    def run(self, seed, *, is_disturbed, skipped_calls=()):
        """Make the quiet customer's calls, and return its runs, its orders and the rest of its plan."""
        choices, noise = random.Random(seed), random.Random(-seed - 1)
        for batch in range(5):
            with self.app.worker(concurrency=2, prefetch=4):  # each restart hands back the prefetched tasks
                for number in range(batch * CALLS // 5, (batch + 1) * CALLS // 5):
                    kind = choices.choice(("plain", "ordered", "key", "replace", "debounce"))
                    key = choices.randrange(KEYS)
                    for _ in range(2 * is_disturbed):
                        self.disturb(noise.choice(NOISY_ACTIONS), noise.randrange(KEYS))
                    try:
                        if number not in skipped_calls:
                            self.call("quiet", kind, number if kind != "ordered" else (key % 2, number), key)
                    except IdempotencyConflict:
                        self.rejected_calls.add(number)
                    time.sleep(0.3)
        with self.app.worker(concurrency=2, prefetch=4, idle_poll=60):
            time.sleep(3700)
            runs = list(self.runs)
            self.app.enqueue_many(self.work.message("quiet", "probe", number, 0) for number in range(PLAN))
            time.sleep(120)
        orders = [[number for kind, number in runs if kind == "ordered" and number[0] == order] for order in (0, 1)]
        return Counter(map(repr, runs)), orders, len(self.runs) - len(runs)


@pytest.mark.parametrize("seed", range(3))
def test_quiet_customer_gets_the_same_beside_a_noisy_one(seed, tmp_path):
    shared, alone = (Clinic(f"sqlite:///{tmp_path}/{name}.db" if seed % 2 else "memory://") for name in ("a", "b"))
    with shared.app, alone.app:
        runs, orders, rest_of_plan = shared.run(seed, is_disturbed=True)
        assert (runs, orders, rest_of_plan) == alone.run(seed, is_disturbed=False, skipped_calls=shared.rejected_calls)
    assert rest_of_plan == PLAN - runs.total()
    assert max(shared.waits) < MAX_WAIT
    assert shared.collisions >= 20
    assert runs.total() >= 20
    assert len(shared.rejected_calls) < CALLS // 3
