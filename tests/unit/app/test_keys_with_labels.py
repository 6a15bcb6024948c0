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

    def call(order, key=key, **policy):
        task = charge.using(**options, **policy)
        return app.start(task.step(order), **key) if is_workflow else task.using(**key).enqueue(order)

    assert call(7).id == call(7, **change).id == call(7, {"key": "order-7"}, **change).id
    with pytest.raises(IdempotencyConflict):
        call(8, **change)


def test_call_with_another_policy_is_a_duplicate_after_a_worker_has_added_a_limit(app: App):
    app.task(name="charge", limit=Limit("api", 2))(lambda order: None)
    charge = app.ref("charge").using(key="order-7", key_ttl="30d", headers={"traceparent": "1"})
    handle = charge.enqueue(7)
    with app.worker():
        handle.result(timeout=60)
    assert charge.using(retry=Retry(max_attempts=7)).enqueue(7).id == handle.id
