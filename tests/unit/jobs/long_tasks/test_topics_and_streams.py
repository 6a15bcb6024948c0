"""Topics, and the stream of events."""

import asyncio
import threading

import pytest

from taskmq import InvalidArgument, MessageConflict, TaskFinished, TaskNotFound, TaskState, current
from taskmq._jobs.long_tasks import streams
from taskmq._model.ids import new_id
from taskmq.testing import Sandbox
from tests.support.signals import TIMEOUT


def test_topic_delivers_each_post_once_in_order_and_survives_a_timeout(app):
    @app.task
    def chat():
        heard = []
        for turn in range(4):
            try:
                heard.append(current().receive(f"turn-{turn}", topic="chat", timeout="1h"))
            except TimeoutError:
                heard.append("silence")
        return heard

    with Sandbox(app) as tasks:
        handle = chat.enqueue()
        for _ in range(2):
            handle.post("chat", "hello", key=1)
        with pytest.raises(MessageConflict, match="new key"):
            handle.post("chat", "other", key=1)
        tasks.run("90m")
        assert handle.status().waiting_for == ["turn-2"]
        for _ in range(2):
            handle.post("chat", "again")
        assert handle.result() == ["hello", "silence", "again", "again"]
        handle.post("chat", "hello", key=1)
        with pytest.raises(TaskFinished):
            handle.post("chat", "late")


def test_message_that_cannot_be_read_is_rejected(app):
    chat = app.task(name="chat")(lambda: current().receive("turn", topic="chat"))
    index = app.batch(name="index", size=2)(lambda items: None)
    with Sandbox(app) as tasks:
        handle = chat.enqueue()
        tasks.run()
        with pytest.raises(InvalidArgument, match="post to that topic"):
            handle.send("turn", 1)
        with pytest.raises(InvalidArgument, match="is a batch handler"):
            index.enqueue(1).send("approval")


def test_concurrent_receives_take_different_messages(app):
    @app.task
    async def handler():
        return await asyncio.gather(*(current().areceive(name, topic="t") for name in "abc"))

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        handle.post("t", 1)
        handle.post("t", 2)
        tasks.run()
        handle.post("t", 3)
        assert sorted(handle.result()) == [1, 2, 3]  # concurrent calls share the messages in no particular order


@pytest.mark.parametrize("replay", [False, True])
def test_resumed_run_does_not_repeat_events(app, replay):
    @app.task
    def handler():
        task = current()
        task.emit(f"start in epoch {task.epoch}")
        task.checkpoint("a", task.emit, "inside")
        task.emit("between")
        task.sleep("first", "1h")
        for row in range(task.cursor("rows", 0), 3):
            task.emit("row")
            task.advance("rows", row + 1)
        task.emit("rows done")
        task.sleep("second", "1h")
        task.emit("end")

    with Sandbox(app, replay=replay) as tasks:
        handle = handler.enqueue()
        tasks.run("2h")
        expected = ["start in epoch 1", "inside", "between", "row", "row", "row", "rows done", "end"]
        assert [(event.offset, event.value) for event in handle.events()] == list(enumerate(expected, 1))
        assert [event.value for event in handle.events(after=6)] == expected[6:]


@pytest.mark.parametrize("replay", [False, True])
def test_move_of_a_later_cursor_repeats_no_event(app, replay):
    @app.task
    def export():
        task = current()
        for table in ("users", "orders"):
            for row in range(task.cursor(table, 0), 2):
                task.advance(table, row + 1)
            task.emit(f"{table} done")
        task.sleep("pause", "1h")

    with Sandbox(app, replay=replay) as tasks:
        handle = export.enqueue()
        tasks.run("2h")
        assert [event.value for event in handle.events()] == ["users done", "orders done"]


