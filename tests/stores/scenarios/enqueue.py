"""Enqueueing: tasks are stored in order and delivered unchanged."""

from taskmq._model import envelope
from taskmq._model.durations import Moment
from taskmq._model.queue import Limit
from taskmq._stores.base import ENQUEUE_BATCH
from taskmq.state import TaskState
from tests.stores.scenarios.kit import SECOND, Kit, names


def enqueue_returns_a_receipt_for_each_message_in_order(kit: Kit) -> None:
    """``enqueue`` returns a receipt with the task id for each message, in order (base.py)."""
    receipts = kit.enqueue("A", "B", "C")
    assert [kit.name(receipt.id) for receipt in receipts] == ["A", "B", "C"]
    assert [receipt.duplicate for receipt in receipts] == [False, False, False]


def enqueue_makes_a_task_queued(kit: Kit) -> None:
    """A new task without delay is QUEUED, with no attempt and no epoch (§2)."""
    kit.enqueue("A")
    info = kit.info("A")
    assert (info.state, info.attempt, info.epoch) == (TaskState.QUEUED, 0, 0)
    assert (info.created_at, info.available_at) == (kit.now, kit.now)
    assert (info.started_at, info.finished_at, info.worker, info.lease_until) == (None, None, None, None)


def enqueue_of_nothing_is_harmless(kit: Kit) -> None:
    """An empty batch returns no receipts (base.py)."""
    assert kit.enqueue_all([]) == []


def enqueue_takes_a_full_batch_in_order(kit: Kit) -> None:
    """A batch of the maximum size is stored in order (settings.md, §4)."""
    task_names = names("T", ENQUEUE_BATCH)
    kit.enqueue(*task_names)
    assert kit.claim(ENQUEUE_BATCH) == task_names


def enqueue_numbers_tasks_in_order_of_acceptance(kit: Kit) -> None:
    """``seq`` is given at enqueue and grows over batches and queues (§4)."""
    kit.enqueue("A", "B", queue="one")
    kit.enqueue("C", queue="two")
    kit.enqueue_all([kit.message("D", "two"), kit.message("E", "one")])
    seqs = [kit.info(name).seq for name in "ABCDE"]
    assert seqs == sorted(set(seqs))


def enqueue_fills_several_queues_in_one_batch(kit: Kit) -> None:
    """A batch may go to several queues; each task is claimed from its own (§1)."""
    kit.enqueue_all([kit.message("A", "one"), kit.message("B", "two"), kit.message("C", "one")])
    assert kit.claim(9, "two") == ["B"]
    assert kit.claim(9, "one") == ["A", "C"]


def enqueue_keeps_queues_apart_by_their_very_names(kit: Kit) -> None:
    """Queues whose names differ in case only are two queues (§8, names)."""
    kit.enqueue("upper", queue="Mail")
    kit.enqueue("lower", queue="mail")
    assert kit.claim(9, "mail") == ["lower"]
    assert kit.claim(9, "Mail") == ["upper"]


def enqueue_takes_every_character_of_a_name(kit: Kit) -> None:
    """A name can have 128 characters from ``A-Za-z0-9_.:/-`` (§8)."""
    queue = "A-z.0_9:/" + "q" * 119
    handler = "h/" + "0" * 126
    kit.enqueue("A", queue=queue, handler=handler)
    assert kit.claim(1, queue) == ["A"]
    assert (kit.delivery("A").queue, kit.delivery("A").handler) == (queue, handler)


def enqueue_takes_braces_in_a_name(kit: Kit) -> None:
    """Names can contain braces, although a cluster may reject them (§8)."""
    kit.enqueue("A", queue="{mail}", handler="a{b}")
    assert kit.claim(1, "{mail}") == ["A"]
    assert (kit.delivery("A").queue, kit.delivery("A").handler) == ("{mail}", "a{b}")


