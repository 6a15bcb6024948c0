"""Operator commands against a Redis server, with and without Lua."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from taskmq._model.message import Delivery
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq.outcome import Dead, Outcome
from tests.support.servers import redis_server
from tests.unit.cli.project import Ran, Taskmq

SHOP = """
from taskmq import App, QueueConfig, Retry
app = App({url!r}, queues={{"mail": QueueConfig(weight=3), "cases": QueueConfig(on_dead="hold")}})

@app.task(queue="mail")
def send(to: str, n: int = 1) -> str:
    return to * n

@app.task(queue="cases", retry=Retry(max_attempts=1))
def record(case: int) -> None:
    raise ValueError(f"no case {{case}}")
"""


class Shop:
    """A project whose app has its tasks in Redis."""

    def __init__(self, run: Taskmq, url: str) -> None:
        self._run = run
        self.store = open_store(url)

    def __call__(self, *arguments: str) -> Ran:
        ran = self._run(*arguments, "--app", "shop:app")
        assert ran.code in (0, 1, 4), ran.err
        return ran

    def put(self, handler: str, args: str, *options: str) -> str:
        return self("enqueue", handler, "--args", args, *options).out.strip()

    def claim(self, queue: str) -> Delivery:
        (delivery,) = self.store.claim(Claim(queues=[queue], limit=1, worker="w1")).deliveries
        return delivery

    def end(self, queue: str, outcome: Outcome) -> None:
        assert self.store.settle(Settle(items=[Settlement(self.claim(queue), outcome)])) == [True]


@pytest.fixture(params=["on", "off"])
def shop(request: pytest.FixtureRequest, taskmq: Taskmq, project: Path) -> Iterator[Shop]:
    url = redis_server().url(f"{project.name}:", lua=request.param)
    (project / "shop.py").write_text(SHOP.format(url=url))
    shop = Shop(taskmq, url)
    yield shop
    shop.store.flush()
    shop.store.close()


def rows(ran: Ran) -> dict[str, list[str]]:
    """A listing's rows by their first word, up to the first empty line."""
    table: dict[str, list[str]] = {}
    for line in ran.lines[1:]:
        if not line:
            break
        name, *columns = line.split("\t")
        table[name] = columns
    return table


def test_status_counts_by_state_and_priority(shop: Shop) -> None:
    for options in ((), ("--priority", "9"), ("--priority", "3", "--partition", "!a b:c"), ("--delay", "1h")):
        shop.put("shop.send", '["a"]', *options)
    shop.put("shop.record", "[1]")
    shop.end("cases", Dead("failed", error="ValueError: no case 1"))
    shop.claim("mail")
    status = rows(shop("status"))
    assert [status[queue][:5] for queue in ("mail", "cases")] == [["2", "1", "1", "0", "0"], ["0", "0", "0", "0", "1"]]
    assert status["mail"][6:] == ["3", "strict", "open"]
    by_priority = rows(shop("status", "--by-priority"))
    assert by_priority["mail"] == ["2", *("0",) * 6, "1", "0", "0", "1"]


def test_a_queue_is_paused_configured_purged_and_deleted(shop: Shop) -> None:
    first, second = (shop.put("shop.send", args) for args in ('["a"]', '["b"]'))
    shop("queue", "pause", "mail")
    assert "queue mail is paused" in shop("why", first).out
    assert not shop.store.claim(Claim(queues=["mail"], limit=1, worker="w1")).deliveries
    shop("queue", "resume", "mail")
    shop("queue", "configure", "mail", "--weight", "7", "--rate", "5/s", "--max-queued", "2", "--max-running", "1")
    config = shop.store.stats(["mail"])[0].config
    assert (config.weight, config.max_queued, config.max_running) == (7, 2, 1)
    assert shop.claim("mail").id == first
    assert "max_running" in shop("why", second).out
    shop.put("shop.send", '["c"]')
    assert "max_queued" in shop("enqueue", "shop.send", "--args", '["d"]').err
    assert "cancelled 2 tasks" in shop("queue", "purge", "mail", "--yes").out
    assert shop("queue", "delete", "cases", "--yes").code == 0
    assert [stats.name for stats in shop.store.stats()] == ["mail"]


def test_a_held_partition_is_listed_explained_and_released(shop: Shop) -> None:
    dead, behind = (shop.put("shop.record", args, "--partition", "!acct 1:{x}") for args in ("[1]", "[2]"))
    shop.end("cases", Dead("failed", error="ValueError: no case 1"))
    (listed,) = shop("partition", "list", "cases", "--stopped", "--json").json
    assert (listed["code"], listed["waiting"], listed["held_by"]) == ("!acct 1:{x}", 1, dead)
    assert f"held by the failed task {dead}" in shop("why", behind).out
    doctor = shop("doctor")
    assert doctor.code == 1
    assert "order !acct 1:{x} of queue cases is stopped at a failed task, with 1 task behind" in doctor.out
    assert {"durability", "partitions"} <= {line.split("\t")[1] for line in doctor.lines[1:]}
    shop("partition", "release", "cases", "!acct 1:{x}")
    assert shop.claim("cases").id == dead
    assert "held by worker w1" in shop("why", behind).out
    assert "w1" in shop("partition", "info", "cases", "!acct 1:{x}").out


def test_dead_letters_are_listed_shown_replayed_and_purged(shop: Shop) -> None:
    ids = [shop.put("shop.send", f'["{name}"]') for name in "abc"]
    for _ in ids:
        shop.end("mail", Dead("failed", error="ValueError: no such address", traceback="Traceback: …"))
    assert [row["id"] for row in shop("failed", "list", "--queue", "mail", "--json").json] == ids[::-1]
    assert "no such address" in shop("failed", "show", ids[0]).out
    shop("failed", "retry", ids[0])
    shop("failed", "retry", ids[1], "--to", "second")
    assert shop.claim("mail").id == ids[0]
    assert shop.claim("second").id == ids[1]
    shop("failed", "delete", "--all", "--yes")
    assert shop("failed", "list", "--json").json == []
    assert shop.store.get([ids[2]]) == [None]


def test_a_worker_runs_what_is_enqueued_and_shows_in_status(shop: Shop) -> None:
    ids = [shop.put("shop.send", f'["{name}", 2]') for name in "ab"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-m", "taskmq", "worker", "shop:app", "--concurrency", "2", "--name", "mine"]
    worker = subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL)
    try:
        assert all(shop.store.watch(task_id, 30) for task_id in ids)
        assert "mine" in shop("status").out
        assert "It ended SUCCEEDED" in shop("why", ids[0]).out
        (task_json,) = shop("task", "show", ids[1], "--json").json
        assert task_json["result"] == "bb"
    finally:
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(30) == 0
    assert "mine" not in shop("status").out


def test_rows_are_enqueued_in_batches_and_only_once(shop: Shop) -> None:
    Path("rows.csv").write_text("to,n\n" + "".join(f"a{number},2\n" for number in range(30)))
    for _ in range(2):
        assert shop("enqueue", "shop.send", "--from", "rows.csv").code == 0
    assert shop.store.stats(["mail"])[0].ready == 30


def test_a_damaged_body_is_flagged(shop: Shop, project: Path) -> None:
    task_id = shop.put("shop.record", "[1]")
    shop.end("cases", Dead("failed", error="ValueError"))
    with redis.Redis.from_url(redis_server().url(f"{project.name}:").partition("?")[0]) as client:
        (key,) = client.keys(f"*t:{task_id}")
        client.append(key, "{")
    (task,) = shop.store.get([task_id])
    assert task is not None
    assert (task.damaged, task.error) == (True, "ValueError")
