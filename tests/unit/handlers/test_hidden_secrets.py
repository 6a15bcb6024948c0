"""A decorator without ``functools.wraps`` cannot turn an encrypted value into plaintext."""

import functools
from typing import Annotated, Any

import pytest

from taskmq import App, Encrypted, InvalidArgument

KEY = "a" * 43 + "="


def write_letter(diagnosis: Annotated[str, Encrypted] = "unknown") -> int:
    return len(diagnosis)


def read_record() -> Annotated[str, Encrypted]:
    return "a cold"


def logged(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


def typed(function):
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def named(function):
    return lambda diagnosis: function(diagnosis)


def wrapped(function):
    return functools.wraps(function)(logged(function))


class Counted:
    def __init__(self, function):
        self.function = function

    def __call__(self, *args, **kwargs):
        return self.function(*args, **kwargs)


@pytest.mark.parametrize(
    "decorators", [[logged], [typed], [named], [Counted], [logged, logged], [logged, wrapped], [wrapped, typed]]
)
def test_every_call_with_a_hidden_secret_raises(decorators):
    handler = functools.reduce(lambda function, decorate: decorate(function), decorators, write_letter)
    with App("memory://", encryption_keys=[KEY]) as app:
        letter = app.task(name="letter")(handler)
        for call in (letter.enqueue, lambda text: app.start(letter.step(text))):
            with pytest.raises(InvalidArgument, match=r"write_letter.*functools\.wraps"):
                call("a rare disease")
        assert list(app.tasks()) == []


def test_call_without_arguments_raises_only_for_a_hidden_result():
    with App("memory://", encryption_keys=[KEY]) as app:
        app.task(name="letter")(logged(write_letter)).enqueue()
        with pytest.raises(InvalidArgument, match="wraps"):
            app.task(name="read")(logged(read_record)).enqueue()


@pytest.mark.simulated
def test_worker_still_runs_the_stored_tasks(caplog):
    with App("memory://", encryption_keys=[KEY]) as app:
        app.every("1h", name="reminder", args=("a cold",))(app.task(name="letter")(logged(write_letter)))
        with App("memory://") as sender:
            (handle,) = app.enqueue_many([sender.ref("letter").message("a cold")])
        with app.worker():
            assert handle.result(timeout=60) == 6
    assert "schedule reminder does not run" in caplog.text