def enqueue_takes_the_longest_codes_and_keys(kit: Kit) -> None:
    """255-byte partition codes and 512-byte keys are stored whole and compared up to the last byte (§8)."""
    code, key = "é" * 126 + "ab", "🙂" * 127 + "abc"
    assert (len(code.encode()), len(key.encode())) == (254, 511)
    for number, end in enumerate("xy"):
        kit.enqueue(f"T{number}", partition=code + end, key=key + end, limit=Limit(key + end, 1), args=[number])
    assert [info.code for info in kit.store.partitions("q")] == [code + "x", code + "y"]
    assert kit.claim(9) == ["T0", "T1"]
    assert (kit.delivery("T1").partition, kit.info("T1").key) == (code + "y", key + "y")
    assert [info.key for info in kit.store.limits()] == [key + "x", key + "y"]
    assert kit.enqueue("again", partition=code + "y", key=key + "y", limit=Limit(key + "y", 1), args=[1])[0].duplicate


def enqueue_shows_what_was_given(kit: Kit) -> None:
    """``get`` shows a task as it was enqueued (§1)."""
    kit.enqueue(
        "A",
        handler="mail.send",
        args=["Zażółć", 1, {"deep": [None, True]}],
        headers={"trace": "00-ab"},
        tags=("red", "blue"),
        priority=7,
        partition="tenant-7",
        key="order-1",
        max_attempts=9,
    )
    info = kit.info("A")
    assert (info.id, info.queue, info.handler) == (kit.id("A"), "q", "mail.send")
    assert (info.args, info.kwargs) == (["Zażółć", 1, {"deep": [None, True]}], {})
    assert (info.headers, sorted(info.tags)) == ({"trace": "00-ab"}, ["blue", "red"])
    assert (info.priority, info.partition, info.key, info.max_attempts) == (7, "tenant-7", "order-1", 9)


def enqueue_delivers_what_was_given(kit: Kit) -> None:
    """A delivery carries the message unchanged, byte for byte (§1)."""
    message = kit.message("A", priority=4, partition="!acct-42", max_attempts=5, expires=60, deadline=90, args=["é"])
    kit.enqueue_all([message])
    enqueued = kit.now
    kit.advance(1)
    kit.claim()
    delivery = kit.delivery("A")
    assert (delivery.id, delivery.queue, delivery.handler, delivery.body) == (
        message.id,
        "q",
        message.handler,
        message.body,
    )
    assert (delivery.priority, delivery.partition, delivery.ordered, delivery.max_attempts) == (4, "!acct-42", True, 5)
    assert (delivery.created_at, delivery.deadline_at) == (enqueued, enqueued + 90 * SECOND)
    assert delivery.expires_at == enqueued + 60 * SECOND


def enqueue_resolves_times_by_the_store_clock(kit: Kit) -> None:
    """Durations count from the store's current time, and absolute times are unchanged (§9)."""
    at = kit.now + 20 * SECOND
    kit.enqueue("relative", delay=10, deadline=30)
    kit.enqueue("absolute", run_after=Moment(at, relative=False))
    assert kit.info("relative").available_at == kit.now + 10 * SECOND
    assert kit.info("absolute").available_at == at


def enqueue_keeps_large_arguments(kit: Kit) -> None:
    """Arguments of 900 KiB come back whole (settings.md)."""
    text = "ż" * (450 * 1024)
    kit.enqueue("A", args=[text])
    kit.claim()
    assert envelope.decode(kit.delivery("A").body).args == envelope.decode(kit.message("B", args=[text]).body).args


def enqueue_keeps_any_text(kit: Kit) -> None:
    """Arguments may hold any text: emoji, quotes, escapes, a NUL (§1)."""
    args = ["😀 \"quoted\" 'single' \\ \n \x00 %s {} ; DROP TABLE"]
    kit.enqueue("A", args=args, headers={"h": args[0]}, tags=("ą,b", "😀"))
    info = kit.info("A")
    assert (info.args, info.headers, sorted(info.tags)) == (args, {"h": args[0]}, sorted(["ą,b", "😀"]))


def message_sizes_include_the_whole_body(kit: Kit) -> None:
    """Each message counts toward ``max_batch_bytes`` with at least the size of its body (base.py)."""
    messages = [kit.message("small"), kit.message("large", args=["x" * 1000])]
    small_size, large_size = kit.store.message_sizes(messages)
    assert small_size >= len(messages[0].body)
    assert large_size >= small_size + 1000
