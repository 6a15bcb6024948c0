"""One process at a time cancels the steps of a large workflow."""

import threading
import time

import pytest

from taskmq import App
from taskmq._jobs.endings import step_pages
from taskmq._jobs.endings.reactions import cancel_steps
from taskmq._model.ids import workflow_of

pytestmark = pytest.mark.simulated


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setattr(step_pages, "MAX_STEPS_WITHOUT_LEASE", 2)
    monkeypatch.setattr(step_pages, "PAGE", 2)
    with App("memory://") as app:
        yield app


@pytest.fixture
def workflow(app):
    work = app.task(name="work")(lambda: None)
    return workflow_of(app.start([work.step() for _ in range(6)]).id)


def test_concurrent_cancellations_cancel_each_page_once(app, workflow, monkeypatch):
    pages, cancel = [], app.store.cancel
    monkeypatch.setattr(app.store, "cancel", lambda page: pages.append(page) or time.sleep(3) or cancel(page))
    threads = [threading.Thread(target=cancel_steps, args=(app.store, workflow)) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (len(pages), len(list(app.tasks(state="cancelled")))) == (3, 6)


def test_cancellation_continues_after_the_lease_of_a_dead_process(app, workflow):
    assert app.store.lock(f"cancel:{workflow}", "dead", step_pages.LEASE)
    began = time.monotonic()
    cancel_steps(app.store, workflow)
    assert time.monotonic() - began == pytest.approx(5, abs=0.3)
    assert len(list(app.tasks(state="cancelled"))) == 6
