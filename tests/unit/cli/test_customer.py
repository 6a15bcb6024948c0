"""``taskmq customer`` and ``app.customer()`` on each store, and where a running task's customer is visible."""

import json
import logging
import uuid

import pytest
from click.testing import CliRunner

from taskmq import App, ConfigError, InvalidArgument, Limit, QueueConfig, current
from taskmq._protocol.credentials import FORMAT
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.cli.main import cli
from taskmq.outcome import Dead, Retry, Yield
from tests.support.servers import redis_server
from tests.support.waiting import until
from tests.unit.server.kit import Socket, running

URLS = {
    "sqlite": lambda folder: f"sqlite:///{folder}/tasks.db",
    "redis": lambda folder: redis_server().url(f"{uuid.uuid4().hex}:"),
}
QUEUES = {"default": QueueConfig(partition_max_running=4, on_dead="hold"), "mail": QueueConfig()}
without_server = pytest.mark.parametrize("app", URLS, indirect=True)
on_sqlite = pytest.mark.parametrize("app", ["sqlite"], indirect=True)


@pytest.fixture
def server(tmp_path):
    with running(tmp_path) as server:
        yield server


@pytest.fixture(params=[*URLS, "server"])
def app(request, tmp_path, monkeypatch):
    if request.param == "server":
        server = request.getfixturevalue("server")
        (file := tmp_path / "credentials.json").write_text(json.dumps({"format": FORMAT, "token": server.token}))
        file.chmod(0o600)
        monkeypatch.setenv("TASKMQ_CREDENTIALS_FILE", str(file))
    monkeypatch.setenv("TASKMQ_URL", server.url if request.param == "server" else URLS[request.param](tmp_path))
    with App(queues=QUEUES) as app:
        _ = app.store
        yield app


def customer(*arguments, exit_code=0, **options):
    result = CliRunner().invoke(cli, ["customer", *arguments], **options)
    assert result.exit_code == exit_code, result.output
    return result


def rows(*arguments):
    return [json.loads(line) for line in customer(*arguments, "--json").stdout.splitlines()]


def claim(app, outcome=None):
    deliveries = app.store.claim(Claim(queues=list(QUEUES), limit=20, worker="w", runs=False)).deliveries
    if outcome is not None and deliveries:
        app.store.settle(Settle(items=[Settlement(delivery, outcome) for delivery in deliveries]))
    return deliveries


def test_plan_and_pause_cover_all_queues_unless_one_is_named(app):
    for queue in [*QUEUES] * 6:
        app.ref("send", queue=queue, partition="acme").enqueue()
    counts = []
    for command in (
        "configure --max-running 1",
        "reset --queue mail",
        "reset",
        "pause",
        "resume --queue mail",
        "resume",
    ):
        customer(*command.split(), "acme")
        counts.append(len(claim(app, Yield())))
    assert counts == [2, 7, 10, 0, 6, 10]


def test_customer_whose_orders_are_all_stopped_is_listed_and_explained(app):
    for number in range(10):
        app.ref("send", partition="acme", ordered_by=f"acme/{number % 2}").enqueue()
    claim(app, Dead("invalid", "error"))
    app.enqueue_many(app.ref("send", ordered_by=number).message() for number in range(30))
    app.customer(" idle", queue="mail").configure(weight=2)
    assert {row["customer"]: row["waiting"] for row in rows("list")} == {"acme": 8, " idle": 0}
    (row,) = rows("show", "acme")
    assert (row["waiting"], row["max_running"]) == (8, 4)
    assert row["cause"].startswith("Blocked by a failed task (order !acme/")
    assert "basic: max_running 4" in customer("list").stdout


