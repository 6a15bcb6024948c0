"""One bulk retry restarts what an outage has stopped, and says what it leaves out."""

import json

import pytest
from click.testing import CliRunner

from taskmq import App, Debounce, QueueConfig, Retry, TaskState, current, ended, failed, optional
from taskmq._app.doctor import find_blocked_queues
from taskmq._operate.actions import bulk
from taskmq._operate.why.explain import why
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._worker.execution.deaths import settle_and_react
from taskmq.cli.main import cli
from taskmq.outcome import Dead as DeadOutcome
from taskmq.testing import Sandbox
from tests.unit.operate.actions.shop import on_each_kind, on_memory

CUSTOMERS = ("acme", "bolt", "crest")


def stop_orders(shop):
    """Let the first task of each customer's order fail, with a second behind it. Return the first handles."""
    shop.broken.update(f"{customer} 1" for customer in CUSTOMERS)
    calls = {customer: shop.part.using(partition=customer, ordered_by=customer) for customer in CUSTOMERS}
    handles = [[call.enqueue(f"{customer} {number}") for number in (1, 2)] for customer, call in calls.items()]
    shop.finish()
    shop.broken.clear()
    return [first for first, _ in handles]


@pytest.mark.parametrize("filters", [{}, {"queue": "parts"}, {"handler": "part"}, {"partition": "bolt"}], ids=str)
def test_bulk_retry_restarts_each_order_in_its_sequence(shop, filters):
    stop_orders(shop)
    customers = [filters["partition"]] if "partition" in filters else CUSTOMERS
    assert [shop.app.tasks(state="FAILED", **filters).retry_all() for _ in range(2)] == [len(customers), 0]
    shop.finish()
    assert sorted(shop.calls, key=lambda name: name[:-1]) == [f"{name} {at}" for name in customers for at in (1, 2)]


def test_customers_release_finds_only_its_own_orders(shop):
    stop_orders(shop)
    shop.broken.add("last")
    shop.part.using(partition="bolt", ordered_by="empty").enqueue("last")
    shop.finish()
    assert shop.store.held_codes("parts", None, "bolt") == ["!bolt", "!empty"]
    assert shop.app.partition("parts", "bolt").release()
    assert shop.store.held_codes("parts", None) == ["!acme", "!crest"]


@on_each_kind
def test_doctor_why_and_the_log_advise_the_bulk_retry(shop):
    first = stop_orders(shop)[0]
    command = "taskmq failed retry --all --queue parts"
    assert [command in finding.fix for finding in find_blocked_queues(shop.store) if finding.check == "partitions"] == [
        True
    ]
    assert any(command in finding.fix for finding in shop.app.doctor())
    assert command in why(shop.store, first.info())


@on_each_kind
def test_doctor_names_the_customers_that_share_a_held_order(shop):
    shop.broken.add("bad")
    for customer, name in (("acme", "bad"), ("bolt", "next")):
        shop.part.using(partition=customer, ordered_by="shared").enqueue(name)
    shop.finish()
    (text,) = [finding.text for finding in shop.app.doctor() if finding.check == "partitions"]
    assert "(customer acme)" in text
    assert "tasks of bolt also wait in !shared" in text


def test_holder_is_neither_deleted_in_bulk_nor_moved(shop, caplog):
    first = stop_orders(shop)[0]
    failures = shop.app.tasks(state="FAILED")
    assert (failures.purge_all(), failures.retry_all("default")) == (0, 0)
    assert shop.app.dead_letters("parts").replay(first.id, queue="default") == [False]
    assert "left out: 3 holding an order, or in a job that holds one" in caplog.text
    assert "left out: 3 holding an order in the original queue" in caplog.text
    assert failures.retry_all("parts") == 3


@on_each_kind
def test_bulk_deletion_keeps_the_failed_members_of_a_holder(shop):
    shop.broken.update(("leaf", "other"))
    job = shop.job.enqueue(["step", "child", "step"])
    shop.follow()
    shop.part.enqueue("other")
    shop.finish()
    assert shop.app.tasks(state="FAILED").purge_all() == 1
    shop.broken.clear()
    assert job.retry()
    shop.finish()
    assert shop.calls == ["leaf", "next"]


