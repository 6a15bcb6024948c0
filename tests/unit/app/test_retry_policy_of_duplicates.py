"""A retry policy is not part of the content that an idempotency key compares."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from taskmq import App, IdempotencyConflict, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.unit.server.suite import SteeredStore, stop_server

POLICIES = [{}, {"retry": Retry(base="9s")}, {"retry": Retry(max_attempts=7, backoff="fixed", jitter=False)}]


@pytest.fixture(params=[*IMPLEMENTATIONS, "server"])
def app(request, tmp_path_factory):
    with closing(App("memory://")) as app:
        app._store = (STORES | {"server": SteeredStore})[request.param](FakeClock(), tmp_path_factory.mktemp("keys"))
        yield app


def teardown_module():
    stop_server()


def test_call_with_another_retry_policy_is_a_duplicate(app):
    job = app.task(name="job")(lambda number: None)
    for key, first_policy in enumerate(POLICIES):
        first = job.using(key=key, **first_policy).enqueue(1)
        for policy in POLICIES:
            assert job.using(key=key, **policy).enqueue(1).id == first.id
            with pytest.raises(IdempotencyConflict, match="arguments"):
                job.using(key=key, **policy).enqueue(2)
        if app.store.name != "server":
            workflow_ids = [
                app.start(job.using(**policy).step(1), key=f"workflow {key}").id for policy in (first_policy, *POLICIES)
            ]
            assert len(set(workflow_ids)) == 1


@pytest.mark.parametrize("app", ["memory"], indirect=True)
def test_record_without_the_backoff_still_matches_the_same_policy(app, monkeypatch):
    job = app.task(name="job")(lambda: None).using(key="k", retry=Retry(base="9s"))
    first, get = job.enqueue(), app.store.get
    monkeypatch.setattr(app.store, "get", lambda ids: [replace(task, retry=None) for task in get(ids)])
    assert job.using(tags=["again"]).enqueue().id == first.id
