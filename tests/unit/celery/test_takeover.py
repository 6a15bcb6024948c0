"""``taskmq move --from-celery`` with real brokers."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from click.testing import CliRunner

from taskmq import App, ConfigError, TaskState
from taskmq.celery import app_for, takeover
from taskmq.celery.worker import load
from taskmq.cli.move import command
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.servers import redis_server
from tests.support.waiting import until
from tests.unit.celery.project import Project, define

# Older releases of kombu call redis-py in a deprecated way.
pytestmark = pytest.mark.filterwarnings("ignore:Call to .get_connection:DeprecationWarning")


class Killed(BaseException):
    pass


@pytest.fixture(params=["redis", pytest.param("rabbitmq", marks=GROUP)])
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    """Return a Celery app on a real broker, whose default queue is its own."""
    url = f"redis+socket://{redis_server().socket}?virtual_host=3" if request.param == "redis" else None
    with Celery(broker=url or rabbitmq_server().url("guest"), set_as_current=False) as celery_app:
        celery_app.conf.task_default_queue = tmp_path.name
        if url:
            with celery_app.connection() as connection:
                connection.default_channel.client.flushdb()
        yield celery_app


@pytest.fixture(autouse=True)
def _quick_ping(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(takeover, "PING_TIMEOUT", 0.05)


def test_interrupted_move_runs_every_task_once(
    old: Any, app: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TASKMQ_URL", f"sqlite:///{tmp_path}/q.db")
    monkeypatch.setattr(takeover, "BATCH_SIZE", 7)
    runs: list[int] = []
    app.conf.update(accept_content=["json", "pickle"], task_default_queue=tmp_path.name)
    record = define(app, "record", lambda number: runs.append(number) or number + 100)
    variants: list[dict[str, Any]] = [{}, {"serializer": "pickle"}, {"compression": "zlib"}, {"priority": 6}]
    for number in range(24):
        old.send_task("record", [number], **variants[number % 4])
    old.send_task("record", [24], chain=[record.s()])
    delayed = old.send_task("record", [-1], countdown=3600)
    store, enqueue_many = load(app), App.enqueue_many

    def store_and_die(self: App, tasks: Any) -> None:
        enqueue_many(self, tasks)
        raise Killed

    assert takeover.Takeover(old.conf.broker_url, app, store, dry_run=True).run().moved == {tmp_path.name: 26}
    with monkeypatch.context() as patch:
        patch.setattr(App, "enqueue_many", store_and_die)
        with pytest.raises(Killed):
            takeover.Takeover(old.conf.broker_url, app, store).run()
    with store.worker():
        until(lambda: len(runs) == 7)
        assert takeover.Takeover(old.conf.broker_url, app, store).run().unreadable == []
        until(lambda: len(runs) >= 26)
    assert sorted(runs) == [*range(25), 124]
    assert app_for(app).get(delayed.id).state is TaskState.SCHEDULED
    assert takeover.Takeover(old.conf.broker_url, app, store).run().moved == {}


def test_unreadable_message_stays_and_is_named(old: Any, tmp_path: Path) -> None:
    with old.producer_or_acquire() as producer:
        producer.publish("not a task", routing_key=tmp_path.name, declare=[old.amqp.default_queue])
    sent, url = old.send_task("job", [1]), f"sqlite:///{tmp_path}/q.db"
    arguments = ["--from-celery", old.conf.broker_url, "--to", url, "--queue", tmp_path.name, "--json"]
    for moved in ({tmp_path.name: 1}, {}):
        result = CliRunner().invoke(command, arguments, standalone_mode=False, catch_exceptions=False)
        report = json.loads(result.output)
        assert (result.return_value, report["moved"]) == (1, moved)
        assert [
            f"in queue {tmp_path.name}: the message is not a Celery task" in problem for problem in report["unreadable"]
        ] == [True]
    with closing(App(url)) as store:
        assert store.get(sent.id).args == [1]


@pytest.mark.parametrize("old", ["redis"], indirect=True)
def test_move_rejects_live_workers_and_takes_what_killed_ones_held(
    old: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = f"import celery, os\napp = celery.Celery(broker={old.conf.broker_url!r})\n"
    code += "app.task(name='job')(os.path.basename)"
    project, sent = Project(tmp_path, {"proj": code}), old.send_task("job", ["x"], countdown=600)
    with closing(App(f"sqlite:///{tmp_path}/q.db")) as store:

        def move(**options: bool) -> takeover.Report:
            return takeover.Takeover(old.conf.broker_url, old, store, dry_run=options.pop("dry", False)).run(**options)

        with project.process("-m", "celery", "-qA", "proj", "worker", "-Psolo", "-Q", tmp_path.name) as worker:
            until(lambda: move(dry=True).unacknowledged, timeout=60)
            with monkeypatch.context() as patch:
                patch.setattr(takeover, "PING_TIMEOUT", 30)
                with pytest.raises(ConfigError, match="workers are still running"):
                    move()
            worker.kill()
        assert move() == takeover.Report(unacknowledged=1)
        assert move(unacknowledged=True) == takeover.Report(moved={tmp_path.name: 1})
        assert store.get(sent.id).state is TaskState.SCHEDULED
