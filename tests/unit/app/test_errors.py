import re

import pytest

import taskmq
from taskmq import errors


def tree() -> dict[str, type[Exception]]:
    classes = {name: value for name, value in vars(errors).items() if isinstance(value, type)}
    return {name: value for name, value in classes.items() if value.__module__ == errors.__name__}


def test_every_error_is_a_taskmq_error() -> None:
    assert all(issubclass(error, taskmq.TaskMQError) for error in tree().values())


def test_documented_hierarchy_matches_classes() -> None:
    drawn = set(re.findall(r"^[│ ]*(?:[├└]── )?([A-Z]\w+)", errors.__doc__ or "", re.MULTILINE)) - {"Every"}
    assert drawn == set(tree())


def test_every_error_is_public() -> None:
    assert set(tree()) <= set(taskmq.__all__)


@pytest.mark.parametrize(
    ("error", "base"),
    [
        (taskmq.InvalidArgument, ValueError),
        (taskmq.PayloadTooLarge, taskmq.InvalidArgument),
        (taskmq.ResultTimeout, TimeoutError),
        (taskmq.TaskNotFound, LookupError),
        (taskmq.TransportUnavailable, taskmq.TransportError),
        (taskmq.OutcomeUnknown, taskmq.TransportError),
        (taskmq.StoreFull, taskmq.TransportError),
    ],
)
def test_errors_subclass_matching_builtins(error: type[Exception], base: type[Exception]) -> None:
    assert issubclass(error, base)


def test_only_transient_errors_are_retryable() -> None:
    retryable = {name for name, error in tree().items() if getattr(error, "retryable", False)}
    assert retryable == {"QueueFull", "ResultTimeout", "TransportUnavailable", "OutcomeUnknown", "StoreFull"}


def test_errors_expose_details_as_attributes() -> None:
    assert taskmq.PayloadTooLarge("x", size=3, limit=2).size == 3
    assert taskmq.IdempotencyConflict("x", key="k", task_id="t").task_id == "t"
    failed = taskmq.TaskFailed("x", task_id="t", state="FAILED", reason="failed", error="ValueError: x")
    assert (failed.state, failed.reason, failed.error) == ("FAILED", "failed", "ValueError: x")
