"""The pages of workflows and long tasks, failed workflows, and the enqueue form for models."""

import dataclasses
from typing import Annotated, TypedDict

import msgspec
import pydantic
import pytest
from cryptography.fernet import Fernet

from taskmq import App, Dead, Encrypted, Limit, current
from taskmq._jobs.long_tasks.listing import timed_checkpoints
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._model.redaction import HIDE
from taskmq._stores.base import Claim
from taskmq._utils.text import sentence
from taskmq.outcome import Dead as DeadOutcome
from taskmq.testing import Sandbox
from taskmq.web.failures import kind_of
from taskmq.web.pages.workflow import SAMPLE_SIZE
from tests.support.waiting import until
from tests.unit.web.shop import EVIL, end, forms, links, opened, text, worker


@pytest.fixture
def app():
    with App("memory://", encryption_keys=[Fernet.generate_key().decode()]) as app:
        yield app


def test_failed_workflows_are_one_problem_and_a_button_retries_them(app):
    outage = [True]

    @app.task(name="part")
    def part(number: int) -> int:
        if number and outage:
            raise Dead("the provider is down")
        return number

    @app.task(name="whole", partition="acme")
    def whole(document: int, text: Annotated[str, Encrypted]) -> list[int]:
        return [part.step(0), part.step(1)]

    with app.worker(), opened(app) as visitor:
        handles = [whole.enqueue(document, "plum") for document in (71, 72)]
        until(lambda: all(handle.state() == "FAILED" for handle in handles))
        assert handles[0].info().error == "part ended FAILED: the provider is down"
        assert {step.delete_at for step in handles[0].steps()} == {handles[0].info().delete_at}
        page = text(visitor.get(f"/workflows/{handles[0].id}"))
        for expected in (
            "1 of 2, 1 failed",
            "Customer or order acme",
            'document=71 text="•••"',
            "2. part Failed waited",
        ):
            assert expected in page
        assert "document=72" in text(visitor.get("/workflows"))
        assert "whole" not in text(visitor.get("/failures"))
        overview = visitor.get("/")
        assert text(overview).count("2 workflows have failed steps") == 1
        outage.clear()
        visitor.follow(visitor.post("/do/retry_workflows", **dict(forms(overview))["/do/retry_workflows"]))
        until(lambda: all(handle.state() == "SUCCEEDED" for handle in handles))
        assert "is down" not in app.why(handles[0].id)


def test_a_failed_step_beyond_the_counted_ones_is_listed(app):
    app.store.heartbeat(worker(handlers=[ROOT]), 600_000_000)
    work = app.ref("work")
    handle = app.start([*(work.step() for _ in range(SAMPLE_SIZE + 5)), work.using(priority=9).step()])
    end(app, "default", DeadOutcome("failed", "KeyError: 'late'"), 1)
    with opened(app) as visitor:
        page = visitor.get(f"/workflows/{handle.id}")
        assert "1 failed step Step Task and error 1,006 work KeyError" in text(page)
        assert "1,006. work Failed" in text(visitor.get([link for link in links(page) if "from=" in link][-1]))


def test_a_long_task_shows_checkpoints_children_waits_and_events(app):
    @app.task(name="child")
    def child() -> None: ...

    @app.task
    def agent() -> None:
        task = current()
        task.checkpoint("plan", lambda: 1)
        for number in range(60):
            task.emit({"number": number, "text": EVIL, "password": "plum"})
        task.spawn("helper", child.message())
        task.receive("approval")

    with app.worker():
        handle = agent.enqueue()
        until(lambda: handle.state() == "RETRYING")
    with opened(app) as visitor:
        page = visitor.get(f"/tasks/{handle.id}")
    for expected in ("plan stored after", "approval waited", "The latest 50 of 60", '"number":59', '"number":10'):
        assert expected in text(page)
    assert f"/tasks/{next(iter(app.tasks(handler='child'))).id}" in links(page)
    assert b"plum" not in page.body
    assert b"<script>alert" not in page.body


def test_a_checkpoint_of_a_release_has_no_time(app):
    task = app.ref("work").enqueue().info()
    ((checkpoint, at),) = timed_checkpoints(task, {"step:plan": '{"value":1,"position":1}'})
    assert (checkpoint.name, checkpoint.value, at) == ("plan", 1, None)


@dataclasses.dataclass
class PlainOrder:
    sku: str
    amount: int
    gift: bool = False


class StructOrder(msgspec.Struct, rename={"amount": "n"}):
    sku: str
    amount: int


class ModelOrder(pydantic.BaseModel):
    sku: str
    amount: int


class DictOrder(TypedDict):
    sku: str
    amount: int


@pytest.mark.parametrize("model", [PlainOrder, StructOrder, ModelOrder, DictOrder])
def test_the_enqueue_form_has_an_input_for_each_field_of_a_model(app, model):
    orders = []

    def ship(order):
        orders.append(order)

    ship.__annotations__ = {"order": model}
    app.task(name="ship")(ship)
    with Sandbox(app) as sandbox, opened(app) as visitor:
        assert "order.amount int, required" in text(visitor.get("/enqueue?handler=ship"))
        for amount, error in (("", "order.amount Enter a value"), ("many", "Correct the marked fields")):
            form = {"handler": "ship", "arg_order.sku": "007", "arg_order.amount": amount}
            assert error in text(visitor.post("/do/enqueue", **form))
        assert visitor.post("/do/enqueue", **form | {"arg_order.amount": "3"}).status == 303
        sandbox.run()
    assert orders == [model(sku="007", amount=3)]


def test_the_longest_wait_includes_tasks_behind_a_limit(app):
    work = app.ref("work").using(limit=Limit("provider", rate="1/h"))
    app.enqueue_many([work.message() for _ in range(3)])
    app.store.claim(Claim(queues=["default"], limit=3, worker="w1"))
    with opened(app) as visitor:
        assert "default, priority 0" in text(visitor.get("/"))


def test_grouping_keeps_a_quoted_status_code(app):
    app.ref("work").enqueue()
    end(app, "default", DeadOutcome("failed", "OSError: Server error '502 Bad Gateway' for order 17"), 1)
    assert kind_of(next(iter(app.tasks()))).message == "Server error '502 Bad Gateway' for order …"


def test_a_sentence_keeps_the_case_of_a_setting():
    assert [sentence(text) for text in ("fsync=off: no", "it is off")] == ["fsync=off: no.", "It is off."]


def test_token_counts_are_shown_and_tokens_are_hidden():
    assert not any(map(HIDE.search, ("max_tokens", "maxTokens", "tokenizer", "token_count", "prompt_tokens")))
    assert all(map(HIDE.search, ("token", "tokens", "access_tokens", "input_token", "authToken", "token_secret")))
