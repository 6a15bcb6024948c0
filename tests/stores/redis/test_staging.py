"""Large batches are staged and then committed atomically."""

import secrets
from contextlib import closing

import pytest

from taskmq import App, Debounce, IdempotencyConflict, Limit, QueueFull, StoreFull
from taskmq._stores.redis import staging
from taskmq._stores.redis.store import RedisStore
from taskmq.errors import TransportUnavailable
from tests.support.redis_cluster import redis_cluster
from tests.support.servers import RedisServer, redis_server

TEXT = "x" * 10_000


@pytest.fixture(params=["lua", "nolua", "cluster"])
def app(request):
    prefix = f"{secrets.token_hex(4)}:"
    server = redis_cluster() if request.param == "cluster" else redis_server()
    with closing(App(server.url(prefix, lua="off" if request.param == "nolua" else "on"))) as app:
        yield app
        app.store.flush()


def keys_of(app, kind):
    store = app.store
    pattern = store._at_queue("default").task("*").replace(b":t:*", f":{kind}:*".encode())
    return store._runner.server_of(pattern).command("KEYS", pattern)


def test_rejected_large_batch_stores_nothing(app):
    send = app.ref("send")
    send.using(key="taken").enqueue("first")
    app.queue("default").configure(max_queued=501)
    with pytest.raises(QueueFull, match="nothing was stored"):
        app.enqueue_many([send.message(TEXT) for _ in range(600)])
    with pytest.raises(IdempotencyConflict):
        app.enqueue_many([*(send.message(TEXT) for _ in range(450)), send.using(key="taken").message("other")])
    assert app.queue("default").stats().ready == 1
    assert keys_of(app, "staged") == []


def test_large_batch_keeps_order_options_and_arguments(app):
    numbers = []

    @app.task(name="send")
    def send(number, text):
        numbers.append(number)
        return len(text)

    first = send.using(key="repeated").enqueue(0, TEXT)
    variants = [
        send.using(key="repeated"),
        send.using(partition="!a", tags=["large"], limit=Limit("k", 5), expires="1h", deadline="2h", retention="1h"),
        *[send] * 148,
        send.using(delay="1h", expires="2h", deadline="3h", key="k" * 500),
    ]
    handles = app.enqueue_many(variant.message(number, TEXT) for number, variant in enumerate(variants))
    assert (handles[0].id, handles[0].duplicate) == (first.id, True)
    assert keys_of(app, "staged") == []
    assert {app.store._runner.command("TTL", key) for key in keys_of(app, "t")} == {-1}
    assert [task.id for task in app.tasks(tag="large")] == [handles[1].id]
    delayed = handles[-1].info()
    assert (delayed.args, delayed.available_at - delayed.created_at) == ([150, TEXT], 3_600_000_000)
    with app.worker(concurrency=1) as worker:
        worker.drain()
    assert [number for number in numbers if number != 1] == [0, *range(2, 150)]
    assert [handle.result(timeout=5) for handle in handles[:-1]] == [len(TEXT)] * 150


@pytest.mark.parametrize("first_tags", [[], [f"{number}" * 60 for number in range(8)]], ids=["short", "long"])
@pytest.mark.parametrize("wait", ["1h", 0.001])
def test_large_batch_replaces_a_debounced_task(app, first_tags, wait):
    send = app.ref("send").using(debounce=Debounce("k", wait, max_wait=wait))
    first = send.using(tags=first_tags).enqueue(0, "first")
    handles = app.enqueue_many(send.message(number, TEXT) for number in range(1, 151))
    assert {handle.id for handle in handles} == {first.id}
    assert first.info().args == [150, TEXT]
    assert keys_of(app, "staged") == []


def test_batch_whose_staged_part_is_lost_stores_nothing(app, monkeypatch):
    run = RedisStore._run

    def evict_and_run(store, script, *args, **options):
        if script.name == "enqueue_staged":
            staged_keys = keys_of(app, "staged")
            assert 0 < store._runner.command("TTL", staged_keys[0]) <= staging.STAGING_TTL
            store._runner.command("DEL", staged_keys[0])
        return run(store, script, *args, **options)

    monkeypatch.setattr(RedisStore, "_run", evict_and_run)
    with pytest.raises(TransportUnavailable, match="nothing was stored"):
        app.enqueue_many(app.ref("send").message(TEXT) for _ in range(150))
    assert keys_of(app, "t") == keys_of(app, "staged") == []


@pytest.mark.parametrize("policy", ["volatile-lru", "noeviction"])
def test_batch_that_does_not_fit_in_memory_raises_store_full(policy):
    server = RedisServer("--maxmemory", "5mb", "--maxmemory-policy", policy)
    try:
        with App(server.url()) as app:
            with pytest.raises(StoreFull, match="no memory left"):
                app.enqueue_many([app.ref("send").message(TEXT) for _ in range(800)])
            assert list(app.tasks()) == []
    finally:
        server.stop()


def test_error_of_a_later_chunk_counts_the_stored_tasks():
    app = App("memory://")
    app.queue("default").configure(max_queued=1200)
    with pytest.raises(QueueFull, match="The first 1,000 of the 1,500 tasks were stored") as raised:
        app.enqueue_many(app.ref("send").message(number) for number in range(1500))
    assert "nothing was stored" not in str(raised.value)
