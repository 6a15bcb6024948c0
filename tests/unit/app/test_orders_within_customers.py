"""``partition`` together with ``ordered_by``, as applications use them. The conformance suite tests the stores."""

import pytest

from taskmq import App, Dead, Debounce, InvalidArgument, Partition, QueueConfig, TaskState, current
from taskmq._model.message import Message
from taskmq.testing import Sandbox


def codes(message: Message) -> tuple[str | None, ...]:
    return tuple(partition and partition.code for partition in (message.partition, message.customer))


@pytest.mark.parametrize("is_computed", [False, True])
@pytest.mark.parametrize(
    ("declared", "passed", "expected"),
    [
        ({"partition": "shop", "ordered_by": "x"}, {}, ("!x", "shop")),
        ({"ordered_by": "x"}, {"partition": "shop"}, ("!x", "shop")),
        ({"partition": "shop"}, {"ordered_by": "x"}, ("!x", "shop")),
        ({}, {"partition": "shop", "ordered_by": "x"}, ("!x", "shop")),
        ({"partition": "shop", "ordered_by": "x"}, {"partition": "other"}, ("!x", "other")),
        ({"partition": "shop", "ordered_by": "x"}, {"ordered_by": "y"}, ("!y", "shop")),
        ({"partition": "shop", "ordered_by": "x"}, {"partition": None}, ("!x", None)),
        ({"partition": "shop", "ordered_by": "x"}, {"ordered_by": None}, ("shop", None)),
        ({"ordered_by": "x"}, {"ordered_by": None, "partition": "shop"}, ("shop", None)),
        ({"ordered_by": "x"}, {"partition": None}, ("!x", None)),
        ({"ordered_by": "x"}, {"partition": "!y"}, ("!y", None)),
        ({"partition": "shop"}, {"partition": "!y"}, ("!y", None)),
        ({"partition": "!x"}, {"ordered_by": "y"}, ("!y", None)),
    ],
)
def test_each_option_replaces_only_itself(declared: dict, passed: dict, expected: tuple, is_computed: bool) -> None:
    options = {name: (lambda value=value: value) if is_computed else value for name, value in declared.items()}
    task = App("memory://").task(name="task", **options)(lambda: None)
    assert codes(task.using(**passed).message()) == expected
    assert codes(task.using(**passed).using(priority=1).message()) == expected


def test_batch_handler_rejects_both_options() -> None:
    def store_events(events: list[int]) -> None: ...

    task = App("memory://").batch(size=10, ordered_by="x")(store_events)
    with pytest.raises(InvalidArgument, match="either partition or ordered_by"):
        task.using(partition="shop")


@pytest.mark.parametrize("kept", [{"partition": "shop"}, {"ordered_by": "x"}])
def test_key_matches_a_task_that_has_only_one_of_the_options(kept: dict) -> None:
    task = App("memory://").ref("task", key="event-1")
    first = task.using(**kept).enqueue()
    assert task.using(partition="shop", ordered_by="x").enqueue().id == first.id


def test_steps_and_children_inherit_the_customer() -> None:
    app = App("memory://")
    plain = app.task(name="plain")(lambda: None)
    ordered = app.task(name="ordered", ordered_by="other")(lambda: None)

    @app.task(partition=Partition("shop", weight=3), ordered_by="x")
    def parent() -> list:
        current().spawn("child", plain.message())
        return [ordered.step()]

    with Sandbox(app) as sandbox:
        parent.enqueue()
        sandbox.run("1m")
        places = {task.handler: (task.partition, task.customer) for task in app.tasks(partition="shop")}
    assert places == {parent.name: ("!x", "shop"), "plain": ("shop", None), "ordered": ("!other", "shop")}


def test_own_order_does_not_replace_the_inherited_customer(app: App) -> None:
    ordered = app.task(name="ordered", ordered_by=lambda order: order)(lambda order: None)
    batch = app.batch(name="batch", size=5, ordered_by="items")(lambda items: None)

    @app.task(partition="shop")
    def parent() -> list:
        current().spawn("child", ordered.message("child"))
        return [ordered.step("returned"), batch.using(partition=None).step(1)]

    with Sandbox(app) as sandbox:
        parent.enqueue()
        app.start(ordered.step("started"), partition="shop")
        sandbox.run("1m")
        customers = {task.partition: task.customer for task in app.tasks() if task.partition != "shop"}
    assert customers == {"!child": "shop", "!returned": "shop", "!started": "shop", "!items": None}


