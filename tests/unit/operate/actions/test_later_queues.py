"""A customer's pause and plan cover the queues that are created after them (model.md §6)."""

import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
from click.testing import CliRunner

from taskmq import App, Budget, InvalidArgument, Rate
from taskmq._operate.actions import customer_records
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.common.inheritance import all_records
from taskmq._stores.redis.store import RedisStore
from taskmq._stores.sql.statements.queue_ranking import QueueRanker
from taskmq._stores.values.customer_settings import NO_RECORD, SLICE
from taskmq.cli.main import cli
from taskmq.outcome import Ack
from taskmq.testing import Sandbox
from tests.stores.factories import URLS, WITH_CLUSTER

on_shared_stores = pytest.mark.parametrize("url", ["sqlite", "redis", "redis-cluster"], indirect=True)


@pytest.fixture(params=WITH_CLUSTER)
def url(request, tmp_path):
    return URLS[request.param](tmp_path)


@pytest.fixture
def app(url):
    with App(url) as app:
        app.queue("default").configure(weight=2)
        yield app


def enqueue(app, queue, *customers, **options):
    app.enqueue_many([app.ref("job", queue=queue, partition=name, **options).message() for name in customers])


def claim(app, *queues):
    deliveries = []
    while True:
        claimed = app.store.claim(Claim(queues=queues, limit=20, worker="w", runs=False))
        deliveries += claimed.deliveries
        if not claimed.more:
            return deliveries


def claimed_customers(app, *queues):
    return sorted(delivery._order_customer or delivery.partition for delivery in claim(app, *queues))


def add_plans(app, count):
    for number in range(count):
        app.store.change_customer(f"c{number:04}", {"max_running": 1})


def test_pause_covers_a_later_queue_and_its_orders(app):
    app.customer("acme").pause()
    enqueue(app, "new", "acme", "bolt")
    enqueue(app, "new", "acme", ordered_by="cart")
    assert [(info.queue, info.paused) for info in app.customer("acme").info()] == [("default", True), ("new", True)]
    assert "customers" not in [finding.check for finding in app.doctor()]
    assert claimed_customers(app, "default", "new") == ["bolt"]
    assert app.customer("acme").resume() == ["default", "new"]
    enqueue(app, "newer", "acme")
    assert claimed_customers(app, "new", "newer") == ["acme"] * 3


def test_plan_covers_a_later_queue_until_it_is_reset(app):
    app.customer("acme").configure(weight=3, rate="9/h")
    app.customer("acme").configure(max_running=2)
    app.customer("bolt").configure(max_running=None, rate=None)
    app.queue("new").configure(partition_max_running=1, partition_rate="1/h")
    enqueue(app, "new", *["acme", "bolt", "crest"] * 3)
    assert claimed_customers(app, "new") == ["acme"] * 2 + ["bolt"] * 3 + ["crest"]
    (info,) = app.customer("acme", queue="new").info()
    assert (info.weight, info.max_running, info.rate, info.is_configured) == (3, 2, Rate.window(9, 3600), True)
    assert app.customer("acme").reset() == ["default", "new"]
    enqueue(app, "newer", *["acme"] * 3)
    assert claimed_customers(app, "newer") == ["acme"] * 3


def test_budgets_and_other_settings_cover_a_later_queue_across_slices(app):
    codes = [f"c{number}" for number in range(SLICE + 20)]  # some codes begin with others
    app.store.change_customer("a", {"budget": Budget(1, 60)})
    for amount, code in enumerate(codes, 2):
        app.store.change_customer(code, {"max_running": 1, "budget": Budget(amount, 60)})
    plans = {"a": (None, Budget(1, 60))} | {code: (1, Budget(amount, 60)) for amount, code in enumerate(codes, 2)}
    pages = all_records(app.store)
    assert {code: (record.max_running, record.budget) for page in pages for code, record in page.items()} == plans
    enqueue(app, "new", "a")
    assert claimed_customers(app, "new") == ["a"]
    assert {info.code: (info.max_running, info.budget) for info in app.store.partitions("new")} == plans
    app.customer("c1").reset()
    assert (app.store.customer_record("c1"), app.store.customer_record("c10").budget) == (NO_RECORD, Budget(12, 60))


