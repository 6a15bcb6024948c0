from enum import IntEnum
from typing import Any

import pytest

from taskmq import App, InvalidArgument
from taskmq._model.validation import check_code, check_int, check_key, check_name, check_priority
from taskmq.client.requests import submission


@pytest.mark.parametrize("name", ["a", "mail", "A.b:c/d-e_f{g}", "0", "x" * 128])
def test_names_of_the_allowed_characters_pass(name: str) -> None:
    assert check_name("queue", name) == name


@pytest.mark.parametrize(
    "name", ["", "x" * 129, "two words", "ä", "a\n", "a,b", "a*", "\x00", None, 3, b"a", ["a"]], ids=repr
)
def test_invalid_names_are_rejected(name: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"^queue "):
        check_name("queue", name)


@pytest.mark.parametrize("priority", range(10))
def test_priorities_are_0_to_9(priority: int) -> None:
    assert check_priority(priority) == priority


@pytest.mark.parametrize("priority", [type("Level", (int,), {})(3), IntEnum("Level", {"HIGH": 3})["HIGH"]])
def test_int_subclass_is_accepted_as_a_priority(priority: int) -> None:
    """It is stored as a plain int. Settings that need a plain int name the type in their error."""
    with App("memory://") as app:
        task = app.task(name="send", priority=priority)(lambda: None)
        handles = [task.enqueue(), app.ref("send").using(priority=priority).enqueue()]
        stored = [
            *(handle.info().priority for handle in handles),
            submission("send", {"priority": priority})["priority"],
        ]
    assert [(type(value), value) for value in stored] == [(int, 3)] * 3
    with pytest.raises(InvalidArgument, match=r"has the type Level: convert it with int\(\)"):
        check_int("weight", priority, 1, 9)


@pytest.mark.parametrize("priority", [-1, 10, 3.0, "3", True, False, None, 10**30, float("nan"), [3]], ids=repr)
def test_invalid_priorities_are_rejected(priority: Any) -> None:
    with pytest.raises(ValueError, match="not an integer from 0 to 9"):
        check_priority(priority)


@pytest.mark.parametrize("code", ["x", "!x", "acct 42", "żółć", "é" * 127, "日本", "a" * 255])
def test_partition_codes_are_any_text_up_to_255_bytes(code: str) -> None:
    assert check_code(code) == code


@pytest.mark.parametrize(
    "code", ["", "é" * 128, "a" * 256, "a\nb", "\x00", "\x7f", "\x85", "\ud800", None, 7, b"x"], ids=repr
)
def test_invalid_partition_codes_are_rejected(code: Any) -> None:
    with pytest.raises(InvalidArgument, match="partition code"):
        check_code(code)


def test_keys_may_have_512_bytes() -> None:
    assert check_key("key", "k" * 512)
    with pytest.raises(InvalidArgument, match="513 bytes long; 1 to 512"):
        check_key("key", "k" * 513)


def test_messages_stay_short_for_huge_values() -> None:
    with pytest.raises(InvalidArgument) as caught:
        check_name("queue", "x y" * 1_000_000)
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize("number", [0, 11, 5.0, "5", True, None], ids=repr)
def test_integers_are_checked_by_type_and_range(number: Any) -> None:
    assert check_int("weight", 5, 1, 10) == 5
    with pytest.raises(InvalidArgument, match="weight"):
        check_int("weight", number, 1, 10)
