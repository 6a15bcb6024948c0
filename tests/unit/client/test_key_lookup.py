"""Django's deferred calls look their keys up through a server, whose client cannot list the holders of keys."""

from taskmq import App
from taskmq.django.duplicates import find_key_holder


def test_lookup_finds_the_holder_and_stores_nothing(tenant):
    with App(tenant.url, credentials=tenant.credentials()) as app:
        invoice = app.ref("invoice", queue="initial", key="sale-7")
        assert (find_key_holder(app.store, invoice.message()), list(app.tasks())) == (None, [])
        handle = invoice.enqueue()
        assert find_key_holder(app.store, invoice.message()) == handle.id
