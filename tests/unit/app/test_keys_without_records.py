"""Equal calls are duplicates in any form, also after the first task's record has been deleted."""

from contextlib import closing
from typing import Annotated

import pytest

from taskmq import App, Encrypted
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from taskmq.testing import Sandbox
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.unit.server.suite import SteeredStore

FORMS = [
    (("acme", 7), {}),
    (("acme",), {"invoice": 7}),
    ((), {"customer": "acme", "invoice": 7}),
    ((), {"invoice": 7, "customer": "acme"}),
    (("acme", 7, "EUR"), {}),
    (("acme",), {"currency": "EUR", "invoice": 7}),
]


@pytest.mark.parametrize("annotation", [int, Annotated[int, Encrypted]], ids=["plain", "encrypted"])
@pytest.mark.parametrize(("args", "kwargs"), FORMS)
def test_every_form_is_a_duplicate_on_the_third_day(args, kwargs, annotation):
    app = App("memory://", encryption_keys=["k" * 43 + "="])

    @app.task(key="charge-7", key_ttl="7d", partition=lambda customer, **_: customer, ordered_by="ledger")
    def charge(customer: str, invoice: annotation, currency: str = "EUR") -> None: ...

    with closing(app), Sandbox(app) as sandbox:
        charge.enqueue(*args, **kwargs)
        assert sandbox.run("3d") == 1
        assert list(app.tasks()) == []
        assert all(charge.enqueue(*args, **kwargs).duplicate for args, kwargs in FORMS)


@pytest.mark.parametrize("open_store", [STORES["redis"], SteeredStore], ids=["redis", "server"])
def test_call_by_position_repeats_a_call_by_name(open_store, tmp_path):
    with closing(App("memory://")) as app:
        app._store = open_store(FakeClock(), tmp_path)

        @app.task(key="charge-7", key_ttl="7d", retention=0)
        def charge(customer: str, invoice: int, currency: str = "EUR") -> None: ...

        charge.enqueue(customer="acme", invoice=7)
        (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
        app.store.settle(Settle(items=[Settlement(delivery, Ack())]))
        assert app.store.get([delivery.id]) == [None]
        assert charge.enqueue("acme", 7).duplicate