@pytest.mark.parametrize("order", [None, "ledger"])
@pytest.mark.parametrize("named_by", ["handler", "call"])
def test_partition_none_stops_the_inheritance_by_every_route(app: App, named_by: str, order: str | None) -> None:
    declared = app.task(name="book", ordered_by=order, **({"partition": None} if named_by == "handler" else {}))
    handler = declared(lambda route: None)
    book = handler if named_by == "handler" else handler.using(partition=None)

    @app.task(partition="acme")
    def sell() -> list:
        book.enqueue("call")
        handler.using(partition="bolt").enqueue("named")
        current().result(current().spawn("child", book.message("child")))
        return [book.step("step")]

    with Sandbox(app) as sandbox:
        sell.enqueue()
        sandbox.run("1m")
        customers = {task.args[0]: task.customer if order else task.partition for task in app.tasks(handler="book")}
    assert customers == {"call": None, "named": "bolt", "child": None, "step": None}


@pytest.mark.parametrize("options", [{"debounce": Debounce("7", wait="1s")}, {"key": "7", "key_until": "started"}])
def test_call_that_only_saves_work_never_inherits_its_customer(app: App, options: dict) -> None:
    index = app.task(name="index", **options)(lambda: None)
    shared = app.task(name="shared", queue="shared", partition=None, **options)(lambda: None)
    computed = app.task(name="computed", queue="computed", partition=lambda name: name, **options)(lambda name: None)

    @app.task(queue="imports", partition="acme")
    def import_documents() -> None:
        with pytest.raises(InvalidArgument, match="cannot inherit the customer 'acme'"):
            index.enqueue()
        enqueue_all()

    def enqueue_all() -> None:
        index.using(partition="acme", priority=0).enqueue()
        shared.enqueue()
        computed.enqueue(None)
        computed.enqueue("bolt")

    with Sandbox(app) as sandbox:
        import_documents.using(priority=9).enqueue()
        for queue in ("default", "shared", "computed"):
            app.queue(queue).pause()
        enqueue_all()  # as in a web request
        sandbox.run("100ms")
        assert len(list(app.tasks(state="SUCCEEDED"))) == 1
        assert sorted(task.handler for task in app.tasks() if task.queue != "imports") == [
            "computed",
            "computed",
            "index",
            "shared",
        ]


def test_purging_a_customer_cancels_its_orders_and_clears_their_holds() -> None:
    app = App("memory://", queues={"default": QueueConfig(on_dead="hold")})

    @app.task(partition="shop", ordered_by="x")
    def apply() -> None:
        raise Dead("rejected")

    with Sandbox(app) as sandbox:
        handles = app.enqueue_many(apply.message() for _ in range(3))
        sandbox.run("1s", raise_errors=False)
        assert app.partition("default", "shop").purge() == 2
        assert [handle.state() for handle in handles] == [TaskState.FAILED, TaskState.CANCELLED, TaskState.CANCELLED]
        assert app.partition("default", "!x").info() is None
        assert app.tasks(partition="shop").purge_all() == 3


def test_why_names_the_customer_s_pause() -> None:
    app = App("memory://")
    head, behind = app.enqueue_many(app.ref("task", partition="shop", ordered_by="x").message() for _ in range(2))
    app.partition("default", "shop").pause()
    for handle in (head, behind):
        assert "its customer shop is paused" in app.why(handle.id)


def test_step_that_removes_its_handlers_key_keeps_the_order():
    with App("memory://") as app:

        @app.task(key=lambda order: f"ship:{order}", ordered_by=lambda order: f"order-{order}")
        def ship(order): ...

        workflow = app.start([ship.using(key=None).step(7)])
        assert [step.partition for step in workflow.steps()] == ["!order-7"]


def test_error_names_the_longest_name_of_an_order(app):
    app.ref("task").using(partition="c" * 255, ordered_by="o" * 254).enqueue()
    with pytest.raises(InvalidArgument, match=r"ordered_by .*254"):
        app.ref("task").using(ordered_by="o" * 255)
