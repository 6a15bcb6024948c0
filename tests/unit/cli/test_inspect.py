"""``taskmq status``, ``task`` and ``dead``: inspecting and controlling a store."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from taskmq._stores.base import Claim, Settle, Settlement, WorkerInfo
from taskmq.outcome import Ack
from tests.unit.cli.project import URL, Taskmq, kill, opened, tasks

MISSING_ID = "0" * 32
IN_SHOP = ("--url", URL)


@pytest.fixture
def enqueue(taskmq: Taskmq, shop: Path) -> Any:
    """Enqueue a task of shop.note by the command line and return its id."""

    def enqueue(text: str = "t", *options: str) -> str:
        return taskmq("enqueue", "shop.note", "--app", "shop", "--args", f'["{text}"]', *options).out.strip()

    return enqueue


def run_one(queue: str = "default") -> str:
    """Claim the next task and leave it running."""
    with opened() as store:
        (delivery,) = store.claim(Claim(queues=[queue], limit=1, worker="w1")).deliveries
        return delivery.id


# ── status ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_status_counts_by_state(taskmq: Taskmq, enqueue: Any) -> None:
    enqueue()
    kill()
    for options in ((), (), ("--delay", "1h"), ("--queue", "other")):
        enqueue("t", *options)
    run_one()
    queues, workers = taskmq("status", *IN_SHOP).out.split("\n\n")
    header, *rows = (line.split("\t") for line in queues.splitlines())
    assert header == [
        "queue",
        "ready",
        "scheduled",
        "running",
        "retrying",
        "failed",
        "oldest",
        "weight",
        "order",
        "state",
    ]
    assert [row[:6] for row in rows] == [["default", "1", "1", "1", "0", "1"], ["other", "1", "0", "0", "0", "0"]]
    assert [row[7:] for row in rows] == [["1", "strict", "open"]] * 2
    assert workers.splitlines() == ["worker\thost\tpid\tpool\tslots\trunning\theld\tseen\tqueues"]


def test_status_by_priority(taskmq: Taskmq, enqueue: Any) -> None:
    for priority in ("9", "9", "3"):
        enqueue("t", "--priority", priority)
    ran = taskmq("status", *IN_SHOP, "--by-priority")
    assert ran.lines[0].split("\t") == ["queue", "ready", *(f"p{n}" for n in range(9, -1, -1))]
    assert ran.lines[1].split("\t") == ["default", "3", "2", "0", "0", "0", "0", "0", "1", "0", "0", "0"]


def test_status_shows_workers(taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq._utils.clock.SystemClock.now", lambda _: 10**15)  # the store's time, in 2001
    worker = WorkerInfo(
        id="w1", host="h", pid=7, queues=("a", "b"), pool="threads", concurrency=4, version="0", started_at=0, running=2
    )
    with opened() as store:
        store.heartbeat(worker, 60_000_000)
    *columns, seen, queues = taskmq("status", *IN_SHOP).lines[-1].split("\t")
    assert columns == ["w1", "h", "7", "threads", "4", "2", "0"]
    assert (seen[0], seen.endswith(" ago"), queues) == ("0", True, "a,b")


def test_status_as_json(taskmq: Taskmq, enqueue: Any) -> None:
    enqueue("t", "--priority", "4")
    (status,) = taskmq("status", *IN_SHOP, "--json").json
    (queue,) = status["queues"]
    assert (queue["name"], queue["ready"], queue["paused"], queue["by_priority"]) == ("default", 1, False, {"4": 1})
    assert queue["oldest_ready_seconds"] >= 0
    assert status["workers"] == []


def test_status_watch_refreshes_until_interrupted(taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 3:
            raise KeyboardInterrupt

    # Replace the command's reference to the module, because other threads of this process call time.sleep too.
    monkeypatch.setattr("taskmq.cli.status.time", SimpleNamespace(sleep=pause))
    taskmq("queue", "pause", "q", *IN_SHOP)
    ran = taskmq("status", *IN_SHOP, "--watch", "--interval", "0.5", "--json")
    assert (ran.code, pauses, len(ran.json)) == (130, [0.5] * 3, 3)
    pauses.clear()
    assert taskmq("status", *IN_SHOP, "--watch").code == 130
    assert pauses == [2.0] * 3


# ── task ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_task_list_is_newest_first(taskmq: Taskmq, enqueue: Any) -> None:
    ids = [enqueue(text) for text in "abc"]
    assert [row[0] for row in taskmq("task", "list", *IN_SHOP).table] == ids[::-1]
    assert [row[0] for row in taskmq("task", "list", *IN_SHOP, "--limit", "2").table] == [ids[2], ids[1]]


def test_task_list_reads_several_pages(taskmq: Taskmq, shop: Path) -> None:
    Path("n.csv").write_text("text\n" + "".join(f"{n}\n" for n in range(250)))
    taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv")
    assert len(taskmq("task", "list", *IN_SHOP, "--limit", "230").table) == 230
    assert len(taskmq("task", "list", *IN_SHOP, "--limit", "999", "--json").json) == 250


@pytest.mark.parametrize(
    ("conditions", "expected_arguments"),
    [
        (("--queue", "other"), ["b"]),
        (("--state", "scheduled"), ["c"]),
        (("--state", "QUEUED", "--state", "SCHEDULED"), ["d", "c", "b", "a"]),
        (("--handler", "shop.note"), ["d", "c", "b", "a"]),
        (("--handler", "shop.send"), []),
        (("--partition", "!p"), ["d"]),
        (("--queue", "default", "--state", "QUEUED"), ["d", "a"]),
    ],
)
def test_task_list_takes_conditions(
    taskmq: Taskmq, enqueue: Any, conditions: tuple[str, ...], expected_arguments: list[str]
) -> None:
    enqueued = {"a": (), "b": ("--queue", "other"), "c": ("--delay", "1h"), "d": ("--partition", "!p")}
    for text, options in enqueued.items():
        enqueue(text, *options)
    listed = taskmq("task", "list", *IN_SHOP, "--json", *conditions).json
    assert [task["args"][0] for task in listed] == expected_arguments


def test_task_show_prints_details_and_attempts(taskmq: Taskmq, enqueue: Any) -> None:
    task_id = enqueue("hello", "--priority", "5", "--key", "k")
    kill()
    ran = taskmq("task", "show", task_id, *IN_SHOP)
    fields = dict(line.split(None, 1) for line in ran.out.split("\n\n")[0].splitlines())
    assert ran.code == 0
    assert (fields["id"], fields["state"], fields["priority"], fields["key"]) == (task_id, "FAILED", "5", "k")
    assert (fields["args"], fields["reason"]) == ('["hello"]', "failed")
    assert "ValueError: no such address" in ran.out
    assert fields["created_at"].endswith("Z")


def test_task_show_as_json(taskmq: Taskmq, enqueue: Any) -> None:
    task_id = enqueue()
    (task,) = taskmq("task", "show", task_id, *IN_SHOP, "--json").json
    assert (task["id"], task["state"], task["args"], task["finished_at"]) == (task_id, "QUEUED", ["t"], None)
    assert len(task["created_at"]) == len("2026-11-29T21:47:15.123456Z")


def test_task_cancel(taskmq: Taskmq, enqueue: Any) -> None:
    running, waiting = enqueue("a"), enqueue("b")
    run_one()
    ran = taskmq("task", "cancel", waiting, running, *IN_SHOP)
    assert ran.code == 0
    assert ran.lines == [f"{waiting} cancelled", f"{running} is running: its worker has been asked to stop it"]
    assert [task.state for task in tasks()] == ["RUNNING", "CANCELLED"]


def test_cancel_fails_for_missing_or_finished_task(taskmq: Taskmq, enqueue: Any) -> None:
    done = enqueue()
    with opened() as store:
        (delivery,) = store.claim(Claim(queues=["default"], limit=1, worker="w1")).deliveries
        store.settle(Settle(items=[Settlement(delivery, Ack())]))
    ended = taskmq("task", "cancel", done, *IN_SHOP)
    assert (ended.code, ended.err) == (1, f"{done} had already ended: SUCCEEDED\n")
    assert taskmq("task", "cancel", done, MISSING_ID, *IN_SHOP).code == 3


def test_task_retry_queues_a_failed_task_again(taskmq: Taskmq, enqueue: Any) -> None:
    failed, waiting = enqueue("a"), enqueue("b", "--queue", "other")
    kill()
    ran = taskmq("task", "retry", failed, waiting, MISSING_ID, *IN_SHOP)
    assert ran.code == 3
    assert ran.lines == [f"{failed} queued again in default"]
    assert f"{waiting} is not a failed task: QUEUED" in ran.err
    assert f"{MISSING_ID} not found" in ran.err
    assert [task.state for task in tasks()] == ["QUEUED", "QUEUED"]


def test_outcomes_as_json(taskmq: Taskmq, enqueue: Any) -> None:
    task_id = enqueue()
    ran = taskmq("task", "cancel", task_id, MISSING_ID, *IN_SHOP, "--json")
    assert [(row["id"], row["ok"]) for row in ran.json] == [(task_id, True), (MISSING_ID, False)]
    assert (ran.code, ran.err) == (3, "")


# ── dead ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_dead_list_shows_only_the_dead_and_why(taskmq: Taskmq, enqueue: Any) -> None:
    dead = enqueue("a")
    kill(reason="max_attempts")
    enqueue("b")
    (row,) = taskmq("failed", "list", *IN_SHOP).table
    assert (row[0], row[6], row[7]) == (dead, "max_attempts", "ValueError: no such address")
    assert [task["id"] for task in taskmq("failed", "list", *IN_SHOP, "--json").json] == [dead]
    assert not taskmq("failed", "list", *IN_SHOP, "--queue", "other").table


def test_dead_show_accepts_only_dead_letters(taskmq: Taskmq, enqueue: Any) -> None:
    dead = enqueue("a")
    kill()
    waiting = enqueue("b")
    assert "no such address" in taskmq("failed", "show", dead, *IN_SHOP).out
    assert taskmq("failed", "show", dead, *IN_SHOP, "--json").json[0]["id"] == dead
    other = taskmq("failed", "show", waiting, *IN_SHOP)
    assert (other.code, other.out) == (1, "")
    assert "is not a failed task: QUEUED" in other.err


def test_dead_replay_of_ids_may_name_another_queue(taskmq: Taskmq, enqueue: Any) -> None:
    first_id, two = enqueue("a"), enqueue("b")
    kill()
    ran = taskmq("failed", "retry", first_id, "--to", "other", *IN_SHOP)
    assert (ran.code, ran.lines) == (0, [f"{first_id} queued again in other"])
    assert {task.id: (task.queue, task.state) for task in tasks()} == {
        first_id: ("other", "QUEUED"),
        two: ("default", "FAILED"),
    }


@pytest.mark.parametrize(("command", "counted"), [("retry", "replayed"), ("delete", "purged")])
def test_dead_all_takes_filters(taskmq: Taskmq, enqueue: Any, command: str, counted: str) -> None:
    Path("n.csv").write_text("text\n" + "".join(f"{n}\n" for n in range(130)))
    taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv")
    enqueue("t", "--queue", "other")
    while kill() or kill("other"):
        pass
    yes = ("--yes",) if command == "delete" else ()
    arguments = ("failed", command, "--all", *yes, *IN_SHOP, "--json")
    assert taskmq(*arguments, "--queue", "default").json == [{counted: 130}]
    assert taskmq(*arguments, "--handler", "shop.send").json == [{counted: 0}]
    assert taskmq(*arguments).json == [{counted: 1}]
    assert not taskmq("failed", "list", *IN_SHOP).table


def test_dead_purge_rejects_tasks_in_other_states(taskmq: Taskmq, enqueue: Any) -> None:
    dead = enqueue("a")
    kill()
    waiting = enqueue("b")
    ran = taskmq("failed", "delete", dead, waiting, MISSING_ID, *IN_SHOP)
    assert (ran.code, ran.lines) == (3, [f"{dead} deleted"])
    assert [task.id for task in tasks()] == [waiting]


@pytest.mark.parametrize(("confirmation", "code", "remaining_count"), [("y\n", 0, 0), ("n\n", 1, 1), ("", 1, 1)])
def test_dead_purge_all_requires_confirmation(
    taskmq: Taskmq, enqueue: Any, confirmation: str, code: int, remaining_count: int
) -> None:
    enqueue()
    kill()
    assert taskmq("failed", "delete", "--all", *IN_SHOP, stdin=confirmation).code == code
    assert len(tasks()) == remaining_count


# ── faults ───────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("code", "arguments", "expected_error"),
    [
        (2, ("task", "list", "--state", "gone", *IN_SHOP), "'gone' is not one of"),
        (2, ("task", "list", "--limit", "0", *IN_SHOP), "0 is not in the range"),
        (2, ("task", "list", "--queue", "a b", *IN_SHOP), "queue 'a b'"),
        (2, ("task", "show", *IN_SHOP), "Missing argument 'ID'"),
        (2, ("task", "cancel", *IN_SHOP), "Missing argument"),
        (2, ("task", "nothing"), "No such command 'nothing'"),
        (2, ("failed", "retry", *IN_SHOP), "or --all"),
        (2, ("failed", "delete", MISSING_ID, "--all", *IN_SHOP), "or --all"),
        (2, ("failed", "retry", MISSING_ID, "--queue", "q", *IN_SHOP), "cannot be used with ids"),
        (3, ("task", "show", MISSING_ID, *IN_SHOP), f"no task {MISSING_ID}"),
        (3, ("failed", "show", MISSING_ID, *IN_SHOP), f"no task {MISSING_ID}"),
    ],
)
def test_invalid_argument_prints_one_line_error(
    taskmq: Taskmq, shop: Path, code: int, arguments: tuple[str, ...], expected_error: str
) -> None:
    ran = taskmq(*arguments)
    assert (ran.code, ran.out) == (code, "")
    assert expected_error in ran.err
    assert ran.err.count("\n") == 1
