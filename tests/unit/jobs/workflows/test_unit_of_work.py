"""A workflow as one unit of work: inheritance, retries of single steps, and progress."""

from contextlib import contextmanager

import pytest

from taskmq import App, Dead, IdempotencyConflict, InvalidArgument, Limit, Partition, Retry, TaskState, current
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._model.message import Message
from taskmq.state import Progress
from taskmq.testing import Sandbox
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.support.signals import TIMEOUT
from tests.support.waiting import until


class Documents:
    def __init__(self, app):
        self.app, self.broken_pages, self.calls = app, set(), []

        @app.task
        def page(number: int) -> int:
            self.calls.append(number)
            if number in self.broken_pages:
                raise Dead("the provider is down")
            return number

        @app.task
        def add(numbers: list[int]) -> int:
            return sum(numbers)

        @app.task
        def document(pages: int) -> int:
            return add.step([page.step(number) for number in range(1, pages + 1)])

        self.page, self.add, self.document = page, add, document


@pytest.fixture(params=WITH_CLUSTER)
def stored(request, tmp_path):
    folder = tmp_path / f"q{abs(hash(tmp_path)):x}"
    folder.mkdir()
    with App("memory://") as app:
        app._store = STORES[request.param](None, folder)
        yield Documents(app)


@pytest.fixture
def documents():
    return Documents(App("memory://"))


def test_nested_steps_inherit_and_a_retried_step_reopens_every_enclosing_workflow(stored):
    app, options = stored.app, {"priority": 7, "tags": ["acme"], "headers": {"request": "42"}}
    stored.broken_pages = {1, 2}
    root = app.start(stored.document.step(3), partition=Partition("acme", weight=3, max_running=2), **options)
    with app.worker(concurrency=2):
        until(lambda: root.state() is TaskState.FAILED)
        (document,) = root.steps()
        steps = list(app.handle(document.id).steps())
        for step in (document, *steps):
            assert (step.partition, step.priority, step.tags, step.headers) == ("acme", *options.values())
        assert app.handle(document.id).status().progress == Progress(3, 4)

        stored.broken_pages = set()
        assert app.handle(steps[0].id).retry()
        until(lambda: (info := root.info()).replays == 1 and info.state is TaskState.FAILED)
        assert sorted(stored.calls) == [1, 1, 2, 3]

        assert app.handle(steps[1].id).retry()
        assert root.result(TIMEOUT) == 6
        assert root.status().progress == Progress(1, 1)


def test_returned_steps_take_turns_with_other_partitions(documents):
    with Sandbox(documents.app) as sandbox:
        documents.document.using(partition="big").enqueue(50)
        documents.app.start(documents.page.step(0), partition="small")
        sandbox.run()
    assert documents.calls.index(0) < 3


def test_returned_steps_keep_the_settings_of_the_partition_and_carried_headers(documents):
    app = documents.app

    @app.carry
    @contextmanager
    def add_request_id(messages):
        yield {"request": "42"}

    @app.task
    def inspect() -> tuple[str, int]:
        return current().headers["request"], app.partition("other", "acme").info().weight

    @app.task
    def parent() -> tuple[str, int]:
        return inspect.using(queue="other").step()

    with Sandbox(app):
        assert parent.using(partition=Partition("acme", weight=5)).enqueue().result() == ("42", 5)


def test_own_options_win_and_an_ordered_partition_and_a_limit_are_not_inherited(documents):
    app, page = documents.app, documents.page

    @app.task
    def parent() -> list[int]:
        return [page.step(1), page.using(priority=0, partition="own", tags=["own"]).step(2)]

    with Sandbox(app):
        handle = parent.using(partition="!acme", priority=8, tags=["acme"], limit=Limit("api", 1)).enqueue()
        handle.result()
        assert [(step.partition, step.priority, step.tags, step.limit) for step in handle.steps()] == [
            (None, 8, ["acme"], None),
            ("own", 0, ["acme", "own"], None),
        ]
        with pytest.raises(InvalidArgument, match="no ordered partition"):
            app.start(page.step(1), partition="!acme")


def test_a_deep_chain_of_steps_keeps_the_tag_of_its_origin():
    app = App("memory://")

    @app.task
    def descend(depth: int) -> list[str]:
        return descend.using(tags=[f"depth:{depth}"]).step(depth + 1) if depth < 20 else list(current().tags)

    with Sandbox(app):
        tags = descend.using(tags=["acme"]).enqueue(0).result()
    assert (tags[0], tags[-1], len(tags)) == ("acme", "depth:19", 16)


def test_the_key_of_a_workflow_from_release_1_0_still_matches(monkeypatch):
    app = App("memory://", retry=Retry(max_attempts=3))
    page = app.task(name="page")(lambda number: number)
    options = {"key": "once", "priority": 7, "tags": ["acme"], "headers": {"request": "42"}}
    digest_of_release = "7d7bcce482a0d3dc5b67347b6d4a44d5"
    with monkeypatch.context() as patch:
        patch.setattr(Message, "digests", lambda _: (digest_of_release,))
        app.start(page.step(1), **options)

    assert app.start(page.step(1), **options).duplicate
    with pytest.raises(IdempotencyConflict):
        app.start(page.step(2), **options)


def test_inherited_labels_are_not_content_of_a_key(documents):
    app, page = documents.app, documents.page
    app.start(page.step(1), key="once", tags=["first"], headers={"request": "1"})
    assert app.start(page.step(1), key="once", tags=["second"], headers={"request": "2"}).duplicate


def test_maintenance_reopens_a_workflow_whose_step_was_retried_directly_in_the_store(documents):
    app, documents.broken_pages = documents.app, {1}
    with Sandbox(app) as sandbox:
        root = app.start(documents.add.step([documents.page.step(1)]))
        sandbox.run(raise_errors=False)
        documents.broken_pages = set()
        app.store.replay([next(root.steps()).id])
        sandbox.run("2h")
        recover_workflows(app.store)
        assert root.result() == 1


def test_an_option_function_may_name_but_not_use_an_argument_that_is_a_step(documents):
    app, page = documents.app, documents.page

    @app.task(partition=lambda customer, number: customer)
    def store(customer: str, number: int) -> None: ...

    @app.task(partition=lambda number: f"page-{number}")
    def show(number: int) -> None: ...

    assert [step.partition for step in app.start(store.step("acme", page.step(1))).steps()] == [None, "acme"]
    with pytest.raises(InvalidArgument, match="has yet to compute the argument 'number'"):
        show.step(page.step(1))


def test_tasks_that_wait_for_steps_are_counted_as_they_are_listed(stored):
    app = stored.app

    @app.task
    def delegate() -> int:
        return stored.add.step([stored.page.using(queue="idle").step(1)])

    parents = [delegate.enqueue(), delegate.using(partition="acme").enqueue(), delegate.using(partition="!x").enqueue()]
    app.start(stored.page.using(queue="idle").step(1), queue="default")
    stored.page.using(delay="1h").enqueue(1)
    with app.worker(queues="default"):
        until(lambda: all(parent.state() is TaskState.WAITING for parent in parents))
    counts = app.queue("default").stats().counts
    assert counts == {"scheduled": 1, "ready": 0, "running": 0, "retrying": 0, "dead": 0, "waiting": 7}
    assert len(list(app.tasks(queue="default", state="waiting"))) == 7
