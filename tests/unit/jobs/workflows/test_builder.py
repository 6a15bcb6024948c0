"""Building steps: invalid uses, their error messages, and that nothing is stored after an error."""

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from taskmq import App, InvalidArgument, PayloadTooLarge, ended, failed, optional
from taskmq._jobs.workflows.plan import MAX_FOLLOWERS


class Shop:
    def __init__(self) -> None:
        self.app = app = App("memory://", max_payload=1000)

        @app.task(name="shop.fetch")
        def fetch(order: int) -> Any: ...

        @app.task(name="shop.charge")
        def charge(order: Any, note: str = "") -> str: ...

        @app.task(name="shop.refund")
        def refund(*args: Any) -> None: ...

        self.fetch, self.charge, self.refund = fetch, charge, refund


@pytest.fixture
def shop() -> Iterator[Shop]:
    new_shop = Shop()
    yield new_shop
    assert [*new_shop.app.tasks()] == []
    new_shop.app.close()


UNKNOWN = "the result of shop.fetch is not known yet: pass the step to another step, or return steps from a handler"


@pytest.mark.parametrize(
    "use",
    [
        bool,
        list,
        len,
        str,
        int,
        lambda step: step.total,
        lambda step: step["total"],
        lambda step: step == 5,
        lambda step: step + 1,
        lambda step: f"{step}",
        lambda step: step(),
    ],
)
def test_using_step_as_result_raises_type_error(shop: Shop, use: Callable[[Any], Any]) -> None:
    with pytest.raises(TypeError, match=UNKNOWN):
        use(shop.fetch.step(7))


WRONG: dict[str, tuple[Callable[[Shop], Any], str]] = {
    "a step for enqueue": (
        lambda shop: shop.charge.enqueue(shop.fetch.step(7)),
        "a step cannot be an argument of enqueue: pass shop.charge.step(…) to app.start",
    ),
    "a step in a message": (
        lambda shop: shop.charge.message([shop.fetch.step(7)]),
        "a step cannot be an argument of enqueue",
    ),
    "a key of a step": (lambda shop: shop.fetch.using(key="k").step(7), "a step takes no key: pass it to app.start"),
    "a retention of a step": (
        lambda shop: shop.fetch.using(retention=60).step(7),
        "a step takes no retention: pass it to app.start",
    ),
    "a moment of a step": (
        lambda shop: shop.fetch.using(run_after=datetime(2030, 1, 1, tzinfo=UTC)).step(7),
        "a step takes no datetime as run_after: use delay, which counts from its turn",
    ),
    "after of a plain task": (
        lambda shop: shop.fetch.using(after=shop.fetch.step(1)).enqueue(7),
        "after is for steps only: pass shop.fetch.using(after=…).step(…) to app.start",
    ),
    "the result of a failure": (
        lambda shop: (lambda sent: shop.refund.using(after=failed(sent)).step(sent))(shop.charge.step(1)),
        "shop.refund takes the result of shop.charge and runs only if that fails",
    ),
    "a wrong argument": (lambda shop: shop.fetch.step("seven"), "argument 'order: int' of shop.fetch"),
    "a missing argument": (lambda shop: shop.charge.step(note=shop.fetch.step(1)), "shop.charge(order: "),
    "no step to start": (lambda shop: shop.app.start(5), "start takes a step, such as shop.fetch.step(7), not 5"),
    "no step beside it": (lambda shop: shop.app.start(shop.fetch.step(1), 5), "start takes steps, such as"),
    "nothing that ended": (lambda shop: ended(7), "ended takes steps, such as"),
    "an optional list": (lambda shop: optional([shop.fetch.step(1)]), "write [optional(one) for one in steps]"),
    "nothing that failed": (lambda shop: failed(7), "failed takes steps, such as"),
    "an option of steps": (
        lambda shop: shop.app.start(shop.fetch.step(1), delay=5),
        "start takes no delay: set it on a step",
    ),
    "an unknown option": (
        lambda shop: shop.app.start(shop.fetch.step(1), priorty=5),  # type: ignore[call-arg]
        "there is no option 'priorty': did you mean 'priority'?",
    ),
    "a connection": (
        lambda shop: shop.app.start(shop.fetch.step(1), connection=object()),
        "connection= requires a SQL store",
    ),
    "too many followers": (
        lambda shop: shop.app.start(_fan(shop)),
        "1,001 different steps wait for shop.fetch; 1,000 are allowed: return them from a handler",
    ),
}


def _fan(shop: Shop) -> list[Any]:
    """A step with more different followers than it may have: each is waited for by another one."""
    first = shop.fetch.step(1)
    return [shop.refund.step(shop.charge.step(first)) for _ in range(MAX_FOLLOWERS + 1)]


@pytest.mark.parametrize("name", WRONG)
def test_invalid_step_is_rejected(shop: Shop, name: str) -> None:
    use, expected_error = WRONG[name]
    with pytest.raises(InvalidArgument, match=re.escape(expected_error)):
        use(shop)


def test_large_arguments_are_rejected_at_step_creation(shop: Shop) -> None:
    with pytest.raises(PayloadTooLarge, match=r"the arguments of shop\.charge are"):
        shop.charge.step("x" * 1001)


def test_a_step_is_started_once() -> None:
    shop = Shop()
    step = shop.fetch.step(7)
    run = shop.app.start(step)
    with pytest.raises(InvalidArgument, match=f"this step of shop.fetch was started before, in {run.id[:26]}"):
        shop.app.start(shop.charge.step(step))


def test_a_start_that_failed_may_be_tried_again() -> None:
    shop = Shop()
    shop.app.queue("default").configure(max_queued=1)
    step = shop.charge.step(shop.fetch.step(7))
    with pytest.raises(Exception, match="max_queued"):
        shop.app.start(step)
    shop.app.queue("default").configure(max_queued=None)
    assert len([*shop.app.start(step).steps()]) == 2


def test_too_many_steps_are_refused(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq._jobs.workflows.plan.MAX_STEPS", 3)
    with pytest.raises(InvalidArgument, match="at most 3 steps, not 4"):
        shop.app.start([shop.fetch.step(n) for n in range(4)])
