"""Spellings that users try first either work, or get an error that names the right one."""

from uuid import UUID

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from taskmq import App, InvalidArgument, Limit, Partition, Rate, Retry
from taskmq.testing import Sandbox

ACCOUNT = UUID("12345678-1234-5678-1234-567812345678")


def test_decorator_accepts_ordered_by(app: App) -> None:
    computed = app.task(name="a", ordered_by=lambda account: account)(lambda account: None)
    fixed = app.task(name="b", ordered_by="all")(lambda: None)
    handles = [computed.enqueue(42), computed.using(partition="x").enqueue(42), fixed.enqueue()]
    assert [handle.info().partition for handle in handles] == ["!42", "!42", "!all"]
    with pytest.raises(InvalidArgument, match="mutually exclusive"):
        app.task(name="c", ordered_by="a", partition="!b")(lambda: None)


@pytest.mark.parametrize("value", [42, ACCOUNT])
def test_integer_or_uuid_means_its_string(app: App, value: int | UUID) -> None:
    send = app.ref("h")
    first = send.using(key=value, partition=value, limit=Limit(value, 1)).enqueue()
    repeated = send.using(key=str(value), partition=Partition(str(value)), limit=Limit(str(value), 1)).enqueue()
    assert repeated.id == first.id
    assert [task.id for task in app.tasks(partition=value)] == [first.id]
    assert app.partition("default", value).info().waiting == 1
    assert send.using(ordered_by=value).enqueue().info().partition == f"!{value}"


@pytest.mark.parametrize("value", [True, 1.5, b"a"])
def test_other_types_are_not_converted_to_keys(app: App, value: object) -> None:
    for option in ("key", "partition", "ordered_by"):
        with pytest.raises(InvalidArgument, match="is not a string"):
            app.ref("h").using(**{option: value})


def test_rate_units_may_be_written_out() -> None:
    assert Rate.parse("5/minute") == Rate.parse("5/min") == Rate.parse("5/m")
    assert Rate.parse("100/day") == Rate.parse("100/d") == Rate.window(100, 86400)


def test_daily_rate_allows_no_more_starts_within_a_day(app: App) -> None:
    task = app.task(name="h", limit=Limit("api", rate="3/day"))(lambda: None)
    with Sandbox(app) as tasks:
        app.enqueue_many(task.message() for _ in range(4))
        assert (tasks.run("24h"), tasks.run("8h")) == (3, 1)


def test_task_id_may_have_dashes(app: App) -> None:
    handle = app.ref("h").enqueue()
    dashed = str(UUID(handle.id))
    assert app.get(dashed).id == app.handle(dashed.upper()).id == handle.id


def test_celery_names_get_advice(app: App) -> None:
    task = app.task(name="h")(lambda: None)
    mistakes = {
        r"task\.enqueue": lambda: task.delay(),
        r"task\.using\(…\)\.enqueue": lambda: task.apply_async(),
        r"handle\.result": lambda: task.enqueue().get(),
        r"using\(delay=": lambda: task.using(countdown=5),
        r"using\(run_after=": lambda: task.enqueue(eta=5),
        r"max_retries, use retry=Retry": lambda: app.task(name="g", max_retries=3)(lambda: None),
        "max_attempts includes the first": lambda: Retry(max_retries=3),
    }
    for advice, mistake in mistakes.items():
        with pytest.raises((AttributeError, TypeError, InvalidArgument), match=advice):
            mistake()
    assert not hasattr(task, "delay")


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)


def test_model_instance_as_argument_gets_advice(app: App) -> None:
    @app.task
    def annotated(user: User) -> None: ...

    for task, argument in ((annotated, User(id=1)), (app.ref("h"), [User(id=1)])):
        with pytest.raises(InvalidArgument, match="User is a database model: pass its primary key"):
            task.enqueue(argument)
