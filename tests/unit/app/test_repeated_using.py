"""A repeated ``using`` copies an earlier result, and must give the same task or error as the first call."""

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq import App, Debounce, InvalidArgument, Limit, Partition

HANDLER_OPTIONS: list[dict[str, Any]] = [
    {},
    {"partition": "declared", "queue": "declared", "limit": Limit("declared", 1)},
    {"ordered_by": "declared"},
    {"partition": lambda customer: customer, "ordered_by": lambda customer: f"{customer}/1"},
    {"debounce": Debounce("declared", wait=1), "limit": lambda customer: Limit(customer, 1)},
]
EARLIER_OPTIONS: list[dict[str, Any]] = [{}, {"partition": "!earlier"}, {"ordered_by": "earlier"}, {"partition": None}]
VALUES: dict[str, list[Any]] = {
    "partition": ["first", 7, Partition("c", weight=2), "!ordered", None, "", "a\n", 1.5],
    "ordered_by": ["first", 7, None, "", "x" * 255, True],
    "limit": [Limit("first", 1), Limit("other", 2), None, "3"],
    "queue": ["first", "other", "default", None, "a b"],
}
NAMES = [("partition",), ("ordered_by",), ("partition", "ordered_by"), ("ordered_by", "limit"), ("queue", "partition")]


def calls_with(names: tuple[str, ...]) -> Iterator[dict[str, Any]]:
    """Yield a call for each value of each option, in which the other options have their first values."""
    first_values = {name: VALUES[name][0] for name in names}
    yield from (first_values | {name: value} for name in names for value in VALUES[name])


def outcome_of(using: Callable[..., Any], options: dict[str, Any]) -> object:
    try:
        task = using(**options)
        messages = [replace(bound.message("acme"), id="") for bound in (task, task.using(priority=3))]
    except InvalidArgument as error:
        return str(error)
    return task.queue, task._fields, [(type(message), message) for message in messages]


@pytest.mark.parametrize("handler_options", HANDLER_OPTIONS)
def test_repeated_call_equals_the_first(handler_options: dict[str, Any]) -> None:
    with App("memory://") as app:
        handler = app.task(name="ship", **handler_options)(lambda customer: None)
        for earlier_options, names in itertools.product(EARLIER_OPTIONS, NAMES):
            used_task = handler.using(priority=1, **earlier_options)
            for options in calls_with(names):
                unused_task = handler.using(priority=1, **earlier_options)
                assert outcome_of(used_task.using, options) == outcome_of(unused_task.using, options), options


def test_repeated_call_leaves_earlier_results_unchanged() -> None:
    with App("memory://") as app:
        tasks = [app.task(name="ship")(lambda: None)]
        tasks += [tasks[0].using(partition=code, ordered_by=code) for code in "abc"]
        assert [task.message().customer for task in tasks] == [None, *map(Partition, "abc")]


def test_batch_handler_rejects_a_customers_order_in_each_call() -> None:
    with App("memory://") as app:
        handler = app.batch(name="index", size=2)(lambda items: None)
        for customer in "ab":
            with pytest.raises(InvalidArgument, match="either partition or ordered_by"):
                handler.using(partition=customer).using(ordered_by="order")