@without_server
@pytest.mark.parametrize("limit", [Limit("crm", 1), Limit("crm", rate="1/h"), Limit("crm", budget="9/h", cost=5)])
def test_customer_whose_tasks_are_parked_has_waited_longest(app, limit):
    app.ref("call", limit=limit).enqueue()
    claim(app)
    for number in range(3):
        app.ref("call", partition="zeta", ordered_by=number, limit=limit).enqueue()
    claim(app)
    app.ref("send", partition="bolt").enqueue()
    assert [row["customer"] for row in rows("list")] == ["zeta", "bolt"]
    assert "more customers" in customer("list", "--limit", "1").stderr


def test_list_begins_with_the_customer_that_has_waited_longest(app):
    for _ in range(2):
        app.ref("send", partition="zeta", ordered_by="zeta/1").enqueue()
    claim(app, Dead("rejected"))
    for name in ("bolt", "acme"):
        app.ref("send", partition=name).enqueue()
    assert [row["customer"] for row in rows("list")] == ["zeta", "bolt", "acme"]


@without_server
def test_import_that_waits_for_its_steps_or_children_is_named_as_the_cause(app):
    push = app.task(name="push", queue="mail")(lambda: None)
    with_steps = app.task(name="with_steps")(lambda: [push.step()])
    with_child = app.task(name="with_child")(lambda: current().result(current().spawn("push", push.message())))
    with_steps.using(partition="acme").enqueue()
    _, second_task = (with_child.using(partition="bolt", ordered_by="bolt/1").enqueue() for _ in range(2))
    with app.worker(queues=["default"]) as worker:
        worker.drain(30)
    statuses = {row["customer"]: row["status"] for row in rows("list", "--queue", "default")}
    assert statuses == {"acme": "Waiting for steps", "bolt": "Active, with a suspended task"}
    assert "waits for child 'push'" in app.why(second_task.id)


@without_server
def test_order_whose_first_task_waits_for_its_steps_is_named_as_the_cause(app):
    push = app.task(name="push", queue="mail", ordered_by="acme/mail")(lambda: None)
    with_steps = app.task(name="with_steps", partition="acme", ordered_by="acme/1")(lambda: [push.step()])
    app.enqueue_many([with_steps.message(), with_steps.message()])
    with app.worker(queues=["default"]) as worker:
        worker.drain(30)
    assert [row["status"] for row in rows("list", "--queue", "default")] == ["Waiting for steps"]


@without_server
def test_erase_covers_tasks_steps_children_schedules_and_the_plan(app):
    push = app.task(name="push", queue="mail")(lambda: None)

    @app.task
    def sync() -> list[None]:
        push.using(delay="1h").enqueue()
        current().spawn("child", push.message())
        return [push.step(), push.using(ordered_by="contact").step()]

    for name in ("ac%", "acme"):
        sync.using(partition=name).enqueue()
        app.schedule(f"nightly-{len(name)}", sync.using(partition=name).message(), every="365d")
        app.customer(name).configure(weight=2)
    with app.worker(queues=["default"]) as worker:
        worker.drain(30)
    customer("erase", "ac%", input="n\n", exit_code=1)
    for name in ("ac", "ac*", "ACME"):
        customer("erase", name, "--yes", exit_code=3)
    assert rows("erase", "ac%", "--yes") == [
        {"tasks": 5, "schedules": ["nightly-3"], "queues": [*QUEUES], "remaining": []}
    ]
    assert [task.customer or task.partition for task in app.tasks()] == ["acme"] * 5
    assert (app.customer("ac%").info(), app.schedule("nightly-4").info().status) == ([], "waiting")


@without_server
def test_only_other_customers_start_tasks_during_an_erasure(app):
    app.ref("send", partition="acme").enqueue()
    app.ref("send", partition="acme", ordered_by="acme/1", queue="mail").enqueue()
    other_task, deliveries = app.ref("send", partition="bolt").enqueue(), []
    assert app.customer("acme")._erase(lambda progress: deliveries.extend(claim(app))) == (2, [], [], [])
    assert [delivery.id for delivery in deliveries] == [other_task.id]
    assert app.customer("acme").info() == []