@on_each_kind
def test_retry_is_rejected_if_the_failed_child_of_a_step_was_deleted(shop, caplog):
    shop.broken.add("leaf")
    job = shop.level.enqueue(["step", "child"])
    shop.finish()
    assert shop.app.tasks(handler="part").purge_all() == 1
    assert not job.retry()
    assert "has been deleted" in caplog.text


@on_memory
@pytest.mark.parametrize("action", [lambda queue: queue.purge(), lambda queue: queue.configure(on_dead="continue")])
def test_action_that_leaves_holds_says_so(shop, caplog, action):
    stop_orders(shop)
    action(shop.app.queue("parts"))
    assert "3 orders of queue parts, such as !acme, still wait for a failed task" in caplog.text


FOLLOW_UPS = {
    "alarm": (lambda step, part: [step, part.using(after=failed(step)).step("alarm")], True),
    "only an alarm": (lambda step, part: [part.using(after=failed(step)).step("alarm")], True),
    "only a cleanup": (lambda step, part: [part.using(after=ended(step)).step("cleanup")], True),
    "another order": (lambda step, part: [step, part.using(after=failed(step), ordered_by="x").step("undo")], True),
    "same order": (lambda step, part: [step, part.using(after=failed(step), ordered_by="7").step("undo")], False),
    "optional condition": (lambda step, part: [part.using(after=optional(step)).step("report")], False),
    "optional with an alarm": (
        lambda step, part: [part.using(after=failed(step)).step("alarm"), optional(step)],
        False,
    ),
}


@on_each_kind
@pytest.mark.parametrize("name", FOLLOW_UPS)
def test_only_a_decision_of_the_workflow_ends_a_hold(shop, name):
    build, is_held = FOLLOW_UPS[name]
    shop.broken.add("label")
    shop.app.start(*build(shop.part.using(ordered_by="7").step("label"), shop.part))
    shop.part.using(ordered_by="7").enqueue("ship")
    (delivery,) = shop.claim("parts")
    settle_and_react(shop.store, [Settlement(delivery, shop.executor.run(delivery))], shop.executor.deaths)
    shop.finish()
    assert ("ship" not in shop.calls) == is_held


@on_each_kind
@pytest.mark.parametrize("has_begun", [False, True])
def test_bulk_retry_leaves_out_a_step_once_its_refund_has_begun(shop, has_begun):
    shop.broken.update(("pack", "other"))
    shipping = shop.part.using(after=shop.part.step("pack")).step("ship")
    refund = shop.part.using(after=failed(shipping), delay=0 if has_begun else "1d").step("refund")
    shop.app.start(shipping, refund, shop.part.step("other"))
    shop.finish()
    shop.broken.clear()
    shop.app.tasks(state="FAILED").retry_all()
    shop.finish()
    assert sorted(shop.calls) == (["other", "refund"] if has_begun else ["other", "pack", "ship"])


@on_each_kind
def test_last_debounced_call_and_one_that_holds_its_order_are_retried(shop):
    shop.broken.update(("last", "first"))
    shop.part.using(debounce=Debounce("a", wait=1)).enqueue("last")
    for name in ("first", "second"):
        shop.part.using(debounce=Debounce("b", wait=1), ordered_by="b").enqueue(name)
        shop.finish()
    shop.poll(2 * 86_400)
    shop.broken.clear()
    assert shop.app.tasks(state="FAILED").retry_all() == 2
    shop.finish()
    assert sorted(shop.calls, key=lambda name: name == "last") == ["first", "second", "last"]


