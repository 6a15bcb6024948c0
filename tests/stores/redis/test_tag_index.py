"""The tag index on Redis and Redis Cluster: searches, removal of entries, and data of older releases."""

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from taskmq import App, ConfigError, Debounce
from taskmq._stores.base import Claim, Find, Maintain, Settle, Settlement
from taskmq._stores.common import aborted
from taskmq._stores.redis.open import open_url
from taskmq._stores.redis.store import RedisStore
from taskmq.cli.main import cli
from taskmq.outcome import Ack, Dead, Outcome
from taskmq.state import TaskState
from taskmq.testing.clock import FakeClock
from tests.stores.redis.helpers import HOUR, admin, documented_rules, enqueue, message, own_server
from tests.support.redis_cluster import redis_cluster
from tests.support.servers import redis_server


@pytest.fixture(params=["server-on", "server-off", "cluster-on", "cluster-off"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    kind, lua = request.param.split("-")
    return (redis_server() if kind == "server" else redis_cluster()).url(f"{tmp_path.name}:", lua=lua)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def store(url: str, clock: FakeClock) -> Iterator[RedisStore]:
    store = open_url(url, clock=clock)
    yield store
    store.flush()
    store.close()


def entries(store: RedisStore, queue: str = "q") -> list[str]:
    return [entry.decode() for entry in store._runner.command("ZRANGE", store._at_queue(queue).tagged, 0, -1)]


def search(store: RedisStore, tag: str, **conditions: Any) -> list[str]:
    params = Find(tag=tag, **conditions)
    page = store.find(params)
    all_tasks = [*page.tasks]
    while page.cursor is not None:
        page = store.find(dataclasses.replace(params, after=page.cursor))
        all_tasks += page.tasks
    return [task.id for task in all_tasks]


def finish(store: RedisStore, outcome: Outcome) -> None:
    deliveries = store.claim(Claim(queues=["q"], limit=100, worker="w")).deliveries
    store.settle(Settle(items=[Settlement(delivery, outcome) for delivery in deliveries]))


def enqueue_as_older_release(store: RedisStore, tag: str) -> str:
    """Store a task without an index entry, and write the last seq as a plain number."""
    (task,), keys = enqueue(store, tags=(tag,)), store._at_queue("q")
    store._runner.command("ZREM", keys.tagged, f'"{tag}"{task.id}')
    store._runner.command("SET", keys.seq, int(store._runner.command("GET", keys.seq)))
    return task.id


def test_search_by_tag_examines_only_tasks_with_that_tag(store: RedisStore) -> None:
    tags = ("a", "ab", 'a"', "a\\", 'a","b', "é")
    ids = {tag: [enqueue(store, queue=queue, tags=(tag, "all"))[0].id for queue in "qrq"] for tag in tags}
    enqueue(store, 20)
    for tag in tags:
        page = store.find(Find(tag=tag, look=3))
        assert ([task.id for task in page.tasks], page.cursor) == (sorted(ids[tag], reverse=True), None)
    assert search(store, "a", queue="r") == [ids["a"][1]]


def test_search_by_tag_pages_through_batches_and_partitions(store: RedisStore) -> None:
    tasks = [task for code in (None, None, "!p", "!p") for task in enqueue(store, 30, partition=code, tags=("t",))]
    ids = sorted((task.id for task in tasks), reverse=True)
    assert len(entries(store)) == len(ids)
    assert search(store, "t") == search(store, "t", limit=7) == search(store, "t", look=11) == ids
    store.cancel(ids[-1:])
    assert search(store, "t", states=[TaskState.CANCELLED], look=11) == ids[-1:]


def test_untagged_tasks_and_the_aborted_tag_are_not_indexed(store: RedisStore) -> None:
    enqueue(store, 2)
    (task,) = enqueue(store, tags=(aborted.TAG,))
    assert entries(store) == []
    assert search(store, aborted.TAG) == [task.id]


@pytest.mark.parametrize("deletion", ["retention", "no retention", "purge", "queue deletion"])
def test_entries_are_deleted_with_their_task(store: RedisStore, clock: FakeClock, deletion: str) -> None:
    tasks = enqueue(store, 2, tags=("a", 'b"'), retention=0 if deletion == "no retention" else HOUR)
    assert len(entries(store)) == 4
    finish(store, Ack())
    if deletion == "retention":
        clock.advance(3601)
        store.maintain(Maintain())
    elif deletion == "purge":
        store.purge([task.id for task in tasks])
    elif deletion == "queue deletion":
        store.delete_queue("q")
    assert entries(store) == []


def test_debounced_task_is_indexed_by_its_current_tags(url: str, store: RedisStore) -> None:
    with App(url) as app:
        task = app.ref("h", queue="q").using(debounce=Debounce("k", wait="1h", max_wait="2h"))
        first = task.using(tags=["old", "both"]).enqueue()
        task.using(tags=["both", "new"]).enqueue()
    assert entries(store) == [f'"both"{first.id}', f'"new"{first.id}']


def test_entries_follow_a_replay_to_another_queue(store: RedisStore) -> None:
    (task,) = enqueue(store, tags=("t",))
    finish(store, Dead("failed"))
    store.replay([task.id], queue="other")
    assert search(store, "t") == search(store, "t", queue="other") == [task.id]
    assert search(store, "t", queue="q") == []
    store.cancel([task.id])
    store.purge([task.id])
    assert entries(store) == entries(store, "other") == []


def test_tasks_of_older_releases_are_scanned_until_migrated(url: str, store: RedisStore) -> None:
    old = enqueue_as_older_release(store, "t")
    new = [task.id for count in (1, 2) for task in enqueue(store, count, tags=("t",))]
    enqueue(store, 5, partition="p")
    stale = f'"t"{message().id}'
    store._runner.command("ZADD", store._at_queue("q").tagged, 0, stale)
    assert sorted(search(store, "t", look=4)) == sorted([old, *new])
    assert CliRunner().invoke(cli, ["migrate", "status", "--url", url]).output.endswith("pending=1\n")

    assert CliRunner().invoke(cli, ["migrate", "up", "--url", url]).output.startswith("applied=1 ")
    assert CliRunner().invoke(cli, ["migrate", "status", "--url", url]).output.endswith("pending=0\n")
    page = store.find(Find(tag="t", look=4))
    assert (sorted(task.id for task in page.tasks), page.cursor) == (sorted([old, *new]), None)
    assert stale not in entries(store)

    assert enqueue_as_older_release(store, "t") in search(store, "t")


@pytest.mark.parametrize("older", [False, True])
def test_rebuild_fails_only_if_an_older_release_writes_meanwhile(
    store: RedisStore, monkeypatch: pytest.MonkeyPatch, older: bool
) -> None:
    ids, scan = [enqueue_as_older_release(store, "t")], store._own_keys

    def scan_then_enqueue() -> Iterator[list[bytes]]:
        yield from scan()
        ids.append(enqueue_as_older_release(store, "t") if older else enqueue(store, tags=("t",))[0].id)

    with monkeypatch.context() as patch:
        patch.setattr(store, "_own_keys", scan_then_enqueue)
        if older:
            with pytest.raises(ConfigError, match="older release"):
                store.rebuild_tag_index()
        else:
            assert store.rebuild_tag_index()
    assert store.has_complete_tag_index() is not older
    assert sorted(search(store, "t")) == sorted(ids)


def test_documented_acl_allows_search_and_rebuild() -> None:
    with own_server() as server:
        admin(server, "ACL", "SETUSER", "app", "on", ">secret", *documented_rules())
        with App(server.url("taskmq:").replace("unix://", "unix://app:secret@")) as app:
            store = app.store
            assert isinstance(store, RedisStore)
            task_id = enqueue_as_older_release(store, "t")
            assert store.rebuild_tag_index()
            assert search(store, "t") == [task_id]