@without_server
def test_erase_drops_no_call_of_the_aborted_hook(app, monkeypatch):
    aborted_ids = []
    app.on("aborted")(lambda task: aborted_ids.append(task.id))
    send = app.task(name="send")(lambda: None).using(partition="acme", delay="1h")
    handles = [send.enqueue(), app.start([send.step()], partition="acme")]
    monkeypatch.setattr("taskmq._operate.actions.pending_reports.PROGRESS_TIMEOUT", 0)
    assert "whose end no worker has reported" in customer("erase", "acme", "--yes", exit_code=1).stdout
    monkeypatch.setattr("taskmq._operate.actions.pending_reports.PROGRESS_TIMEOUT", 60)
    with app.worker():
        assert app.customer("acme").erase().remaining == []
    assert set(aborted_ids) == {handle.id for handle in handles}


@without_server
def test_task_delete_waits_for_the_aborted_hook_or_warns(app, monkeypatch):
    aborted_ids, command = [], ["task", "delete", "--partition", "acme", "--cancel", "--yes"]
    app.on("aborted")(lambda task: aborted_ids.append(task.id))
    send = app.task(name="send")(lambda: None).using(partition="acme", delay="1h")
    send.enqueue()
    monkeypatch.setattr("taskmq._operate.actions.pending_reports.PROGRESS_TIMEOUT", 0)
    result = CliRunner().invoke(cli, command)
    assert (result.exit_code, result.stdout) == (0, "deleted: 1\n")
    assert "no worker has reported the end of up to 1 task" in result.stderr
    monkeypatch.setattr("taskmq._operate.actions.pending_reports.PROGRESS_TIMEOUT", 60)
    with app.worker():
        handle = send.enqueue()
        assert CliRunner().invoke(cli, command).stdout == "deleted: 1\n"
    assert aborted_ids == [handle.id]


@on_sqlite
def test_erase_pauses_a_customer_that_has_only_delayed_tasks(app):
    app.ref("send", partition="acme", delay="1h").enqueue()
    control, pauses = app.customer("acme"), []
    control._erase(lambda progress: pauses.append(app.partition("default", "acme").info().paused))
    assert set(pauses) == {True}


@on_sqlite
def test_erase_names_a_running_task_and_can_be_repeated(app):
    app.ref("send", partition="acme").enqueue()
    (delivery,) = claim(app)
    assert f"1 task not finished yet, such as {delivery.id}" in customer("erase", "acme", "--yes", exit_code=1).stdout
    app.store.settle(Settle(items=[Settlement(delivery, Retry(0, "error"))]))
    assert app.customer("acme").erase() == (1, [], list(QUEUES), [])


@on_sqlite
def test_action_on_an_unknown_customer_says_so(app):
    for command in ("show", "reset", "resume"):
        assert "nobody" in customer(command, "nobody", exit_code=3).stderr
    assert "unknown or idle" in customer("pause", "nobody").stderr
    with pytest.raises(InvalidArgument, match="is an order"):
        app.customer("!acme/1")


@pytest.mark.parametrize("app", ["server"], indirect=True)
def test_http_lists_and_retries_one_customer(app, server):
    handles = [app.ref("send", partition=name, ordered_by=f"{name}/1").enqueue() for name in ("acme", "bolt") * 2]
    claim(app, Dead("invalid", "error"))
    queue_id = server.http.get(f"/v1/tasks/{handles[0].id}").json()["data"]["queue_id"]
    waiting, query = [], {"limit": 1}
    for _ in range(4):
        page = server.http.get(f"/v1/queues/{queue_id}/partitions", params=query).json()["data"]
        waiting += [(item["partition"], item["waiting"]) for item in page["items"]]
        query["cursor"] = page.get("next_cursor")
    assert (waiting, query["cursor"]) == ([("!acme/1", 1), ("!bolt/1", 1), ("acme", 1), ("bolt", 1)], None)
    response = server.http.post("/v1/tasks:replay", json={"queue": "default", "state": "FAILED", "partition": "bolt"})
    assert response.json()["data"] == {"replayed": 1, "remaining": 0}
    assert [handle.state() for handle in handles[:2]] == ["FAILED", "QUEUED"]