def test_preview_agrees_with_the_retry(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url, queues={"loose": QueueConfig(on_dead="continue")}) as app:
        calls = [("default", "1", "down"), ("default", "2", "down"), ("loose", "1", "down"), ("default", None, "down")]
        for queue, order, reason in [*calls, ("default", None, "missing_options")]:
            handle = app.ref("send", queue=queue, partition="acme", ordered_by=order).enqueue()
            (delivery,) = app.store.claim(Claim(queues=[queue], limit=1, worker="w")).deliveries
            app.store.settle(Settle(items=[Settlement(delivery, DeadOutcome(reason))]))

    def run(*words):
        result = CliRunner().invoke(cli, [*words, "--url", url])
        assert result.exit_code == 0, result.output
        return result.output

    preview = json.loads(run("failed", "retry", "--all", "--dry-run", "--json"))
    assert preview == {
        "would_replay": 4,
        "first_in_order": 2,
        "last_in_order": 1,
        "left_out": {handle.id: "missing_options"},
    }
    text = run("failed", "retry", "--all", "--dry-run")
    assert "2 tasks hold their orders, and each runs first there" in text
    assert f"left out: 1 sent without the handler's options; task {handle.id}" in text
    assert "2 orders of queue default" in run("customer", "cancel", "acme", "--yes")
    assert "queued again: 4" in run("failed", "retry", "--all")


def test_release_and_erasure_read_only_the_customers_rows_on_sqlite():
    def count_instructions(order_count):
        with App("memory://") as app:
            send = app.task(name="send", partition=lambda at: f"customer-{at // 10}", ordered_by=lambda at: at)(
                lambda at: None
            )
            app.enqueue_many(map(send.message, [*range(order_count)] * 2))
            while deliveries := app.store.claim(Claim(queues=["default"], limit=500, worker="w")).deliveries:
                app.store.settle(Settle(items=[Settlement(delivery, DeadOutcome("down")) for delivery in deliveries]))
            ticks = []
            app.store._engine._connection.set_progress_handler(lambda: ticks.append(1), 100)
            assert app.partition("default", "customer-0").release()
            assert app.customer("customer-1").erase().tasks == 20
            app.store._engine._connection.set_progress_handler(None, 0)
            return len(ticks)

    assert count_instructions(1000) < 1.2 * count_instructions(100)


def test_run_of_a_schedule_that_skips_none_keeps_its_attempts():
    app = App()

    @app.every("1m", overlap="queue", misfire="all")
    def bill():
        raise ConnectionError("the provider is down")

    with Sandbox(app) as sandbox:
        sandbox.run("20m", raise_errors=False)
        assert sorted(task.state for task in app.tasks()) == [TaskState.QUEUED, TaskState.RETRYING]


def test_queueing_schedule_that_makes_up_for_all_runs_skips_none():
    app, hours, is_down = App(), [], True

    @app.every("1h", name="bill", overlap="queue", misfire="all")
    @app.task(retry=Retry(max_attempts=100, base="10m", cap="10m"))
    def bill():
        if is_down:
            raise ConnectionError("the provider is down")
        hours.append(current().tick.timestamp() / 3600)

    with Sandbox(app) as sandbox:
        sandbox.run("6h", raise_errors=False)
        info = app.schedule("bill").info()
        assert (len(list(app.tasks())), info.late) == (2, False)
        assert info.block.text.startswith("postponed 4 runs because")
        assert any("schedule bill is blocked" in finding.text for finding in app.doctor())
        is_down = False
        sandbox.run("2h", raise_errors=False)
        assert app.schedule("bill").info().block is None
    assert [hour - hours[0] for hour in hours] == [*range(8)]


@on_each_kind
def test_long_task_with_a_checkpoint_is_retried_beyond_its_expiry(shop):
    @shop.app.task(name="ship", expires="5m", ordered_by="7", retry=Retry(base="1h", jitter=False))
    def ship():
        current().checkpoint("charge", int)
        raise ConnectionError("the carrier is down")

    handle = ship.enqueue()
    shop.run()
    shop.poll(600)
    assert handle.state() is TaskState.RETRYING


NESTINGS = [["child"], ["child", "child"], ["step", "child"], ["child", "step"]]


