"""``status``, the metrics and the dashboard count waits for steps, limits and messages alike."""

import json

from click.testing import CliRunner

from taskmq import App, Limit, current
from taskmq._operate.why.wait_counts import count_waits
from taskmq.cli.status import command
from taskmq.cli.task import command as task_command
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request
from tests.support.waiting import until


def test_each_reason_has_the_same_count_everywhere(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    app = App(url)

    @app.task
    def approve() -> None:
        current().receive("approval")

    @app.task(limit=Limit("provider", rate="1/h"))
    def ask() -> None: ...

    expected = {"steps": 1, "limit": 3, "message": 2}
    with app:
        app.start(ask.using(queue="idle").step(), queue="default")
        app.enqueue_many([approve.message(), approve.message(), *(ask.message() for _ in range(4))])
        with app.worker():
            until(lambda: count_waits(app.store, app.store.stats())["default"] == expected)

        status = json.loads(CliRunner().invoke(command, ["--url", url, "--json"]).output)
        assert status["queues"][0]["waiting_for"] == expected
        header, row = CliRunner().invoke(command, ["--url", url]).output.splitlines()[:2]
        assert (header.split()[-3:], row.split()[-3:]) == (["for_steps", "for_limit", "for_message"], ["1", "3", "2"])

        assert CliRunner().invoke(task_command, ["list", "--url", url]).output.count("waiting for a limit") == 3

        dashboard = Dashboard(app, access=lambda request: Access("kim"))
        try:
            metrics = dashboard.metrics().body.decode()
            page = dashboard.answer(
                Request(method="GET", path="/queues/default", query={"state": "waiting"}, headers={"host": "localhost"})
            ).body
        finally:
            dashboard.close()
    for reason, count in expected.items():
        assert f'taskmq_queue_waiting_tasks{{queue="default",reason="{reason}"}} {count}.0' in metrics
    assert b"1 task waits for steps. 3 tasks wait for a limit. 2 tasks wait for a message." in page
