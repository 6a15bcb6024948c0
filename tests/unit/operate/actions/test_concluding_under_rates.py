"""A task whose steps have finished concludes although no token is left (model.md §8)."""

from contextlib import suppress

import pytest

from taskmq import App, Dead, Partition, QueueConfig, TaskState
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from tests.stores.factories import URLS, WITH_CLUSTER
from tests.support.waiting import until

FORMS = {
    "plan": (QueueConfig(partition_rate="2/d"), {"partition": "acme"}),
    "declared": (QueueConfig(), {"partition": Partition("bolt", rate="2/d")}),
    "order": (QueueConfig(partition_rate="2/d"), {"partition": "acme", "ordered_by": lambda number: number}),
    "queue": (QueueConfig(rate="2/d"), {}),
    "queue and order": (QueueConfig(rate="2/d"), {"ordered_by": lambda number: number}),
}


@pytest.fixture(params=WITH_CLUSTER)
def app(request, tmp_path):
    with App(URLS[request.param](tmp_path)) as app:
        yield app


def test_uploads_conclude_without_a_token(app):
    @app.task(name="embed", queue="embed")
    def embed(number: int):
        if number == 1:
            raise Dead("unreadable")

    handles = {}
    for index, (form, (config, options)) in enumerate(FORMS.items()):
        app.queue(f"parse{index}").configure(rate=config.rate, partition_rate=config.partition_rate)
        register = app.task(name=f"ingest{index}", queue=f"parse{index}", **options)
        ingest = register(lambda number: [embed.step(number)])
        handles[form] = [ingest.enqueue(number) for number in range(3)]

    def states():
        return {form: [handle.state() for handle in uploads] for form, uploads in handles.items()}

    expected = {form: [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.QUEUED] for form in FORMS}
    # A prefetched task that a slow worker releases would lose its turn to the third upload.
    with app.worker(concurrency=2, prefetch=0), suppress(AssertionError):  # the assertion below shows the difference
        until(lambda: states() == expected, timeout=40)
    recover_workflows(app.store)
    assert states() == expected
    assert [app.queue(f"parse{index}").stats().running for index in range(len(FORMS))] == [0] * len(FORMS)
