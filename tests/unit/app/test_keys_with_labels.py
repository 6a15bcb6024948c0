"""A key that outlives its task's record is stored without labels, and still matches after a change of policy."""

import pytest

from taskmq import App, IdempotencyConflict, Limit, Retry


@pytest.mark.parametrize(
    "change", [{"retry": Retry(max_attempts=7)}, {"limit": Limit("api", 2)}], ids=["retry", "limit"]
)
@pytest.mark.parametrize("options", [{}, {"partition": "acme", "ordered_by": "order-7"}], ids=["plain", "ordered"])
@pytest.mark.parametrize("is_workflow", [False, True])
def test_call_with_another_policy_is_a_duplicate(app: App, is_workflow, options, change):
    charge = app.task(name="charge")(lambda order: None)
    key = {"key": "order-7", "key_ttl": "30d", "headers": {"traceparent": "1"}}

    def call(order, **policy):
        task = charge.using(**options, **policy)
        return app.start(task.step(order), **key) if is_workflow else task.using(**key).enqueue(order)

    assert call(7).id == call(7, **change).id
    with pytest.raises(IdempotencyConflict):
        call(8, **change)
