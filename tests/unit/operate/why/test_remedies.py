"""All explanations name the same cause, and each command that they print lets the task start or clears the finding."""

import json
import re
import shlex

import pytest
from click.testing import CliRunner

import taskmq
from taskmq import App, Limit, QueueConfig, current
from taskmq._operate.why.explain import blocking_reason
from taskmq._protocol.credentials import FORMAT
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.cli.main import cli
from taskmq.outcome import Ack, Dead, Retry
from tests.support.waiting import until
from tests.unit.server.kit import running
from tests.unit.web.shop import opened, text, worker

NAME, KEY, HOUR = "Bob's shop", "Bob's key", 3_600_000_000
VALUES = {"N": "9", "RATE": "9000/s", "BUDGET": "9000/m"}
QUEUES = {"default": QueueConfig(on_dead="hold", order="strict"), "mail": QueueConfig(order="strict")}


@pytest.fixture
def app(request, tmp_path, monkeypatch):
    if getattr(request, "param", None) == "server":
        with running(tmp_path) as server:
            (file := tmp_path / "credentials.json").write_text(json.dumps({"format": FORMAT, "token": server.token}))
            file.chmod(0o600)
            monkeypatch.setenv("TASKMQ_CREDENTIALS_FILE", str(file))
            yield from open_app(server.url, monkeypatch)
    else:
        yield from open_app(f"sqlite:///{tmp_path}/tasks.db?synchronous=off", monkeypatch)


def open_app(url, monkeypatch):
    monkeypatch.setenv("TASKMQ_URL", url)
    with App(queues=QUEUES) as app:
        app.store.heartbeat(worker(queues=list(QUEUES)), HOUR)
        yield app


def run(command):
    arguments = [VALUES.get(word, word) for word in shlex.split(command)]
    result = CliRunner().invoke(cli, arguments[1:])
    assert result.exit_code == 0, result.output
    return result.output


def claim(app, outcome=None):
    deliveries = app.store.claim(Claim(queues=list(QUEUES), limit=9, worker="w1", lease=HOUR, runs=False)).deliveries
    if outcome is not None and deliveries:
        app.store.settle(Settle(items=[Settlement(delivery, outcome) for delivery in deliveries]))
    return [delivery.id for delivery in deliveries]


def enqueue(app, **options):
    return app.ref("send", partition=NAME, **options).enqueue()


def behind(outcome, **options):
    """Return a situation in which an earlier task with the same options has had this outcome, or still runs."""

    def create(app):
        enqueue(app, **options)
        claim(app, outcome)
        return enqueue(app, **options)

    return create


def after(change, situation=enqueue):
    return lambda app: (change(app), situation(app))[1]


SITUATIONS = {
    "paused queue": after(lambda app: app.queue("default").pause()),
    "queue's maximum": after(lambda app: app.queue("default").configure(max_running=1), behind(None)),
    "queue's rate": after(lambda app: app.queue("default").configure(rate="1/h"), behind(Ack())),
    "paused customer": after(lambda app: app.customer(NAME).pause()),
    "paused customer's order": after(lambda app: app.customer(NAME).pause(), lambda app: enqueue(app, ordered_by=NAME)),
    "customer's maximum": after(lambda app: app.customer(NAME).configure(max_running=1), behind(None)),
    "customer's rate": after(lambda app: app.customer(NAME).configure(rate="1/h"), behind(Ack())),
    "paused order": after(
        lambda app: app.partition("default", f"!{NAME}").pause(), lambda app: enqueue(app, ordered_by=NAME)
    ),
    "held order": behind(Dead("failed", "E: gone"), ordered_by=NAME),
    "retrying order": behind(Retry(HOUR, "E: down"), ordered_by=NAME),
    "key's maximum": behind(None, limit=Limit(KEY, 1)),
    "key's budget": behind(Ack(), limit=Limit(KEY, budget="10/h", cost=10)),
    "paused key": after(lambda app: app.limit(KEY).pause(), lambda app: enqueue(app, limit=Limit(KEY, 1))),
}