def test_running_task_and_its_log_records_name_the_customer(app, caplog):
    @app.task
    def report() -> str | None:
        current().log.warning("working")
        return current().customer

    positions = [{}, {"ordered_by": "7"}, {"partition": "acme"}, {"partition": "bolt", "ordered_by": "bolt/7"}]
    with app.worker():
        customers = [report.using(**options).enqueue().result(30) for options in positions]
    assert customers == [None, None, "acme", "bolt"]
    assert [record.customer for record in caplog.records if record.message == "working"] == customers


def test_remote_worker_gets_the_customer(server):
    server.submit("key", handler="send", partition="acme", ordered_by="acme/1")
    with Socket(server) as worker:
        worker.hello("send")
        assert [(task["partition"], task["customer"]) for task in worker.claim()] == [("!acme/1", "acme")]


def test_customer_from_the_record_factory_of_the_application_is_kept(app, caplog, request):
    class TenantRecord(logging.LogRecord):
        def __init__(self, *args):
            super().__init__(*args)
            self.customer = "own"

    default_factory = logging.getLogRecordFactory()
    request.addfinalizer(lambda: logging.setLogRecordFactory(default_factory))
    logging.setLogRecordFactory(TenantRecord)
    app.task(name="work", partition="acme")(lambda: current().log.warning("working")).enqueue()
    with app.worker() as worker:
        worker.drain()
    assert [record.customer for record in caplog.records if record.message == "working"] == ["own"]


@without_server
def test_incomplete_erasure_keeps_the_pause(app):
    app.ref("send", partition="acme").enqueue()
    (delivery,) = claim(app)
    assert app.customer("acme").erase().remaining
    app.ref("send", partition="acme").enqueue()
    assert claim(app) == []
    app.store.settle(Settle(items=[Settlement(delivery, Yield())]))
    assert app.customer("acme").erase().remaining == []
    assert app.customer("acme").info() == []


@on_sqlite
def test_name_with_a_star_is_no_pattern_if_one_queue_has_the_customer(app):
    app.ref("send", partition="Five*Star").enqueue()
    assert app.customer("Five*Star").pause() == app.customer("Five*Star").configure(weight=2) == list(QUEUES)
    with pytest.raises(InvalidArgument, match="patterns are not supported"):
        app.customer("Five*").pause()


@on_sqlite
def test_commands_name_an_unknown_queue_failed_tasks_and_a_remaining_pause(app):
    for name in ("acme", "bolt"):
        app.ref("send", partition=name).enqueue()
    claim(app, Dead("failed"))
    assert "1 failed task" in customer("show", "acme", exit_code=3).output
    assert "queue defualt does not exist" in customer("resume", "acme", "--queue", "defualt", exit_code=3).output
    assert "queue defualt does not exist" in customer("pause", "acme", "--queue", "defualt").output
    customer("pause", "bolt")
    output = CliRunner().invoke(cli, ["partition", "resume", "default", "bolt"]).output
    assert "stays paused in defualt, mail, later queues" in output
    assert CliRunner().invoke(cli, ["failed", "retry", "--all", "--partition", "bolt", "--since", "1h"]).exit_code == 0
    assert [task.partition for task in app.tasks(state="failed")] == ["acme"]
    assert "--partition" in CliRunner().invoke(cli, ["task", "list", "--customer", "acme"]).output
    with pytest.raises(InvalidArgument, match="name the customer with partition="):
        app.ref("send").using(customer="acme")


