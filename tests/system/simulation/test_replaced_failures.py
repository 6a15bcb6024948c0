"""Retrying all failures after an outage sends no reminder that was moved or cancelled meanwhile (model.md §7)."""

import random
import time

import pytest

from taskmq import App, Retry, current

pytestmark = pytest.mark.simulated


@pytest.mark.parametrize("seed", range(4))
def test_only_current_reminders_are_sent_after_an_outage(seed, tmp_path):
    choices, sent, is_down = random.Random(seed), [], True
    app = App(f"sqlite:///{tmp_path}/tasks.db" if seed % 2 else "memory://")

    @app.task(name="send", retry=Retry(max_attempts=2))
    def send(number):
        time.sleep(0.5)
        if is_down:
            raise ConnectionError("the provider is down")
        sent.append(number)

    @app.task(name="with_child", retry=Retry(max_attempts=2))
    def with_child(number):
        current().result(current().spawn("child", send.message(number)))

    shapes = [send, with_child, app.task(name="with_steps")(lambda number: [with_child.step(number)])]
    current_numbers = {}
    with app, app.worker(concurrency=4):
        for number in range(40):
            key, task = choices.randrange(12), choices.choice(shapes)
            if choices.random() < 0.25:
                task.cancel_key(key)
                current_numbers.pop(key, None)
            else:
                task.using(key=key, replace=True, partition=f"clinic-{key % 3}").enqueue(number)
                current_numbers[key] = number
            time.sleep(choices.choice((0, 0.5, 2, 10)))
        time.sleep(120)
        is_down = False
        failed_tasks = app.tasks(state="FAILED")
        assert {task.args[0] for task in failed_tasks if task.args} > set(current_numbers.values())
        failed_tasks.retry_all()
        time.sleep(120)
    assert sorted(sent) == sorted(current_numbers.values())