@pytest.mark.parametrize("failing_page", range(4))
def test_nested_cursors_neither_repeat_nor_lose_equal_events(app, failing_page):
    row_counts, failures = [2, 0, 0, 2], {(failing_page, 0), (3, 1)}

    def fail_once(page, row):
        if (page, row) in failures:
            failures.remove((page, row))
            raise OSError

    @app.task
    def export():
        task = current()
        for page in range(task.cursor("page", 0), len(row_counts)):
            fail_once(page, 0)
            task.emit("page")
            for row in range(task.cursor("row", 0), row_counts[page]):
                fail_once(page, row)
                task.emit("row")
                task.advance("row", row + 1)
            task.advance("row", 0)
            task.emit("done")
            task.advance("page", page + 1)

    with Sandbox(app) as tasks:
        handle = export.enqueue()
        tasks.run("1h", raise_errors=False)
        expected = [value for count in row_counts for value in ["page", *["row"] * count, "done"]]
        assert [event.value for event in handle.events()] == expected


def test_cursor_that_returns_to_a_position_emits_an_equal_event_again(app):
    @app.task
    def export():
        task = current()
        task.cursor("row", 0)
        for page in range(task.cursor("page", 0), 3):
            task.advance("row", 1)
            task.advance("row", 0)
            task.emit("done")
            task.advance("page", page + 1)
            task.sleep(f"pause-{page}", "1m")

    with Sandbox(app) as tasks:
        handle = export.enqueue()
        tasks.run("1h")
        assert [event.value for event in handle.events()] == ["done"] * 3


def test_sandbox_yields_the_events_of_a_task_that_then_waits(app):
    handler = app.task(name="handler")(lambda: [current().emit("asking"), current().receive("approval")])
    with Sandbox(app):
        events = handler.enqueue().events()
        assert next(events).value == "asking"
        with pytest.raises(TimeoutError, match="cannot finish yet"):
            next(events)


def test_events_of_an_unfinished_step_are_repeated_under_a_new_attempt(app):
    def generate(turn):
        current().emit(turn)
        if current().epoch == turn:
            raise OSError("cut off")

    @app.task
    def handler():
        for turn in (1, 2):
            current().checkpoint(f"turn-{turn}", generate, turn)

    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        tasks.run("1h", raise_errors=False)
        assert [(event.attempt, event.value) for event in handle.events()] == [(1, 1), (2, 1), (2, 2), (3, 2)]


def test_reader_gets_events_while_the_task_runs_and_writes_are_batched(app, monkeypatch):
    seen, writes, save = threading.Event(), [], app.store.save_checkpoints
    monkeypatch.setattr(app.store, "save_checkpoints", lambda *args: writes.append(1) or save(*args))

    @app.task
    async def handler():
        current().emit("first")
        await asyncio.to_thread(seen.wait, TIMEOUT)
        for number in range(1000):
            await current().aemit(number)

    async def read():
        values = []
        async for event in handle.aevents():
            values.append(event.value)
            seen.set()
        return values

    handle = handler.enqueue()
    with app.worker():
        assert asyncio.run(read()) == ["first", *range(1000)]
    assert len(writes) < 100


@pytest.mark.parametrize(
    ("value", "message"), [(1, "stream is full"), ("x" * 70_000, "65,536"), (object(), "cannot be stored")]
)
def test_bad_event_fails_the_task_once_and_keeps_the_stream(app, monkeypatch, value, message):
    monkeypatch.setattr(streams, "MAX_EVENTS", 1)
    handler = app.task(name="handler")(lambda: [current().emit(0), current().emit(value)])
    with Sandbox(app) as tasks:
        handle = handler.enqueue()
        with pytest.raises(InvalidArgument, match=message):
            tasks.run()
        assert (handle.state(), [event.value for event in handle.events()]) == (TaskState.FAILED, [0])
        with pytest.raises(TaskNotFound):
            next(app.handle(new_id()).events())


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_retry_repeats_no_event_from_before_a_message_that_had_arrived(app, is_coroutine):
    def finish():
        current().emit("answered")
        if current().attempt == 1:
            raise OSError

    def ask():
        current().emit("asking")
        current().receive("answer")
        finish()

    async def aask():
        current().emit("asking")
        await current().areceive("answer")
        finish()

    task = app.task(name="ask")(aask if is_coroutine else ask)
    with Sandbox(app) as sandbox:
        handle = task.enqueue()
        handle.send("answer")
        sandbox.run("1h", raise_errors=False)
        assert [event.value for event in handle.events()] == ["asking", "answered", "answered"]