@on_sqlite
def test_plan_warns_of_a_queue_that_it_restricts_and_of_a_batch_that_it_caps(app, caplog):
    app.customer("acme").configure(max_running=9)
    assert "also has a max_running in mail" in caplog.text

    @app.batch(name="index", size=100)
    def index(items: list[int]) -> None: ...

    index.using(partition="bolt").enqueue(1)
    assert [finding for finding in app.doctor() if "cannot fill a batch of 100 for index" in finding.text]


@on_sqlite
def test_pause_that_fails_halfway_names_the_paused_queues(app, monkeypatch, caplog):
    pause_partition = app.store.pause_partition

    def pause_only_default(queue, *arguments):
        if queue != "default":
            raise ConfigError("the token may not change this queue")
        pause_partition(queue, *arguments)

    monkeypatch.setattr(app.store, "pause_partition", pause_only_default)
    with pytest.raises(ConfigError):
        app.customer("acme").pause()
    assert "customer acme was changed only in default" in caplog.text


def test_cancel_covers_the_waiting_tasks_of_all_queues_or_of_one(app):
    send = app.ref("send", partition="acme")
    running_task = send.enqueue()
    app.store.claim(Claim(queues=["default"], limit=1, worker="w"))
    app.enqueue_many([send.using(delay=delay).message() for delay in (0, 0, 3600)])
    app.enqueue_many([send.using(queue="mail", ordered_by="a").message() for _ in range(2)])
    other_task = send.using(partition="acme-eu").enqueue()

    declined = CliRunner().invoke(cli, ["customer", "cancel", "acme"], input="n\n")
    assert "Cancel 5 waiting tasks of customer acme in all queues (not included: 1 running)?" in declined.stderr
    in_mail = CliRunner().invoke(cli, ["customer", "cancel", "acme", "--queue", "mail"], input="y\n")
    assert "cancelled 2 waiting tasks of customer acme in queue mail\n" in in_mail.stdout
    rest = json.loads(CliRunner().invoke(cli, ["customer", "cancel", "acme", "--yes", "--json"]).stdout)
    assert (rest["cancelled"], rest["left"]) == (3, {"running": 1})
    assert (running_task.info().cancel_requested, other_task.state()) == (False, "QUEUED")
    for arguments, code in ((["acme", "--queue", "male"], 3), (["!a"], 2), ([""], 2)):
        assert CliRunner().invoke(cli, ["customer", "cancel", *arguments, "--yes"]).exit_code == code


@without_server
def test_cancel_counts_the_steps_and_children_in_other_queues(app):
    leaf = app.task(name="leaf", queue="gpu")(lambda: None)
    middle = app.task(name="middle")(lambda: [leaf.step(), leaf.step()])
    job = app.task(name="job")(lambda: current().results([current().spawn("middle", middle.message())]))
    job.using(partition="acme").enqueue()
    with app.worker(queues=["default"]):
        until(lambda: [task.state for task in app.tasks(handler="middle")] == ["WAITING"])
        until(lambda: not list(app.tasks(state="RUNNING")))
    result = customer("cancel", "acme", "--queue", "default", input="y\n")
    text = "2 waiting tasks of customer acme in queue default, and also 2 steps or children in queue gpu"
    assert (f"Cancel {text}?" in result.stderr, f"cancelled {text}\n" in result.stdout) == (True, True)
    assert [task.state for task in app.tasks()] == ["CANCELLED"] * 4


def test_show_lists_the_delayed_tasks_of_a_customer_without_others(app):
    send = app.ref("send", partition="acme", queue="mail")
    first, _ = (send.using(delay=delay).enqueue() for delay in ("1d", "2d"))
    output = customer("show", "acme").stdout
    assert ("0 running, 2 delayed" in output, f"taskmq why {first.id}" in output) == (True, True)
    assert json.loads(customer("show", "acme", "--json").stdout)["delayed"] == 2


def test_list_ranks_by_backlog_on_request(app):
    for name, count in (("small", 1), ("large", 9), ("medium", 4)):
        app.enqueue_many([app.ref("send", partition=name).message() for _ in range(count)])
    lines = CliRunner().invoke(cli, ["customer", "list", "--sort", "backlog", "--json"]).stdout.splitlines()
    assert [json.loads(line)["customer"] for line in lines] == ["large", "medium", "small"]


