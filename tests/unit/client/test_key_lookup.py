"""Django's deferred calls look their keys up through a server, whose client cannot list the holders of keys."""

from taskmq import App
from taskmq._model.ids import new_workflow
from taskmq.django.duplicates import find_key_holder


def test_lookup_finds_the_holder_and_stores_nothing(tenant):
    with App(tenant.url, credentials=tenant.credentials()) as app:
        invoice = app.ref("invoice", queue="initial", key="sale-7")
        assert (find_key_holder(app.store, invoice.message()), list(app.tasks())) == (None, [])
        handle = invoice.enqueue()
        assert find_key_holder(app.store, invoice.message()) == handle.id


def test_lookup_finds_a_workflow(tenant):
    with App(tenant.url, credentials=tenant.credentials()) as app:
        step, options = app.ref("invoice", queue="initial").step(), {"key": "sale-7", "queue": "initial"}
        root = app._plan(step, (), options)._root(new_workflow(), options)
        assert find_key_holder(app.store, root) is None
        handle = app.start(step, **options)
        assert find_key_holder(app.store, root) == handle.id