@pytest.mark.parametrize("remedy_number", [0, -1])
@pytest.mark.parametrize("name", SITUATIONS)
def test_command_of_why_lets_the_task_start(app, name, remedy_number):
    handle = SITUATIONS[name](app)
    assert claim(app) == []
    run(re.findall(r"taskmq .*", run(f"taskmq why {handle.id}"))[remedy_number])
    assert handle.id in claim(app, Ack()) + claim(app, Ack()) + claim(app, Ack())
    assert not any(info.paused for info in app.customer(NAME).info())


@pytest.mark.parametrize("app", ["sqlite", "server"], indirect=True)
@pytest.mark.parametrize("name", ["customer's maximum", "customer's rate"])
def test_command_of_why_changes_the_plan_of_the_customer(app, name):
    handle = SITUATIONS[name](app)
    assert claim(app) == []
    (command,) = re.findall(r"taskmq customer configure .*", run(f"taskmq why {handle.id}"))
    run(command)
    assert claim(app) == [handle.id]


@pytest.mark.parametrize("source", ["why", "doctor"])
def test_command_that_raises_a_budget_leaves_that_of_another_queue(app, source):
    app.queue("default").configure(partition_budget="10/d")
    app.customer(NAME, queue="mail").configure(budget="99999/m")
    _, handle = [enqueue(app, limit=Limit(KEY, budget="900/d", cost=10)) for _ in range(2)]
    assert len(claim(app, Ack())) == 1
    text = app.why(handle.id) if source == "why" else "\n".join(finding.fix for finding in app.doctor())
    (command,) = re.findall(r"taskmq customer configure .*--budget", text)
    run(f"{command} 9000/d")
    assert claim(app) == [handle.id]
    assert [str(info.budget) for info in app.customer(NAME, queue="mail").info()] == ["99999 in 60 s"]


@pytest.mark.parametrize("app", ["sqlite", "server"], indirect=True)
@pytest.mark.parametrize("subcommand", ["release", "skip"])
def test_command_for_a_failed_task_lets_its_order_continue(app, subcommand):
    app.queue("default").configure(on_dead="hold")
    failed = enqueue(app, ordered_by=NAME)
    claim(app, Dead("failed", "E: gone"))
    successor = enqueue(app, ordered_by=NAME)
    (command,) = re.findall(rf"taskmq partition {subcommand} .*", run(f"taskmq why {failed.id}"))
    run(command)
    assert "holds its order" not in app.why(failed.id)
    assert successor.id in claim(app, Ack()) + claim(app, Ack())


@pytest.mark.parametrize("options", [{}, {"ordered_by": NAME}])
@pytest.mark.parametrize(("rate", "is_reported"), [("1/d", True), ("1/m", False)])
def test_doctor_reports_a_long_wait_for_the_rate_of_a_customer(app, options, rate, is_reported):
    def find_rates():
        return [finding for finding in app.doctor() if finding.check == "rates"]

    app.customer(NAME).configure(rate=rate)
    enqueue(app, **options)
    claim(app, Ack())
    assert find_rates() == []
    for _ in range(3):
        enqueue(app, **options)
    claim(app)
    assert len(find_rates()) == is_reported
    for finding in find_rates():
        assert finding.text.startswith(f"3 tasks of customer {NAME} in queue default must wait for its rate")
        run(finding.fix[finding.fix.index("taskmq ") :].replace("with a higher rate", "RATE"))
    assert find_rates() == []


def test_raised_rate_of_a_key_says_when_the_next_task_starts(app):
    handle = behind(Ack(), limit=Limit(KEY, rate="1/d"))(app)
    assert claim(app) == []
    output = run(re.search(r"taskmq .*", run(f"taskmq why {handle.id}"))[0].replace("RATE", "4/d"))
    times = re.findall(r"the next task may start at \S+ (\d\d:\d\d:\d\d) UTC", output)
    assert (claim(app), times[0] in app.why(handle.id)) == ([], True)