def test_queue_that_is_created_again_inherits_again(app):
    app.customer("acme").pause()
    app.customer("acme", queue="default").resume()
    app.queue("default").delete()
    enqueue(app, "default", "acme", "bolt")
    assert claimed_customers(app, "default") == ["bolt"]


@pytest.mark.parametrize("exists", [False, True])
def test_call_for_one_queue_is_an_exception(app, exists):
    add_plans(app, SLICE + 1)
    app.customer("zenith").pause()
    app.customer("york").configure(max_running=1)
    for queue in ("a", "b") if exists else ():
        enqueue(app, queue, "early", delay=3600)
    app.customer("zenith", queue="a").resume()
    assert app.customer("york", queue="b").reset() == ["b"]
    app.customer("bolt", queue="a").pause()
    for queue in ("a", "b"):
        enqueue(app, queue, "zenith", "york", "york", "bolt")
    assert claimed_customers(app, "a") == ["york", "zenith"]
    assert claimed_customers(app, "b") == ["bolt", "york", "york"]


def test_each_claim_copies_one_slice_and_other_queues_continue(app):
    add_plans(app, 2 * SLICE)
    app.customer("zenith").pause()
    enqueue(app, "new", "zenith", None)
    enqueue(app, "default", "bolt")
    request = Claim(queues=["default", "new"], limit=5, worker="w")
    results = [app.store.claim(request) for _ in range(4)]
    assert [[task.queue for task in result.deliveries] for result in results] == [["default"], [], [], ["new"]]
    assert [result.more for result in results] == [True, True, True, False]
    assert len(app.store.partitions("new")) == 2 * SLICE + 1


def test_claims_from_very_many_queues_respect_the_pause(app, monkeypatch):
    monkeypatch.setattr(RedisStore, "many", 1)
    monkeypatch.setattr(QueueRanker, "many", 1)
    app.customer("acme").pause()
    queues = [f"q{number}" for number in range(25)]
    for queue in queues:
        enqueue(app, queue, "acme", "bolt")
    assert claimed_customers(app, *queues) + claimed_customers(app, *queues) == ["bolt"] * 25


def test_erasure_removes_the_record(app):
    app.customer("acme").configure(weight=2)
    app.customer("acme").pause()
    enqueue(app, "new", "acme")
    assert app.customer("acme").erase() == (1, [], ["default", "new"], [])
    assert app.store.customer_records("") == {}
    assert app.customer("acme").info() == []


def test_incomplete_erasure_pauses_later_queues(app):
    enqueue(app, "default", "acme")
    deliveries = claim(app, "default")
    assert app.customer("acme").erase().remaining
    enqueue(app, "new", "acme")
    assert claim(app, "new") == []
    app.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))
    assert not app.customer("acme").erase().remaining
    assert app.store.customer_record("acme") == NO_RECORD


def test_rejected_call_stores_no_record(app):
    for name, settings in (("acme", {"weight": 0}), ("acme", {"weight": 2, "rate": "soon"}), ("a*", {"weight": 2})):
        with pytest.raises(InvalidArgument):
            app.customer(name).configure(**settings)
    assert app.store.customer_records("") == {}


def test_names_stay_distinct(app):
    names = ["a", "a ", "A", "a;1", "a b", "done", "zürich", "(a", "'--"]
    for name in names:
        app.customer(name).pause()
    enqueue(app, "new", *names, "a  ", "b")
    assert claimed_customers(app, "new") == ["a  ", "b"]


def test_queue_that_starts_during_the_call_is_covered(app, monkeypatch):
    change_customer = app.store.change_customer

    def create_queue_first(*arguments):
        enqueue(app, "new", "bolt")
        assert claimed_customers(app, "new") == ["bolt"]
        change_customer(*arguments)

    monkeypatch.setattr(app.store, "change_customer", create_queue_first)
    app.customer("acme").pause()
    enqueue(app, "new", "acme")
    assert claim(app, "new") == []


