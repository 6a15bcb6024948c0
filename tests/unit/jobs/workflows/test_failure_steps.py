"""Steps after ``failed(x)`` when ``x`` is retried."""

import pytest

from taskmq import Limit, Rate, TaskState, current, ended, failed
from taskmq._operate.why.triggers import undecided_steps
from taskmq.cli.formatters import replay_outcomes
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit
from tests.stores.scenarios.steps import _Shop

ORDER = {"order": 7}


@pytest.fixture(params=["memory", "sqlite", "redis"])
def shop(request, tmp_path):
    folder = tmp_path / f"q{abs(hash(tmp_path)):x}"
    folder.mkdir()
    with Kit(STORES[request.param], folder) as kit:
        new_shop = _Shop(kit)
        new_shop.closed = True
        yield new_shop


def work_for(shop, seconds, rounds=1):
    for _ in range(rounds):
        shop.kit.advance(seconds)
        shop.work()


def retry_first_step(shop, workflow):
    assert shop.app.handle(next(workflow.steps()).id).retry()


@pytest.mark.parametrize("fails_again", [False, True])
def test_queued_refund_runs_only_if_the_retry_fails(shop, fails_again):
    payment = shop.pay.using(queue="q").step(ORDER)
    refund = shop.note.using(after=failed(payment)).step("refund")
    mail = shop.note.using(after=refund).step("refunded")
    alarm = shop.note.using(after=failed(mail)).step("alarm")
    workflow = shop.app.start(payment, shop.note.using(after=ended(mail, alarm)).step("unlock"))
    assert shop.work(1) == ["pay"]
    shop.closed = fails_again

    retry_first_step(shop, workflow)
    work_for(shop, 2, rounds=2)

    assert shop.ran == [ORDER, ORDER, *(["refund", "refunded"] if fails_again else []), "unlock"]
    assert workflow.state() is (TaskState.FAILED if fails_again else TaskState.SUCCEEDED)


def test_refund_does_not_block_the_retry_in_their_ordered_partition(shop):
    payment = shop.pay.using(queue="q", ordered_by="order-7").step(ORDER)
    workflow = shop.app.start(payment, shop.note.using(after=failed(payment), ordered_by="order-7").step("refund"))
    assert shop.work(1) == ["pay"]
    shop.closed = False

    retry_first_step(shop, workflow)
    shop.work()

    assert workflow.state() is TaskState.SUCCEEDED


@pytest.mark.parametrize("fails_again", [False, True])
@pytest.mark.parametrize("payment_order", [None, "other"])
def test_ordered_refund_waits_for_the_retry(shop, payment_order, fails_again):
    payment = shop.pay.using(queue="q", ordered_by=payment_order).step(ORDER)
    workflow = shop.app.start(payment, shop.note.using(after=failed(payment), ordered_by="order-7").step("refund"))
    assert shop.work(1) == ["pay"]
    shop.closed = fails_again

    retry_first_step(shop, workflow)
    work_for(shop, 2, rounds=2)

    assert shop.ran == [ORDER, ORDER, *(["refund"] if fails_again else [])]
    assert workflow.state() is (TaskState.FAILED if fails_again else TaskState.SUCCEEDED)


def test_two_refunds_do_not_block_each_others_retries(shop):
    workflows = []
    for payment_order, refund_order in ("ab", "ba"):
        payment = shop.pay.using(queue="q", ordered_by=payment_order, priority=1).step(ORDER)
        refund = shop.note.using(after=failed(payment), ordered_by=refund_order, priority=1, delay=1).step("refund")
        workflows.append(shop.app.start(payment, refund))
    shop.work()
    shop.kit.advance(2)
    shop.work(0)
    shop.closed = False

    for workflow in workflows:
        retry_first_step(shop, workflow)
    work_for(shop, 4, rounds=4)

    assert [workflow.state() for workflow in workflows] == [TaskState.SUCCEEDED] * 2