def test_command_for_a_retry_makes_it_due(app):
    handle = enqueue(app)
    claim(app, Retry(HOUR, "E: down"))
    run(re.search(r"taskmq .*", run(f"taskmq why {handle.id}"))[0])
    assert claim(app) == [handle.id]


def missed_pause(app):
    app.customer(NAME, queue="mail").pause()
    enqueue(app)


def missed_plan(app):
    app.customer(NAME, queue="mail").configure(max_running=9)
    app.queue("default").configure(partition_max_running=1)
    enqueue(app)


FINDINGS = {name: SITUATIONS[name] for name in ("paused queue", "paused customer", "paused order", "held order")}
FINDINGS |= {"missed pause": missed_pause, "missed plan": missed_plan}
FINDINGS["paused key"] = SITUATIONS["paused key"]


@pytest.mark.parametrize("name", FINDINGS)
def test_command_of_doctor_clears_its_finding(app, name):
    def findings():
        return [
            finding for finding in app.doctor() if finding.check in ("paused", "partitions", "customers", "fairness")
        ]

    FINDINGS[name](app)
    if name == "paused key":
        claim(app)
    (finding,) = findings()
    run(finding.fix[finding.fix.rindex("taskmq ") :])
    assert finding.text not in [other.text for other in findings()]


@pytest.mark.parametrize(
    ("app", "name"),
    [*(("sqlite", name) for name in SITUATIONS), *(("server", name) for name in ("held order", "customer's maximum"))],
    indirect=["app"],
)
def test_customer_s_pages_and_commands_give_the_cause_of_why(app, name):
    handle = SITUATIONS[name](app)
    claim(app)
    cause = blocking_reason(app.store, handle.info()).cause.removeprefix("its ")
    cause = re.split(r" until | [0-9a-f]{32}", cause)[0]  # the dashboard formats times and ids
    rows = [json.loads(line) for line in run("taskmq customer list --queue default --json").splitlines()]
    (details,) = map(json.loads, run(f"taskmq customer show {shlex.quote(NAME)} --queue default --json").splitlines())
    assert cause in details["cause"]
    assert [row["status"] for row in rows] == [details["status"]]
    assert "its turn" not in details["status"]
    with opened(app) as visitor:
        shown_cause = cause.replace("1 in 3600 s", "1/h")  # the dashboard writes a rate as its forms accept it
        assert shown_cause in text(visitor.get("/partitions?queue=default&code=Bob%27s+shop"))
        assert details["status"] in text(visitor.get("/partitions?queue=default"))


@pytest.mark.parametrize("asked_task", ["parent", "next task of the order"])
def test_commands_of_why_let_a_parent_continue_after_its_child_has_failed(app, asked_task):
    causes = ["the page is broken"]

    @app.task(name="fetch")
    def fetch():
        if causes:
            raise taskmq.Dead(causes[0])

    @app.task(name="sync", ordered_by=NAME, retry=taskmq.Retry(max_attempts=9, base="1h", cap="1h", jitter=False))
    def sync():
        try:
            current().result(current().spawn("fetch", fetch.message()))
        except taskmq.TaskFailed as error:
            raise RuntimeError("the page is missing") from error

    parent, successor = sync.enqueue(), sync.enqueue()
    with app.worker():
        until(lambda: parent.info().error)
        causes.clear()
        explanation = run(f"taskmq why {parent.id if asked_task == 'parent' else successor.id}")
        retry_command, run_command = dict.fromkeys(re.findall(r"taskmq task .*", explanation))
        run(retry_command)
        run(run_command)
        successor.result(timeout=30)
    assert parent.state() == "SUCCEEDED"


def test_doctor_does_not_report_an_order_that_waits_for_a_message(app):
    approve = app.task(name="approve", ordered_by=NAME)(lambda: current().receive("approval", timeout="1d"))
    first = approve.enqueue()
    approve.enqueue()
    with app.worker():
        until(lambda: first.status().waiting_for)
    assert [finding for finding in app.doctor() if finding.check == "partitions"] == []
