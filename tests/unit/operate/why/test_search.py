"""Searching tasks by text and time, and resolving short ids, on every store that lists tasks."""

import uuid
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskmq import App, InvalidArgument, TaskNotFound
from taskmq._operate.why import search as search_module
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack, Dead, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES

LITERALS = ["50%", "a_b", "x*y", "it's", 'say "hi"', "C:\\dir", "[1]", "Žofie", "東京", '"', "\\"]


@pytest.fixture(params=["memory", "sqlite", "redis", "redis-cluster", "postgresql", "mariadb"])
def app(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[App]:
    for module in ("_operate.why.search", "control"):
        monkeypatch.setattr(f"taskmq.{module}.SCAN_SIZE", 4)  # so that every search takes several pages
    folder = tmp_path / f"s{uuid.uuid4().hex}"
    folder.mkdir()
    with App("memory://") as app:
        app.clock = FakeClock()
        app._store = STORES[request.param](app.clock, folder)
        app.task(name="send")(lambda to, password=None, extra=None: None)
        yield app


def found(app: App, text: str, **filters: object) -> set[str]:
    return {task.id for task in app.tasks(search=text, **filters)}


def finish(app: App, outcome: object) -> None:
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    app.store.settle(Settle(items=[Settlement(delivery, outcome, 0)]))


def test_search_finds_arguments_errors_tags_and_ids_in_every_state(app: App) -> None:
    send = app.handlers["send"]
    succeeded = send.enqueue("Ada@example.com").id
    finish(app, Retry(0, "SMTPError: greylisted"))
    finish(app, Ack())
    failed = send.using(tags=["newsletter"]).enqueue("bob@example.com", extra={"customer": [4242]}).id
    finish(app, Dead("failed", "SMTPError: mailbox is full"))
    waiting = send.using(delay=60, partition="tenant-9").enqueue("ada@example.org").id
    app.enqueue_many(send.message("filler") for _ in range(9))
    assert found(app, "ADA@example") == {succeeded, waiting}
    assert found(app, "ada@example", state="succeeded") == found(app, "greylisted") == {succeeded}
    assert found(app, "4242") == found(app, "Mailbox") == found(app, "newslet") == {failed}
    assert found(app, "tenant-9") == found(app, waiting[-8:]) == found(app, str(uuid.UUID(waiting))) == {waiting}
    assert found(app, "args") == found(app, "no such text") == set()


def test_search_text_is_literal(app: App) -> None:
    values = [*LITERALS, "50 percent", "aXb", "xy", "its", "C:dir", "1"]
    ids = {value: app.handlers["send"].enqueue(value).id for value in values}
    for text in LITERALS:
        assert found(app, text) == {task_id for value, task_id in ids.items() if text in value}, text


def test_tag_filter_matches_whole_tags(app: App) -> None:
    tags = ["a", "ab", 'a","b', 'x"a', "C:\\dir", "a/b", "50%", "grüße 😀"]
    ids = {tag: app.handlers["send"].using(tags=[tag, "common"]).enqueue("x").id for tag in tags}
    for _ in tags[::2]:
        finish(app, Ack())
    for tag in tags:
        assert [task.id for task in app.tasks(tag=tag)] == [ids[tag]], tag
    assert len(list(app.tasks(tag="common"))) == len(tags)


def test_hidden_values_are_not_found(app: App) -> None:
    send = app.handlers["send"]
    send.enqueue("a", "hunter2")
    send.enqueue("a", password="hunter2")
    send.enqueue("a", extra=[{"api_key": {"value": "hunter2"}}])
    visible = send.enqueue("hunter2").id
    assert found(app, "hunter2") == {visible}
    assert found(app, "•••") == set()


def test_time_filters_include_their_start_and_exclude_their_end(app: App) -> None:
    ids, times = [], []
    for _ in range(7):
        handle = app.handlers["send"].enqueue("a")
        ids.append(handle.id)
        times.append(datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=handle.info().created_at))
        app.clock.advance(60)
    assert {task.id for task in app.tasks(since=times[2], until=times[5])} == set(ids[2:5])
    with pytest.raises(InvalidArgument, match="time zone"):
        app.tasks(since=times[0].replace(tzinfo=None))


def test_short_id_is_resolved_unless_it_is_ambiguous(app: App) -> None:
    ids = [f"01900000000070008000000{number}abcdef0{number}" for number in range(7)]
    app.enqueue_many(replace(app.handlers["send"].message("abcdef99"), id=task_id) for task_id in ids)
    assert search_module.full_id(app.store, "ABCDEF03") == ids[3]
    with pytest.raises(InvalidArgument, match="ambiguous") as ambiguous:
        search_module.full_id(app.store, "abcdef0")
    assert all(task_id in str(ambiguous.value) for task_id in ids)
    with pytest.raises(TaskNotFound):
        search_module.full_id(app.store, "abcdef99")
    with pytest.raises(InvalidArgument, match="6 to 32"):
        search_module.full_id(app.store, "ef03")


def test_search_finds_the_error_of_an_earlier_attempt(app):
    task_id = app.ref("send").enqueue().id
    for error in ("greylisted", "mailbox is full"):
        (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
        app.store.settle(Settle(items=[Settlement(delivery, Retry(0, error), 0)]))
    assert [task.id for task in app.tasks(search="greylisted")] == [task_id]