def test_pause_that_remains_for_later_queues_is_reported_and_listed(app):
    app.customer("acme").pause()
    for queue in set(app.store.queue_names()) - set(QUEUES):  # a server has a queue of its own
        app.partition(queue, "acme").resume()
    for queue, rest in (("default", "mail, later queues"), ("mail", "later queues")):
        result = CliRunner().invoke(cli, ["customer", "resume", "acme", "--queue", queue])
        assert f"acme stays paused in {rest}; to resume it there: taskmq customer resume acme" in result.stderr
    (_, row) = CliRunner().invoke(cli, ["customer", "list"]).stdout.splitlines()
    assert (row.split()[:2], row.split()[-1]) == (["acme", "(later)"], "Paused")
    fields = json.loads(CliRunner().invoke(cli, ["customer", "list", "--json"]).stdout)
    assert (fields["customer"], fields["queue"], fields["paused"]) == ("acme", None, True)


@on_sqlite
def test_status_has_the_oldest_task_of_a_customer_at_its_maximum(app):
    app.enqueue_many([app.ref("send", partition="acme").message() for _ in range(5)])
    app.store.claim(Claim(queues=["default"], limit=5, worker="w"))
    heading, row = (line.split() for line in CliRunner().invoke(cli, ["status"]).stdout.splitlines()[:2])
    assert (heading[5:7], row[6][0].isdigit()) == (["failed", "oldest"], True)


@without_server
def test_budget_is_set_shown_and_removed(app):
    customer("configure", "acme", "--budget", "1000/d")
    app.ref("job", partition="acme", limit=Limit("llm", budget="9000/d", cost=1200)).enqueue()
    assert len(app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries) == 1
    assert "own: max_running 4, budget 1000/d (0 spent, 1,200 reserved)" in customer("show", "acme").stdout
    fields = json.loads(customer("show", "acme", "--queue", "default", "--json").stdout)
    assert (fields["budget"], fields["reserved"], fields["later_queues"]["budget"]) == ("1000/d", 1200, "1000/d")
    assert "'plenty'" in customer("configure", "acme", "--budget", "plenty", exit_code=2).output
    customer("configure", "acme", "--budget", "none")
    assert [info.budget for info in app.customer("acme").info()] == [None, None]


@on_sqlite
def test_monthly_plan_and_credit_are_set_and_shown(app):
    since = "2024-01-31T09:30:00+01:00"
    customer("configure", "acme", "--queue", "mail", "--budget", "1000/month", "--since", since)
    for amount, key in (("5000", "payment"), ("5000", "payment"), ("-200", "refund")):
        output = customer("add-credit", "acme", amount, "--queue", "mail", "--key", key).stdout
    assert output == "customer acme has a credit of 4,800 in queue mail\n"
    fields = json.loads(customer("show", "acme", "--queue", "mail", "--json").stdout)
    assert (fields["budget"], fields["credit"], fields["remaining"]) == (f"1000/month since {since}", 4800, 5800)
    assert fields["resets_at"].endswith("T08:30:00.000000Z")
    assert "--budget" in customer("configure", "acme", "--weight", "2", "--since", since, exit_code=2).output
    assert "time zone" in customer("configure", "acme", "--budget", "5/d", "--since", "2024-01-31", exit_code=2).output
    result = CliRunner().invoke(cli, ["queue", "configure", "mail", "--partition-budget", "7/month", "--since", since])
    assert f"partition_budget=7/month since {since}" in result.stdout


@pytest.mark.parametrize("app", ["server"], indirect=True)
def test_server_rejects_a_budget(app):
    with pytest.raises(ConfigError, match="does not support the budgets of customers"):
        app.customer("acme").configure(budget="1000/d")
    assert app.customer("acme").info() == []
