"""Options that are functions of a task's arguments."""

from __future__ import annotations

from datetime import date
from typing import Any

import pytest

from taskmq import App, InvalidArgument, Limit, Partition
from taskmq._model.message import Message


def bill(account: int, day: date = date(2026, 3, 1), *, copies: int = 1) -> int:
    return account


def test_options_are_derived_from_handler_arguments(app: App) -> None:
    task = app.task(
        name="bill",
        limit=lambda account, **_: Limit(f"account:{account}", 2),
        partition=lambda account, day: f"!{account}/{day.year + 1}",
        key=lambda **all_of_it: " ".join(f"{name}={value}" for name, value in all_of_it.items()),
        key_until="finished",
    )(bill)
    for message in (task.message(7), task.message(account=7), task.message(7, "2026-03-01", copies=1)):  # type: ignore[arg-type]
        assert (message.limit, message.partition) == (Limit("account:7", 2), Partition("!7/2027"))
        assert (message.key, message.key_until) == ("account=7 day=2026-03-01 copies=1", "finished")
    repeated_handles = [task.enqueue(7), task.enqueue(7)]
    assert [handle.duplicate for handle in repeated_handles] == [False, True]


def test_using_overrides_decorator_options(app: App) -> None:
    task = app.task(limit=lambda account: Limit("a", 1), partition=lambda account: "p", key=lambda account: "k")(bill)
    message = task.using(limit=None, ordered_by="x").using(key_ttl=60).message(7)
    assert (message.limit, message.partition, message.key, message.key_ttl) == (None, Partition("!x"), "k", 60_000_000)


def test_derived_options_accept_constants(app: App) -> None:
    message = app.task(limit=Limit("api", 5), partition="!all", key="one", key_ttl="1m")(bill).message(7)
    assert (message.limit, message.partition, message.key) == (Limit("api", 5), Partition("!all"), "one")


@pytest.mark.parametrize(
    ("options", "match"),
    [
        (
            {"limit": lambda acount: None},
            "limit of bill takes acount, which is not a parameter .* account, day, copies",
        ),
        ({"key": lambda *args: "k"}, r"key of bill gets its arguments by name, so it cannot have the parameter \*args"),
        ({"partition": 7.5}, "partition code 7.5"),
        ({"limit": 2}, "Limit"),
        ({"key_until": "finished"}, "key_until needs key"),
    ],
)
def test_invalid_option_function_fails_at_registration(app: App, options: Any, match: str) -> None:
    with pytest.raises(InvalidArgument, match=match):
        app.task(name="bill", **options)(bill)


def test_derived_values_are_validated(app: App) -> None:
    wrong = app.task(name="wrong", limit=lambda account: account)(bill)
    with pytest.raises(InvalidArgument, match="limit of wrong: limit 7 is not a Limit"):
        wrong.enqueue(7)
    broken = app.task(name="broken", key=lambda day: day.nothing)(bill)
    with pytest.raises(InvalidArgument, match="key of broken cannot be computed from these arguments: AttributeError"):
        broken.enqueue(7)
    assert list(app.tasks()) == []


def test_steps_derive_options_from_known_arguments(app: App) -> None:
    task = app.task(name="bill", limit=lambda account: Limit(f"a{account}", 1), key=lambda account: "k")(bill)
    task = task.using(key=None)
    first = task.step(7)
    app.start(task.step(8, copies=first))
    steps = list(app.tasks(handler="bill"))
    assert [(info.limit, info.key) for info in steps] == [(Limit("a8", 1), None), (Limit("a7", 1), None)]
    with pytest.raises(InvalidArgument, match=r"limit of bill .* 'account'; set it with using\(limit=…\)"):
        task.step(task.step(9))


def test_schedules_derive_options_except_key(app: App) -> None:
    """Each tick creates a separate task, whatever key its handler computes."""

    @app.every("1h")
    @app.task(name="tidy", limit=lambda keep: Limit(f"keep{keep}", 1), key="tidy")
    def tidy(keep: int = 3) -> None: ...

    app.schedule("by-hand", tidy.message(4), every="1h")
    messages: list[Message] = [app.declared["tidy"]().task, app.schedule("by-hand").info().version.definition.task]
    assert [(message.limit, message.key) for message in messages] == [
        (Limit("keep3", 1), None),
        (Limit("keep4", 1), None),
    ]
