"""The headers of the steps that a handler returns."""

from contextlib import nullcontext

from taskmq import App, current
from tests.support.signals import TIMEOUT


def test_returned_steps_get_carried_headers_and_the_inherited_ones_that_fit():
    app, traces = App("memory://"), iter(["outer", "inner"])
    app.carry(lambda messages: nullcontext({"traceparent": next(traces), "user": "ada"}))

    @app.task
    def part() -> dict[str, str]:
        return {name: value[:5] for name, value in current().headers.items()}

    @app.task
    def whole():
        return part.using(headers={"own": "o" * 3000}).step()

    with app, app.worker():
        headers = whole.using(headers={"large": "l" * 3000}).enqueue().result(TIMEOUT)
    assert headers == {"own": "ooooo", "user": "ada", "traceparent": "inner"}