def test_call_that_was_overtaken_restores_the_record_s_settings(app):
    app.customer("acme").configure(weight=3)
    app.partition("default", "acme").configure(max_running=4)  # the late write of an earlier call
    customer_records.follow_record(app.store, "acme", {"max_running": 4}, ["default"])
    (info,) = app.customer("acme").info()
    assert (info.weight, info.max_running) == (3, None)


@pytest.mark.parametrize("url", ["redis", "redis-cluster"], indirect=True)
def test_slice_that_was_read_before_a_resume_is_discarded(app, url, monkeypatch):
    app.customer("acme").pause()
    enqueue(app, "new", "acme")
    read_customers = app.store._read_customers

    def resume_after_read(*arguments):
        records = read_customers(*arguments)
        with App(url) as other_app:
            other_app.customer("acme").resume()
        return records

    monkeypatch.setattr(app.store, "_read_customers", resume_after_read)
    app.store.inherit_slice("new", creates_queue=False)
    assert claimed_customers(app, "new") == ["acme"]


@on_shared_stores
def test_racing_callers_leave_all_queues_in_agreement(app, url):
    app.customer("unpaid").pause()

    def operate(seed):
        random = Random(seed)
        with App(url) as own_app:
            customer = own_app.customer("acme")
            calls = [customer.pause, customer.resume, customer.reset, lambda: customer.configure(weight=seed + 2)]
            for _ in range(8):
                random.choice(calls)()

    with ThreadPoolExecutor() as pool:
        results = [pool.submit(operate, seed) for seed in range(3)]
        for number in range(6):
            enqueue(app, f"q{number}", "unpaid", "bolt")
            assert claimed_customers(app, f"q{number}") == ["bolt"]
        for result in results:
            result.result()
    record = app.store.customer_record("acme")
    for queue in app.store.queue_names():
        settings = [(info.paused, info.weight) for info in app.store.partitions(queue, ["acme"])] or [(False, 1)]
        assert settings == [(record.paused, record.weight or 1)]


KILLED_CLAIMER = """
import os, signal, sys
from taskmq import App
from taskmq._stores.base import Claim

App(sys.argv[1]).store.claim(Claim(queues=["new"], limit=1, worker="w"))
os.kill(os.getpid(), signal.SIGKILL)
"""


@on_shared_stores
def test_next_claim_continues_the_copy_of_a_killed_process(app, url):
    add_plans(app, SLICE + 5)
    app.customer("zenith").pause()
    enqueue(app, "new", "zenith", "c0000", "c0000")
    assert subprocess.run([sys.executable, "-c", KILLED_CLAIMER, url], check=False).returncode == -signal.SIGKILL
    assert sum(info.is_configured for info in app.store.partitions("new")) == SLICE
    assert claimed_customers(app, "new") == ["c0000"]


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_commands_show_and_clear_a_record_that_no_queue_has(app, url):
    def run(*arguments):
        result = CliRunner().invoke(cli, ["customer", *arguments, "--url", url])
        assert result.exit_code == 0, result.output
        return result.stdout

    run("pause", "acme")
    run("configure", "acme", "--max-running", "3")
    assert json.loads(run("show", "acme", "--json"))["later_queues"] == {"paused": True, "max_running": 3}
    run("resume", "acme", "--queue", "default")
    run("reset", "acme", "--queue", "default")
    expected_lines = ["customer acme in later queues", "  plan         own: max_running 3", "  paused       yes"]
    assert run("show", "acme").splitlines() == expected_lines
    assert run("resume", "acme") == "customer acme is resumed in later queues\n"
    assert run("reset", "acme") == "customer acme has the basic plan in later queues\n"
    assert app.store.customer_records("") == {}


def test_sandbox_covers_later_queues():
    app, customers = App("memory://"), []
    record = app.task(name="record")(lambda name: customers.append(name))
    with Sandbox(app) as sandbox:
        app.customer("acme").pause()
        for name in ("acme", "bolt"):
            record.using(queue="new", partition=name).enqueue(name)
        sandbox.run()
        assert customers == ["bolt"]
        app.customer("acme").resume()
        sandbox.run()
    assert customers == ["bolt", "acme"]
