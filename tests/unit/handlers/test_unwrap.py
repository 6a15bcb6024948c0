"""Decorated handlers accept the same arguments when enqueued as when called."""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from taskmq import App, ConfigError, InvalidArgument
from taskmq._handlers.signature import Signature
from taskmq.cli.importer.coercion import Cells


def with_session(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, session="s", **kwargs)

    return inner


def with_first(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function("s", *args, **kwargs)

    return inner


def injecting(**makers: Callable[[], Any]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def inner(*args: Any, **kwargs: Any) -> Any:
            kwargs |= {name: make() for name, make in makers.items()}
            return function(*args, **kwargs)

        return inner

    return decorate


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        print(function.__name__, args, kwargs.get("day"))  # noqa: T201
        return function(*args, **kwargs)

    return inner


def retried(function: Callable[..., Any]) -> Callable[..., Any]:
    """As tenacity does it."""

    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return run(function, *args, **kwargs)

    return inner


def measured(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return run(lambda: function(*args, **kwargs))

    return inner


def run(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


class Counted:
    """A decorator that is an object."""

    def __init__(self, function: Callable[..., Any]) -> None:
        functools.update_wrapper(self, function)
        self.count = 0

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self.count += 1
        return self.__wrapped__(*args, **kwargs)  # type: ignore[attr-defined]


class Opened(Counted):
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.__wrapped__(*args, **{"session": "s", **kwargs})  # type: ignore[attr-defined]


def save(day: date, session: str) -> tuple[date, str]:
    return day, session


def save_first(session: str, day: date) -> tuple[date, str]:
    return day, session


DAY = date(2026, 3, 1)


@pytest.mark.parametrize(
    ("function", "args", "kwargs"),
    [
        (with_session(save), (DAY,), {}),
        (logged(with_session(save)), (), {"day": DAY}),
        (with_session(logged(save)), (DAY,), {}),
        (injecting(session=lambda: "s")(save), (DAY,), {}),
        (mock.patch(f"{__name__}.DAY", new_callable=lambda: "s")(save), (DAY,), {}),
        (with_first(save_first), (), {"day": DAY}),
        (Opened(save), (DAY,), {}),
        (functools.partial(save, session="s"), (DAY,), {}),
    ],
    ids=[
        "by name",
        "below another",
        "above another",
        "by a dict",
        "mock.patch",
        "as the first",
        "an object",
        "partial",
    ],
)
def test_injected_arguments_can_be_omitted(function: Any, args: Any, kwargs: Any) -> None:
    signature = Signature("m.save", function)
    there_args, there_kwargs = signature.decode(*signature.encode(args, kwargs))
    assert function(*there_args, **there_kwargs) == function(*args, **kwargs) == (DAY, "s")


def test_only_json_data_can_shift_position() -> None:
    signature = Signature("m.save", with_first(save_first))
    assert signature.decode(*signature.encode(("text",), {})) == (["text"], {})
    for value in (DAY, 7):  # a number matches no parameter
        with pytest.raises(InvalidArgument, match="puts its own arguments first, pass it by name"):
            signature.encode((value,), {})


def test_shifted_argument_is_decoded_by_the_parameter_that_it_matches() -> None:
    def save_count(session: Counted, day: date, count: int) -> None: ...

    signature = Signature("m.save", with_first(save_count))
    assert signature.decode(*signature.encode((DAY.isoformat(), 7), {})) == ([DAY, 7], {})


@pytest.mark.parametrize(
    "function",
    [logged(save), retried(save), measured(save), Counted(save), functools.lru_cache(save), retried(logged(save))],
    ids=["log", "retry", "lambda", "object", "cache", "two"],
)
def test_decorated_handler_rejects_extra_arguments(function: Any) -> None:
    signature = Signature("m.save", function)
    for args, kwargs in (((DAY, "s", 1), {}), ((DAY, "s"), {"x": 1}), ((DAY,), {"day": DAY})):
        with pytest.raises(InvalidArgument, match="cannot be called this way"):
            signature.encode(args, kwargs)


def test_builtin_wrapper_supplies_no_arguments() -> None:
    with pytest.raises(InvalidArgument, match="missing a required argument: 'session'"):
        Signature("m.save", functools.lru_cache(save)).encode((DAY,), {})


@pytest.mark.parametrize("decorate", [lambda function: function, logged], ids=["outermost", "below another"])
def test_wrapper_with_named_parameters_decides(decorate: Any) -> None:
    @functools.wraps(save)
    def save_as(*, user: str) -> tuple[date, str]:
        return save(DAY, user)

    signature = Signature("m.save", decorate(save_as))
    assert signature.decode(*signature.encode((), {"user": "kim"})) == ([], {"user": "kim"})
    with pytest.raises(InvalidArgument, match="cannot be called this way"):
        signature.encode((), {"day": DAY})


def test_schedule_can_omit_injected_arguments() -> None:
    with App("memory://") as app:

        @app.every("1h")
        @injecting(session=lambda: "s", day=lambda: DAY)
        def nightly(day: date, session: str) -> None: ...

        assert list(app.declared)


def test_imported_file_can_omit_injected_arguments() -> None:

    @with_session
    def keep(day: date, at: Path, session: str) -> None: ...

    cells = Cells("m.keep", keep)
    cells.check(["day", "at"], "days.csv")
    assert cells.convert(2, {"day": "2026-03-01", "at": "a/b"}) == {"day": DAY, "at": Path("a/b")}
    with pytest.raises(ConfigError, match="missing a required argument: 'session'"):
        Cells("m.save", save).check(["day"], "days.csv")