@pytest.mark.parametrize("fails_again", [False, True])
@pytest.mark.parametrize("distance", [1, 20])
def test_refund_of_a_blocked_step_waits_for_the_retry_of_its_cause(shop, distance, fails_again):
    last = shop.pay.step(ORDER)
    for _ in range(distance):
        last = shop.note.using(after=last).step("ship")
    workflow = shop.app.start(last, shop.note.using(after=failed(last), delay=10, priority=9).step("refund"))
    shop.work()
    shop.kit.advance(11)
    shop.closed = fails_again

    retry_first_step(shop, workflow)
    work_for(shop, 2, rounds=2)

    assert shop.ran == [ORDER, ORDER, *(["refund"] if fails_again else ["ship"] * distance)]


def test_workflow_retry_cancels_a_failed_refund_if_the_payment_succeeds(shop):
    payment = shop.pay.step(ORDER)
    workflow = shop.app.start(payment, shop.pay.using(after=failed(payment)).step({"order": -7}))
    shop.work()
    shop.closed = False
    shop.ran.clear()

    assert workflow.retry()
    work_for(shop, 2, rounds=2)

    assert shop.ran == [ORDER]
    assert [step.state for step in workflow.steps()] == [TaskState.SUCCEEDED, TaskState.CANCELLED]
    assert workflow.result(0) == "receipt 7"


def test_waiting_refund_leaves_rate_tokens_for_the_retry(shop):
    limit = Limit("bank", rate=Rate(count=1, per=10, burst=1))
    payment = shop.pay.using(limit=limit).step(ORDER)
    refund = shop.note.using(after=failed(payment), limit=limit, priority=9).step("refund")
    workflow = shop.app.start(payment, refund)
    shop.work()
    shop.closed = False

    retry_first_step(shop, workflow)
    work_for(shop, 10, rounds=12)

    assert shop.ran == [ORDER, ORDER]
    assert workflow.state() is TaskState.SUCCEEDED


def test_refund_that_has_stored_a_checkpoint_finishes(shop):
    @shop.app.task(name="refund", queue="q")
    def refund() -> None:
        current().sleep("wait for the bank", "1h")
        shop.ran.append("refund")

    payment = shop.pay.step(ORDER)
    workflow = shop.app.start(payment, refund.using(after=failed(payment)).step())
    shop.work()
    shop.closed = False

    retry_first_step(shop, workflow)
    work_for(shop, 2000, rounds=2)

    assert shop.ran == [ORDER, ORDER, "refund"]


def test_retry_of_an_unfinished_workflow_names_the_alternative(shop):
    workflow = shop.app.start([shop.pay.step(ORDER), shop.size.using(delay="1d").step("a")])
    shop.work()

    ((_, _, text),) = replay_outcomes(shop.kit.store, [workflow.id], None)

    assert "taskmq task retry with the step's id" in text


@pytest.mark.parametrize("shop", ["memory"], indirect=True)
@pytest.mark.parametrize("refunds_come_last", [False, True])
def test_chain_with_refunds_reads_a_linear_number_of_stages(shop, monkeypatch, refunds_come_last):
    stages_between, counts = shop.kit.store.stages_between, []

    def count_stages(*args):
        stages = stages_between(*args)
        counts[-1] += len(stages)
        return stages

    monkeypatch.setattr(shop.kit.store, "stages_between", count_stages)
    for length in (50, 400):
        counts.append(0)
        shop.ran.clear()
        steps, refunds = [shop.pay.step(ORDER)], []
        for _ in range(length):
            steps.append(shop.note.using(after=steps[-1]).step("ship"))
            refunds.append(shop.note.using(after=failed(steps[-1])).step("refund"))
        shop.app.start(*([steps[-1], *reversed(refunds)] if refunds_come_last else refunds))
        shop.work(2 * length)
        assert shop.ran.count("refund") == length
    assert counts[1] < 10 * counts[0]


def test_cause_of_a_wait_moves_from_a_failed_step_to_its_fallback(shop):
    fallback = shop.note.using(after=failed(shop.pay.step(ORDER))).step("invoice")
    *earlier_steps, trigger = shop.app.start(shop.note.using(after=fallback).step("ship")).steps()
    for step in earlier_steps:
        assert [cause.id for cause in undecided_steps(shop.kit.store, [trigger])] == [step.id]
        shop.work(1)
