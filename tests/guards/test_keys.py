"""Keys that must keep a repeated call from running, and keys that must let it run."""

import pytest

from taskmq import IdempotencyConflict, current
from taskmq.testing import Sandbox


def test_call_three_days_after_an_import_repeats_no_row(app, import_rows):
    charges = []

    @app.task(name="charge", key=lambda invoice: f"charge-{invoice}")
    def charge(invoice: int) -> None:
        charges.append(invoice)

    with Sandbox(app) as sandbox:
        import_rows("charge", "invoice", "7", "8")
        sandbox.run("3d")
        charge.enqueue(invoice=7)
        import_rows("charge", "invoice", "7", "8")
        sandbox.run()
    assert charges == [7, 8]


def test_nightly_import_of_a_handler_with_a_short_key_runs_every_night(app, import_rows):
    synchronizations = []

    @app.task(name="sync", key=lambda account: f"sync-{account}", key_ttl="1h")
    def sync(account: int) -> None:
        synchronizations.append(account)

    with Sandbox(app) as sandbox:
        for pause in ("10m", "1d", "1d", "1d"):
            import_rows("sync", "account", "7")
            sandbox.run(pause)
    assert synchronizations == [7, 7, 7]


def test_import_runs_again_after_a_purge_and_after_a_bulk_cancellation(app, import_rows):
    invitations = []

    @app.task(name="invite")
    def invite(user: int) -> None:
        invitations.append(user)

    with Sandbox(app) as sandbox:
        for cancel in (app.queue("default").purge, app.tasks(handler="invite").cancel_all):
            import_rows("invite", "user", "7", "8")
            sandbox.advance(1)  # the command has closed the app
            assert cancel() == 2
        import_rows("invite", "user", "7", "8")
        sandbox.run()
    assert invitations == [7, 8]


@pytest.mark.parametrize("ending", ["purge", "expiry"])
def test_webhooks_that_never_started_can_be_sent_again(app, ending):
    payments = []

    @app.task(key=lambda event: f"payment-{event}", key_ttl="7d", expires="10m")
    def credit(event: int) -> None:
        payments.append(event)

    with Sandbox(app) as sandbox:
        credit.enqueue(1)
        sandbox.run()
        app.enqueue_many(map(credit.message, (2, 3)))
        if ending == "purge":
            app.queue("default").purge()
        sandbox.advance("1h")
        app.enqueue_many(map(credit.message, (1, 2, 3)))
        sandbox.run()
    assert payments == [1, 2, 3]


def test_cancelled_call_without_a_key_ttl_can_be_made_again(app):
    exports = []
    export = app.task(name="export", key="export-7")(lambda file_format: exports.append(file_format))
    with Sandbox(app) as sandbox:
        export.enqueue("pdf").cancel()
        export.enqueue("csv")
        sandbox.run()
    assert exports == ["csv"]


def test_sale_that_expires_after_its_charge_is_not_charged_by_the_next_sweep(app):
    open_sales, charges = [7], []

    def charge(sale: int) -> None:
        charges.append(sale)

    @app.task(key=lambda sale: f"sale-{sale}")
    def fulfil(sale: int) -> None:
        current().checkpoint("charge", charge, sale)
        current().receive("packed")

    @app.every("1h")
    def sweep() -> None:
        for sale in open_sales:
            fulfil.using(deadline="90m").enqueue(sale)

    with Sandbox(app) as sandbox:
        sandbox.run("4h")
        open_sales.append(8)
        sandbox.run("1h")
    assert charges == [7, 8]


def test_other_call_conflicts_with_a_key_whose_record_is_gone(app):
    @app.task(key="transfer-1", key_ttl="7d")
    def transfer(source: int, target: int, fee: int = 0) -> None: ...

    with Sandbox(app) as sandbox:
        transfer.enqueue(1, 2)
        sandbox.run("3d")
        for arguments in ({"source": 2, "target": 1}, {"source": 1, "target": 2, "fee": 1}):
            with pytest.raises(IdempotencyConflict):
                transfer.enqueue(**arguments)


def test_call_after_an_imported_task_has_finished_runs_if_the_key_ends_with_the_task(app, import_rows):
    synchronizations = []

    @app.task(name="sync", key=lambda account: f"sync-{account}", key_until="finished")
    def sync(account: int) -> None:
        synchronizations.append(account)

    with Sandbox(app) as sandbox:
        assert "as safe as repeating" in import_rows("sync", "account", "7")
        sandbox.run()
        sync.enqueue(7)
        sandbox.run()
    assert synchronizations == [7, 7]
