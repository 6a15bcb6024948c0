"""The replay rule in single situations: failures, unreadable values, operators and children."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from operator import attrgetter
from types import SimpleNamespace
from typing import Annotated, TypedDict

import pydantic
import pytest

from taskmq import (
    App,
    Dead,
    Defer,
    Encrypted,
    InvalidArgument,
    Limit,
    QueueConfig,
    QueueFull,
    Retry,
    RetryLater,
    StepFailed,
    TaskState,
    current,
)
from taskmq._jobs.long_tasks import concurrency, supervisor
from taskmq._jobs.long_tasks.order import mark_between
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Defer as Deferred
from taskmq.testing import Sandbox
from tests.support.waiting import until
from tests.unit.jobs.long_tasks.long_task_kit import failing, run


@pytest.fixture
def app():
    with App("memory://") as app:
        yield app


# ── failures ──


@pytest.mark.parametrize("work", ["step", "child", "cursor"])
@pytest.mark.parametrize("cleanup", [0, 5])
def test_cancelled_step_is_not_repeated_after_work_that_follows_directly(app, work, cleanup):
    calls = []
    child = app.task(name="child")(lambda: calls.append("fallback"))

    async def pay():
        calls.append("pay")
        try:
            await asyncio.sleep(20)
        finally:
            await asyncio.sleep(cleanup / 100)

    async def handler():
        task = current()
        payment = asyncio.ensure_future(task.acheckpoint("pay", pay))
        await task.acheckpoint("deadline", asyncio.sleep, 0.05)
        payment.cancel()
        if work == "step":
            await task.acheckpoint("fallback", calls.append, "fallback")
        elif work == "child":
            await task.aspawn("fallback", child.message())
        else:
            await task.aadvance("fallback", 1)
        await asyncio.wait([payment])
        calls.append("end")
        if calls.count("end") == 1:
            raise OSError

    task = run(app, handler)
    if work == "cursor":  # taskmq does not detect this form, so the cancellation becomes final
        assert (task.state, calls) == (TaskState.SUCCEEDED, ["pay", "end", "end"])
    else:
        assert (task.state, task.attempt, calls) == (TaskState.FAILED, 1, ["pay"])
        assert "has cancelled checkpoint 'pay' and continued" in task.error


def test_compensated_failure_is_final():
    calls = []
    ship = failing([OSError("down")], calls)

    def handler():
        try:
            current().checkpoint("ship", ship)
        except OSError:
            current().checkpoint("refund", int)
            raise

    task = run(App("memory://"), handler)
    assert len(calls) == 1
    assert "task.try_again('ship')" in (task.error or "")


@pytest.mark.parametrize(("asks", "state"), [(False, "FAILED"), (True, "SUCCEEDED")])
def test_step_that_others_have_followed_runs_again_on_request(asks, state):
    mail = failing([OSError("busy")], [])

    def handler():
        try:
            return current().checkpoint("bob", mail)
        except OSError:
            current().checkpoint("eve", int)
        current().try_again(*["bob"] * asks)
        raise RuntimeError("not sent")

    assert run(App("memory://"), handler).state == state


def test_endless_deferrals_after_a_final_failure_end(app):
    def handler():
        with suppress(OSError):
            current().checkpoint("bob", failing([OSError()], []))
        current().checkpoint("eve", int)
        raise Defer(1)

    task = run(app, handler, "1h")
    assert (task.state, task.epoch, "try_again('bob')" in task.error) == (TaskState.FAILED, 101, True)


def test_only_an_operator_renews_the_policy_of_a_step():
    calls, app = [], App("memory://")
    transfer = failing([OSError()], calls)
    task = app.task(name="payout")(lambda: current().using(retry=Retry(max_attempts=1)).checkpoint("pay", transfer))
    with Sandbox(app) as tasks:
        handle = task.enqueue()
        tasks.run("1d", raise_errors=False)
        assert (handle.state(), len(calls)) == (TaskState.FAILED, 1)
        assert handle.retry()
        assert (handle.result(), len(calls)) == ("done", 2)


def test_operator_calls_a_final_failure_again_or_ends_a_backoff(app):
    ship = failing([OSError("down"), OSError("still down"), OSError("once more")], [])

    @app.task
    def order():
        try:
            return current().using(retry=Retry(max_attempts=2, base="1h", cap="1h")).checkpoint("ship", ship)
        except OSError as error:
            current().checkpoint("alert", int)
            raise Dead("not shipped") from error

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run()
        assert "OSError: down" in app.why(handle.id)
        assert handle.run_now()
        tasks.run(raise_errors=False)
        with pytest.raises(InvalidArgument, match="no stored failure named 'alert'"):
            handle.retry(try_again=["alert"])
        assert handle.retry(try_again=["ship"])
        tasks.run("2h")
        assert handle.result() == "done"


class Order(pydantic.BaseModel):
    cents: int


def error_from(function, *args):
    with pytest.raises(Exception) as caught:
        function(*args)
    return caught.value


@pytest.mark.parametrize(
    ("error", "read"),
    [
        (error_from(Order.model_validate, {}), lambda error: [item["loc"] for item in error.errors()]),
        (error_from(b"\xff".decode), attrgetter("object", "start")),
        (ExceptionGroup("steps", [KeyError("card")]), lambda error: repr(error.exceptions)),
        (OSError(2, Decimal("1.10")), attrgetter("errno", "strerror")),
    ],
    ids=["pydantic", "unicode", "group", "decimal"],
)
def test_exception_that_is_not_json_data_is_caught_in_every_run(error, read):
    seen, step = [], failing([error], [])

    def reraise():
        try:
            current().checkpoint("inner", step)
        except type(error):
            current().sleep("first", 1)
            raise

    def handler():
        try:
            current().checkpoint("outer", reraise)
        except type(error) as copy:
            seen.append((read(copy), isinstance(copy, StepFailed)))
        current().sleep("second", 1)

    assert run(App("memory://"), handler).state is TaskState.SUCCEEDED
    is_step_failed = isinstance(error, pydantic.ValidationError)  # its message has the input
    assert seen == [(read(error), is_step_failed)] * 2


def test_exception_is_caught_although_a_factory_has_defined_its_class_again():
    own_class, _other_class = (type("NoSuchKey", (Exception,), {"__module__": "sdk.factory"}) for _ in range(2))
    caught, step = [], failing([own_class("key")], [])

    def handler():
        try:
            current().checkpoint("fetch", step)
        except own_class as error:
            caught.append(error.args)
        current().sleep("later", 1)

    assert (run(App("memory://"), handler).state, caught) == (TaskState.SUCCEEDED, [("key",)] * 2)


class Card(TypedDict):
    primary_number: Annotated[str, Encrypted]


def test_encrypted_part_of_an_exception_is_read_in_every_run():
    app, error, seen = App("memory://", encryption_keys=["k" * 43 + "="]), OSError("declined"), []
    error.cards, step = [Card(primary_number="4242")], failing([error], [])

    def handler():
        try:
            current().checkpoint("pay", step)
        except OSError as copy:
            seen.append(copy.cards)
        current().sleep("later", 1)
        return "primary_number" in str(app.store.load_checkpoints([current().task_id]))

    assert run(app, handler).result is False
    assert seen == [error.cards] * 2


def test_every_run_reads_the_response_and_only_the_first_reads_the_request(app, caplog):
    seen = []

    def pay():
        error = OSError("402")
        headers = {"Retry-After": "7", "Set-Cookie": "secret"}
        error.response = SimpleNamespace(status_code=402, text='{"code": 9}', headers=headers)
        error.request = SimpleNamespace(token="secret")
        raise error from KeyError("card")

    def handler():
        try:
            current().checkpoint("pay", pay)
        except OSError as error:
            response = error.response
            seen.append((response.status_code, response.json(), dict(response.headers), repr(error.__cause__)))
            with suppress(Exception):
                seen.append(error.request.token)
        current().sleep("later", 1)

    task, stored = run(app, handler), (402, {"code": 9}, {"retry-after": "7"}, "KeyError('card')")
    assert seen == [stored, "secret", stored]
    assert "request.token is not stored with the exception of checkpoint 'pay'" in task.error
    assert "fails if it is resumed" in caplog.text


@pytest.mark.parametrize(("idle_runs", "run_count"), [(2, 104), (0, 103)])
def test_progress_renews_the_budget_within_bounds(app, idle_runs, run_count):
    runs = []

    def handler():
        runs.append(current().attempt)
        if len(runs) > idle_runs:
            current().advance("session", len(runs))
        raise OSError

    assert (run(app, handler, retry=Retry(max_attempts=3)).state, len(runs)) == (TaskState.FAILED, run_count)


def test_event_after_a_retried_failure_is_not_taken_for_a_repeat():
    app, charge = App("memory://"), failing([OSError()], [])

    @app.task
    def order():
        try:
            current().checkpoint("charge", charge)
        except OSError:
            current().emit("declined")
            current().checkpoint("mail", int)
            current().try_again("charge")
            raise RetryLater(1) from None
        current().emit("paid")

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run("1m", raise_errors=False)
        assert [event.value for event in handle.events()] == ["declined", "paid"]


# ── values that cannot be read ──


@dataclass
class Receipt:
    number: int


@pytest.mark.parametrize("damage", ["class", "type", "key", "child", "message", "cursor", "default"])
def test_unreadable_value_ends_the_attempt_whatever_is_caught(damage, monkeypatch):
    app, calls, kinds = App("memory://", encryption_keys=["k" * 43 + "="]), [], [Receipt]
    declined = type("Declined", (Exception,), {})
    monkeypatch.setitem(globals(), "Declined", declined)

    def charge() -> Annotated[Receipt, Encrypted]:
        if damage == "class":
            raise declined
        return Receipt(1)

    child = app.task(name="child")(charge)

    @app.task(retry=Retry(max_attempts=1))
    def order():
        task = current()
        try:
            if damage == "child":
                task.result(task.spawn("card", child.message()))
            elif damage == "message":
                task.receive("card", type=kinds[0])
            elif damage in ("cursor", "default"):
                task.cursor("card", type=kinds[0]) if damage == "cursor" else task.cursor("card", kinds[0](0))
                task.advance("card", Receipt(1))
            else:
                task.checkpoint("card", charge)
        except Exception as error:
            calls.append(type(error).__name__)
        task.receive("delivered")

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        handle.send("card", {"number": 1})
        tasks.run()
        calls.clear()
        if damage == "class":
            declined.__qualname__ = "Renamed"
            monkeypatch.delitem(globals(), "Declined")
        elif damage == "key":
            monkeypatch.setattr(app.config._keyring, "_keys_by_id", {})
        else:
            kinds[0] = charge.__annotations__["return"] = int
            monkeypatch.setattr(child.signature, "_result", app.task(name="new")(charge).signature._result)
        handle.send("delivered")
        tasks.run(raise_errors=False)
        assert (handle.state(), calls) == (TaskState.FAILED, [])
        assert "'card'" in handle.info().error


@pytest.mark.parametrize(("position", "options"), [("page-2", {"default": 0}), (None, {"type": Receipt})])
def test_cursor_that_never_had_the_type_of_its_default_comes_back_as_data(app, position, options):
    def handler():
        seen_position = current().cursor("page", **options)
        current().advance("page", position)
        current().sleep("later", 1)
        return [seen_position]

    assert run(app, handler).result == [position]


def test_failure_that_1_1_has_stored_stays_final(app):
    calls = []
    values_of_1_1 = {
        "failure:ship\x1fstep": '{"value":[{"classes":["builtins:OSError"],"text":"x","args":["x"]}],"position":1}',
        "step:slow": '{"value":"slow","position":2,"checked":true,"rank":10002}',
        "step:fast": '{"value":"fast","position":3,"checked":true,"rank":10001}',
    }

    @app.task
    async def order():
        with pytest.raises(OSError, match="x"):
            await current().acheckpoint("ship", calls.append, "ship")
        steps = [asyncio.create_task(current().acheckpoint(name, calls.append, name)) for name in ("slow", "fast")]
        return [await step for step in asyncio.as_completed(steps)]

    with Sandbox(app):
        handle = order.enqueue()
        (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="old")).deliveries
        app.store.save_checkpoints(delivery, values_of_1_1)
        app.store.settle(Settle(items=[Settlement(delivery, Deferred(0), 0)]))
        assert (handle.result(), calls) == (["fast", "slow"], [])


# ── branches ──


@pytest.mark.parametrize("pool", ["threads", "asyncio", "solo"])
@pytest.mark.parametrize("join", ["gather", "group", "background"])
def test_suspension_waits_for_a_branch_in_a_plain_await(app, pool, join):
    mails = []

    async def ask():
        await asyncio.sleep(0.1)
        await current().acheckpoint("mail", mails.append, "mail")

    @app.task
    async def agent():
        if join == "gather":
            await asyncio.gather(ask(), current().areceive("approval"))
        elif join == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(ask())
                group.create_task(current().areceive("approval"))
        else:
            branch = asyncio.create_task(ask())
            await current().areceive("approval")
            await branch

    handle = agent.enqueue()
    with app.worker(pool=pool):
        until(lambda: handle.state() is TaskState.RETRYING, timeout=concurrency.BRANCH_TIMEOUT / 2)
    assert mails == ["mail"]


def test_endless_branch_is_named_when_the_task_is_suspended(app, monkeypatch):
    monkeypatch.setattr(supervisor, "BRANCH_TIMEOUT", 0.01)

    @app.task
    async def agent():
        await asyncio.gather(tick(), current().areceive("approval"))

    async def tick():
        await asyncio.sleep(3600)

    with Sandbox(app) as tasks:
        handle = agent.enqueue()
        tasks.run()
        assert f"{__file__}:{tick.__code__.co_firstlineno + 1}" in app.why(handle.id)


def test_there_is_always_room_between_two_marks():
    for keeps_lower in (False, True):
        lower, upper = (0,), (1,)
        for _ in range(100):
            middle = mark_between(lower, upper)
            assert lower < middle < upper
            lower, upper = (lower, middle) if keeps_lower else (middle, upper)
        assert len(middle) <= 3


def test_retry_from_a_checkpoint_keeps_a_step_that_began_earlier(app):
    calls = []

    async def work(name, seconds):
        await asyncio.sleep(seconds)
        calls.append(name)

    @app.task
    async def order():
        await asyncio.gather(
            *(current().acheckpoint(name, work, name, 0.05 * (name == "charge")) for name in ("charge", "quote"))
        )
        raise Dead("the quote is wrong")

    with Sandbox(app) as tasks:
        handle = order.enqueue()
        tasks.run(raise_errors=False)
        handle.retry(from_checkpoint="quote")
        tasks.run(raise_errors=False)
    assert sorted(calls) == ["charge", "quote", "quote"]


def test_replaying_sandbox_finishes_a_step_whose_name_changes(app):
    names = iter(range(100))
    task = app.task(name="handler")(lambda: current().checkpoint(f"at-{next(names)}", int))
    with Sandbox(app, replay=True):
        assert (task.enqueue().result(), next(names)) == (0, 2)


def test_unread_post_is_reported(app):
    task = app.task(name="till")(lambda: current().receive("first", topic="deposits"))
    with Sandbox(app) as tasks:
        handle = task.enqueue()
        for amount in (10, 20):
            handle.post("deposits", amount)
        tasks.run()
        assert "1 unread post in topic 'deposits'" in app.why(handle.id)


# ── children ──


def test_retried_parent_retries_only_the_children_that_made_it_fail(app):
    payments, banks_down = [], {"bob", "compensated"}

    @app.task(retry=Retry(max_attempts=1))
    def pay(name):
        if name in banks_down:
            raise OSError
        payments.append(name)

    @app.task
    def payroll():
        task = current()
        with suppress(Exception):
            task.result(task.spawn("compensated", pay.message("compensated")))
        task.results([task.spawn(name, pay.message(name)) for name in ("ada", "bob", "eve")])

    with Sandbox(app) as tasks:
        handle = payroll.enqueue()
        tasks.run("1d", raise_errors=False)
        banks_down.clear()
        assert handle.retry()
        assert (handle.result(), payments) == (None, ["ada", "eve", "bob"])


def test_parent_that_timed_out_waits_again_and_keeps_its_unfinished_child(app):
    pay = app.task(name="pay")(lambda: current().sleep("bank", "90m"))

    @app.task(retry=Retry(max_attempts=3))
    def payout():
        current().result(current().spawn("pay", pay.message()), timeout="1h")

    with Sandbox(app) as tasks:
        handle = payout.enqueue()
        tasks.run("70m", raise_errors=False)
        for option in ({"start_over": True}, {"from_checkpoint": "pay"}):
            with pytest.raises(InvalidArgument, match="would spawn child"):
                handle.retry(**option)
        assert handle.retry()
        tasks.run("1h")
        assert handle.state() is TaskState.SUCCEEDED


@pytest.mark.simulated
def test_deadlock_of_parents_is_ended(app):
    credit = app.task(name="credit")(lambda: None)

    @app.task
    def transfer(to):
        current().result(current().spawn("credit", credit.using(ordered_by=to).message()))

    handles = [transfer.using(ordered_by=source).enqueue(to) for source, to in (("ada", "bob"), ("bob", "ada"))]
    with app.worker(concurrency=4):
        until(lambda: "deadlock" in app.why(handles[0].id))
        until(lambda: all(handle.state().terminal for handle in handles), timeout=60)
    assert [handle.info().reason for handle in handles] == [None, "deadlock"]


@pytest.mark.simulated
@pytest.mark.parametrize("rate_of", ["key", "queue"])
def test_waiting_for_a_child_takes_no_token(rate_of):
    with App("memory://", queues={"agents": QueueConfig(rate="3/h" if rate_of == "queue" else None)}) as app:
        research = app.task(name="research")(lambda: current().sleep("slow", 60))

        @app.task(queue="agents", limit=Limit("model", rate="3/h") if rate_of == "key" else None)
        def agent():
            current().result(current().spawn("research", research.message()))

        with app.worker():
            handle = agent.enqueue()
            handle.result(120)
        assert handle.info().epoch == 2


@pytest.mark.simulated
@pytest.mark.parametrize("max_queued", [None, 20])
def test_children_are_stored_in_batches_and_each_spawn_gets_its_own_error(max_queued, monkeypatch):
    with App("memory://", queues={"parts": QueueConfig(max_queued=max_queued)}) as app:
        part, enqueue, sizes = app.task(name="part", queue="parts")(lambda: None), app.store.enqueue, []

        @app.task(retry=Retry(max_attempts=1))
        def parent():
            for number in range(100):
                try:
                    current().spawn(f"part-{number}", part.message())
                except QueueFull:
                    return number
            return 100

        handle = parent.enqueue()
        monkeypatch.setattr(app.store, "enqueue", lambda params: sizes.append(len(params.messages)) or enqueue(params))
        with app.worker(queues="default"):
            assert handle.result(60) == (max_queued or 100) == app.store.stats(["parts"])[0].ready
        assert sizes[:2] == [1, 99]


@pytest.mark.simulated
def test_steps_with_a_deadline_share_a_batch(app):
    sizes = []

    @app.batch(size=50, wait=1)
    def embed(numbers: list[int]) -> list[int]:
        sizes.append(len(numbers))
        return numbers

    handle = app.start([embed.step(number) for number in range(20)], deadline="1h")
    with app.worker():
        assert (handle.result(60), sizes) == (list(range(20)), [20])