@pytest.mark.parametrize("links", NESTINGS, ids=" ".join)
@pytest.mark.parametrize("route", ["python", "dashboard"])
@on_each_kind
def test_bulk_retry_of_a_handler_restarts_the_parents_that_it_has_stopped(shop, links, route):
    shop.broken.add("leaf")
    job = shop.job.enqueue(links)
    shop.follow()
    shop.finish()
    shop.broken.clear()
    query = shop.app.tasks(state="FAILED", handler="part")
    if route == "python":
        assert query.retry_all() == 1 + links.count("child")
    else:
        assert bulk.RETRY.apply(shop.store, list(query)).done == 1
    shop.finish()
    assert (job.state(), shop.calls) == (TaskState.SUCCEEDED, ["leaf", "next"])


@on_memory
def test_bulk_retry_of_one_customer_runs_no_failed_step_of_another(shop):
    @shop.app.task(name="invoices")
    def invoices():
        return [shop.part.using(partition=customer).step(customer) for customer in CUSTOMERS]

    @shop.app.task(name="month")
    def month():
        current().result(current().spawn("invoices", invoices.message()))

    shop.broken.update(CUSTOMERS)
    job = month.enqueue()
    shop.finish()
    shop.broken.clear()
    assert shop.app.tasks(state="FAILED", partition="bolt").retry_all() == 1
    shop.finish()
    assert (job.state(), shop.calls) == (TaskState.FAILED, ["bolt"])


def run_beyond_the_deadline(shop, links, job_options, **leaf_options):
    """Run a job with a deadline of 100 s, whose innermost task fails every 40 s. Return the job and that task."""

    @shop.app.task(name="leaf", retry=Retry(backoff="fixed", base=40, jitter=False), **leaf_options)
    def leaf(_):
        if shop.broken:
            raise ConnectionError("the printer is offline")
        shop.calls.append("leaf")

    @shop.app.task(name="owner")
    def owner(links):
        handler = owner if links[1:] else leaf
        if links[0] == "step":
            return handler.step(links[1:])
        child = current().spawn("child", handler.message(links[1:]))
        return current().result(child) if links[0] == "child" else current().sleep("pause", 60)

    shop.broken.add("leaf")
    job = owner.using(deadline="100s", **job_options).enqueue(links)
    shop.finish()
    shop.follow()
    for _ in range(4):
        shop.poll(35)
        shop.finish()
    return job, *shop.app.tasks(handler="leaf")


@pytest.mark.parametrize("links", [["step"], *NESTINGS], ids=" ".join)
@pytest.mark.parametrize("ordered_task", ["job", "leaf"])
@on_each_kind
def test_job_that_fails_until_its_deadline_holds_the_order(shop, links, ordered_task):
    order = {"ordered_by": "offer"}
    job_options, leaf_options = (order, {}) if ordered_task == "job" else ({}, order)
    job, leaf = run_beyond_the_deadline(shop, links, job_options, **leaf_options)
    assert (job.state(), leaf.reason, leaf.attempt, shop.calls) == (TaskState.FAILED, "expired", 3, [])
    shop.broken.clear()
    shop.app.tasks(state="FAILED").retry_all()
    shop.finish()
    assert (job.state(), shop.calls) == (TaskState.SUCCEEDED, ["leaf", "next"])


@on_memory
def test_job_without_an_order_still_expires(shop):
    job, leaf = run_beyond_the_deadline(shop, ["step"], {})
    assert (job.state(), leaf.state) == (TaskState.EXPIRED, TaskState.CANCELLED)


@on_memory
def test_child_that_is_not_awaited_is_retried_beyond_the_deadline_of_its_parent(shop):
    job, leaf = run_beyond_the_deadline(shop, ["forgotten child"], {"ordered_by": "offer"})
    assert (job.state(), leaf.state) == (TaskState.SUCCEEDED, TaskState.RETRYING)


@on_each_kind
def test_bulk_retry_counts_the_children_that_it_retries_with_their_parents(shop):
    shop.broken.add("leaf")
    shop.job.enqueue(["child", "child"])
    shop.finish()
    assert shop.app.tasks(state="FAILED").retry_all() == 3
