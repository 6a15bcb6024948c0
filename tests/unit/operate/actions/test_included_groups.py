"""A bulk retry of one handler can include the groups of tasks that it would leave out."""

from unittest import mock

import pytest
from click.testing import CliRunner

from taskmq import App, InvalidArgument, failed
from taskmq._jobs.endings.retries import skip_head
from taskmq.cli.main import cli
from tests.unit.operate.actions.shop import on_memory
from tests.unit.web.shop import finish, forms, links, opened, text


def fail_with_alarm(shop, **options):
    """Run a workflow whose step fails, and whose alarm therefore runs."""
    alarm = shop.app.task(name="alarm", queue="parts")(lambda: None)
    step = shop.part.using(**options).step("sync")
    shop.broken.add("sync")
    root = shop.app.start(step, alarm.using(after=failed(step)).step())
    shop.finish()
    shop.broken.clear()
    return root


def test_follow_ups_are_retried_only_if_they_are_included(shop, caplog):
    root, query = fail_with_alarm(shop), shop.app.tasks(handler="part")
    assert (query.retry_all(), query.retry_all(include="skipped")) == (0, 0)
    assert "include follow-ups" in caplog.text
    assert query.retry_all(include=["follow-ups"]) == 1
    shop.finish()
    assert (shop.calls, root.state()) == (["sync"], "SUCCEEDED")


@on_memory
def test_task_in_two_groups_needs_both(shop):
    fail_with_alarm(shop, ordered_by="account")
    assert skip_head(shop.store, "parts", "!account")
    query = shop.app.tasks(handler="part")
    assert (query.retry_all(include="follow-ups"), query.retry_all(include="skipped")) == (0, 0)
    assert query.retry_all(include=("follow-ups", "skipped")) == 1


@on_memory
def test_task_that_cannot_be_retried_by_its_id_is_never_included(shop):
    shop.broken.add("old")
    remind = shop.part.using(key="appointment", replace=True)
    remind.enqueue("old")
    shop.run("parts")
    remind.enqueue("new")
    groups = ("follow-ups", "skipped", "cancelled", "superseded", "missing-options")
    assert shop.app.tasks(handler="part").retry_all(include=groups) == 0


@pytest.mark.parametrize(("handler", "group"), [(None, "follow-ups"), ("part", "alarms"), ("part", 7)])
def test_group_must_exist_and_needs_a_handler(app, handler, group):
    with pytest.raises(InvalidArgument, match=str(group)):
        app.tasks(handler=handler).retry_all(include=group)


@on_memory
def test_command_includes_a_group(shop):
    fail_with_alarm(shop)

    def run(*options):
        arguments = ["failed", "retry", "--all", "--include", "follow-ups", "--url", "memory://", *options]
        with mock.patch.object(App, "store", shop.store), mock.patch.object(shop.store, "close"):
            return CliRunner().invoke(cli, arguments)

    assert (run().exit_code, "--handler" in run().output) == (2, True)
    assert "would be queued again: 1" in run("--handler", "part", "--dry-run").output
    assert "queued again: 1" in run("--handler", "part").output
    shop.finish()
    assert shop.calls == ["sync"]


@on_memory
def test_preview_of_one_handler_offers_the_group(shop):
    fail_with_alarm(shop)
    with opened(shop.app) as visitor:
        assert not [link for link in links(visitor.get("/bulk/retry?queue=parts")) if "include" in link]
        assert visitor.get("/bulk/retry?queue=parts&include=follow-ups").status == 400
        (link,) = (link for link in links(visitor.get("/bulk/retry?queue=parts&handler=part")) if "include=" in link)
        preview = visitor.get(link)
        assert "Retry 1 task" in text(preview)
        finish(visitor, visitor.post("/do/bulk/retry", **dict(forms(preview))["/do/bulk/retry"], n="all"))
    shop.finish()
    assert shop.calls == ["sync"]
