"""A worker process's task log, and its handling of an app's own logging setup."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, TaskFailed, __version__

POOLS = ("threads", "solo", "asyncio", "processes")
SHOP = """
import logging
from taskmq import App, Retry, current

{setup}
app = App("sqlite:///shop.db")
log = logging.getLogger("shop")

@app.task
def pack(order: int) -> int:
    print("packed", order)
    log.info("packed %d", order, extra={{"queue": "my own", "order": order}})
    current().log.info("told", extra={{"order": order}})
    return order

@app.task(retry=Retry(max_attempts=1))
def drop(order: int) -> None:
    raise ValueError("it fell")
"""


@contextmanager
def working(
    folder: Path, *options: str, setup: str = "", by: tuple[str, ...] = ()
) -> Iterator[tuple[App, subprocess.Popen[str]]]:
    """An app whose tasks a worker process runs, which ends well."""
    (folder / "shop.py").write_text(SHOP.format(setup=setup))
    command = [*by, sys.executable, "-m", "taskmq", "worker", "shop:app", "--concurrency", "1", *options]
    with (
        App("sqlite:///shop.db") as app,
        Path("worker.log").open("w") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            yield app, process
        finally:
            process.terminate()
        assert process.wait(60) == 0


@pytest.mark.parametrize("pool", POOLS)
def test_log_lines_of_a_handler_name_its_task(project: Path, pool: str) -> None:
    """In every pool the user's own loggers tell task, handler, queue, attempt; a failure has its traceback."""
    with working(project, "--pool", pool, "--log-format", "json") as (app, _):
        packed, dropped = app.ref("shop.pack").enqueue(7), app.ref("shop.drop").enqueue(7)
        packed.result(timeout=60)
        with pytest.raises(TaskFailed):
            dropped.result(timeout=60)
    lines: list[dict[str, Any]] = [json.loads(line) for line in Path("worker.log").read_text().splitlines()]
    own, handler_line = (next(line for line in lines if line["message"] == message) for message in ("packed 7", "told"))
    for line in (own, handler_line):
        assert (line["task_id"], line["handler"], line["attempt"], line["order"]) == (packed.id, "shop.pack", 1, 7)
    assert (own["queue"], handler_line["queue"], own["worker"]) == (
        "my own",
        "default",
        lines[0]["message"].split()[1][:-1],
    )
    failure = next(line for line in lines if "error.type" in line)
    assert (failure["task_id"], failure["error.type"], failure["error.message"]) == (
        dropped.id,
        "ValueError",
        "it fell",
    )
    assert 'raise ValueError("it fell")' in failure["error.stack"]
    assert "taskmq/_worker" not in failure["error.stack"]


@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_app_logging_config_is_respected(project: Path, pool: str) -> None:
    setup = 'logging.basicConfig(filename="shop.log", level="INFO", format="MINE %(name)s %(message)s")'
    with working(project, "--pool", pool, setup=setup) as (app, _):
        app.ref("shop.pack").enqueue(7).result(timeout=60)
    written = Path("shop.log").read_text()
    assert "MINE shop packed 7" in written
    assert "MINE taskmq.worker worker " in written
    assert Path("worker.log").read_text() == ""


def test_first_log_line_describes_worker(project: Path) -> None:
    """Store, queues, pool and version stand in the first line of a worker's log, a password does not."""
    with working(project, "--queues", "a,b=2") as (app, _):
        assert app.ref("shop.pack").using(queue="a").enqueue(1).result(timeout=60) == 1
    first = Path("worker.log").read_text().splitlines()[0]
    assert all(word in first for word in ("sqlite:///shop.db", "queues a,b", "pool threads", f"taskmq {__version__}"))


def test_worker_survives_nohup_and_flushes_output(project: Path) -> None:
    """A worker started with SIGHUP ignored keeps running, and its handlers' output is flushed immediately."""
    with working(project, by=("nohup",)) as (app, process):
        assert process.stdout is not None
        app.ref("shop.pack").enqueue(1)
        assert process.stdout.readline() == "packed 1\n"
        process.send_signal(signal.SIGHUP)
        app.ref("shop.pack").enqueue(2)
        assert process.stdout.readline() == "packed 2\n"


def test_sentry_does_not_take_the_records_of_handlers_out_of_the_workers_log(project: Path) -> None:
    setup = "import sentry_sdk; sentry_sdk.init()"
    with working(project, "--log-format", "json", setup=setup) as (app, _):
        app.ref("shop.pack").enqueue(7).result(timeout=60)
    assert "packed 7" in [json.loads(line)["message"] for line in Path("worker.log").read_text().splitlines()]


def test_handler_of_one_logger_keeps_the_levels_and_other_warnings_get_the_workers_format(project: Path) -> None:
    setup = """
library, other = logging.getLogger("library"), logging.getLogger("other")
library.addHandler(logging.FileHandler("library.log"))
log_both = lambda logger: logger.info("quiet") or logger.warning("loud %s", "redis://:hunter22@db")
original_print = print
print = lambda *words: log_both(library) or log_both(other) or original_print(*words)
"""
    with working(project, "--log-format", "json", setup=setup) as (app, _):
        app.ref("shop.pack").enqueue(7).result(timeout=60)
    records = [json.loads(line) for line in Path("worker.log").read_text().splitlines()]
    assert [
        (record["logger"], record["message"]) for record in records if record["logger"] in ("library", "other")
    ] == [("other", "loud redis://:***@db")]
    assert Path("library.log").read_text() == "loud redis://:hunter22@db\n"
