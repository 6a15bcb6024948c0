"""Scheduled work for several customers, of which one is paused, held, limited or failing."""

from collections import Counter, defaultdict

from taskmq import App, Dead, QueueConfig, Retry, RetryLater, current
from taskmq.testing import Sandbox

CUSTOMERS = ("acme", "bolt")
SLOW_RETRY = Retry(base="10m", backoff="fixed", jitter=False)
"""Enough failures in an outage of an hour to count as a task that keeps failing, and few enough to be cheap."""


def by_customer(customer, **_):
    return customer


def test_paused_customer_gets_the_statement_of_every_run_once(app):
    periods, statements = [], defaultdict(list)

    @app.task(partition=by_customer)
    def send_statement(customer: str, period: str) -> None:
        statements[customer].append(period)

    @app.every("1h")
    def close_period():
        periods.append(current().tick.isoformat())
        return [send_statement.step(customer, periods[-1]) for customer in CUSTOMERS]

    with Sandbox(app) as sandbox:
        app.customer("acme").pause()
        sandbox.run("4h")
        assert len(statements["bolt"]) == 4
        app.customer("acme").resume()
        sandbox.run("1h")
    assert sorted(statements["acme"]) == periods


def test_events_that_a_poller_has_read_survive_an_outage(app):
    unread_events, delivered_events, is_down = [], [], True

    @app.task(partition="acme")
    def deliver(event: int) -> None:
        if is_down:
            raise ConnectionError("the receiver is down")
        delivered_events.append(event)

    @app.every("5m")
    def poll():
        steps = [deliver.step(event) for event in unread_events]
        unread_events.clear()
        return steps

    with Sandbox(app) as sandbox:
        for event in range(4):
            unread_events.append(event)
            sandbox.run("5m", raise_errors=False)
        is_down = False
        sandbox.run("40m")
    assert sorted(delivered_events) == [0, 1, 2, 3]


def test_released_ledger_has_every_period_in_sequence(app):
    periods, ledgers, closed_accounts = [], defaultdict(list), {"acme"}

    @app.task(partition=by_customer, ordered_by=lambda customer, **_: f"{customer}/ledger")
    def book(customer: str, period: int) -> None:
        if customer in closed_accounts:
            raise Dead("the account is closed")
        ledgers[customer].append(period)

    @app.every("1h")
    def close_period():
        periods.append(len(periods))
        return [book.step(customer, periods[-1]) for customer in CUSTOMERS]

    with Sandbox(app) as sandbox:
        sandbox.run("4h", raise_errors=False)
        closed_accounts.clear()
        app.partition("default", "!acme/ledger").release()
        sandbox.run("1h")
    assert ledgers["acme"] == ledgers["bolt"] == [0, 1, 2, 3, 4]


def test_ordered_steps_of_overlapping_runs_catch_up_without_an_operator(app):
    prices, shops, offline_shops = [], defaultdict(list), {"acme"}

    @app.task(partition=by_customer, ordered_by=lambda customer, **_: f"{customer}/prices", retry=SLOW_RETRY)
    def push(customer: str, price: int) -> None:
        if customer in offline_shops:
            raise ConnectionError("the shop is offline")
        shops[customer].append(price)

    @app.every("1h", overlap="allow")
    def publish():
        prices.append(len(prices))
        return [push.step(customer, prices[-1]) for customer in CUSTOMERS]

    with Sandbox(app) as sandbox:
        sandbox.run("3h", raise_errors=False)
        offline_shops.clear()
        sandbox.run("1h")
    assert shops["acme"] == shops["bolt"] == [0, 1, 2, 3]


def test_customer_at_its_rate_reaches_its_last_steps():
    app, checked_pages = App(queues={"checks": QueueConfig(partition_rate="5/h")}), set()

    @app.task(queue="checks", partition="acme")
    def check(page: int) -> None:
        checked_pages.add(page)

    @app.every("10m")
    def watch():
        return [check.step(page) for page in range(12)]

    with Sandbox(app) as sandbox:
        sandbox.run("3h")
    assert checked_pages == set(range(12))


def test_budget_that_ends_between_two_steps_repeats_no_paid_call():
    app, drafts, answers = App(queues={"models": QueueConfig(partition_budget="2000/h")}), [], []

    @app.task(queue="models", partition="acme")
    def draft(ticket: int) -> str:
        drafts.append(ticket)
        current().report_cost(1200)
        return "Restart it."

    @app.task(queue="models", partition="acme")
    def translate(ticket: int, text: str) -> None:
        answers.append(ticket)
        current().report_cost(300)

    @app.every("10m")
    def answer_tickets():
        return [translate.step(ticket, draft.step(ticket)) for ticket in (1, 2) if ticket not in answers]

    with Sandbox(app) as sandbox:
        sandbox.run("3h")
    assert sorted(drafts) == sorted(answers) == [1, 2]


def test_spent_budget_pays_for_no_message_twice():
    app, summarized, newest = App(queues={"models": QueueConfig(partition_budget="2000/h")}), [0], 0

    @app.task(queue="models", partition="acme")
    def summarize(first: int, last: int) -> None:
        summarized.extend(range(first, last + 1))
        current().report_cost(1200)

    @app.every("10m")
    def summarize_new_messages():
        return summarize.step(max(summarized) + 1, newest)

    with Sandbox(app) as sandbox:
        while newest < 24:
            newest += 1
            sandbox.run("10m")
    assert summarized == list(range(len(summarized)))
    assert max(summarized) >= newest - 8


def test_one_failing_address_delays_no_other_mail_if_runs_may_overlap(app):
    outbox, sent_mails, full_mailboxes = ["grace"], [], {"grace"}

    @app.task(partition="acme", retry=SLOW_RETRY)
    def send(address: str) -> None:
        if address in full_mailboxes:
            raise ConnectionError("the mailbox is full")
        sent_mails.append(address)

    @app.every("10m", overlap="allow")
    def flush():
        steps = [send.step(address) for address in outbox]
        outbox.clear()
        return steps

    with Sandbox(app) as sandbox:
        sandbox.run("50m", raise_errors=False)
        outbox.append("ada")
        sandbox.run("10m", raise_errors=False)
        assert sent_mails == ["ada"]
        full_mailboxes.clear()
        sandbox.run("30m")
    assert sent_mails == ["ada", "grace"]


def test_summary_step_that_waits_for_a_paused_customer_stops_no_other(app):
    rates, shops, reports = [], defaultdict(list), []

    @app.task
    def fetch_rate() -> int:
        rates.append(len(rates))
        return rates[-1]

    @app.task(partition=by_customer)
    def push(customer: str, rate: int) -> int:
        shops[customer].append(rate)
        return 1

    @app.task
    def report(counts: list[int]) -> None:
        reports.append(sum(counts))

    @app.every("1h")
    def publish():
        rate = fetch_rate.step()
        return report.step([push.step(customer, rate) for customer in CUSTOMERS])

    with Sandbox(app) as sandbox:
        app.customer("acme").pause()
        sandbox.run("3h")
        assert shops["bolt"] == [0, 1, 2]
        app.customer("acme").resume()
        sandbox.run()
    assert reports == [2, 2, 2]


def run_with_paused_customer(app, meters):
    """Add ten units to each meter before each of three runs, during which Acme is paused."""
    with Sandbox(app) as sandbox:
        app.customer("acme").pause()
        for _ in range(3):
            meters.update(dict.fromkeys(CUSTOMERS, 10))
            sandbox.run("1h")
        app.customer("acme").resume()
        sandbox.run("1h")


def test_result_of_a_step_is_billed_only_by_its_own_run(app):
    meters, billed_units = Counter(), Counter()

    @app.task(partition=by_customer)
    def empty_meter(customer: str) -> int:
        return meters.pop(customer, 0)

    @app.task(partition=by_customer)
    def bill(customer: str, period: str, units: int) -> None:
        billed_units[customer] += units

    @app.every("1h")
    def close_period():
        period = current().tick.isoformat()
        return [bill.step(customer, period, empty_meter.step(customer)) for customer in CUSTOMERS]

    run_with_paused_customer(app, meters)
    assert billed_units == {"acme": 30, "bolt": 30}


def test_result_of_a_child_is_booked_only_by_its_own_run(app):
    meters, booked_sums = Counter(), []

    @app.task(partition=by_customer)
    def empty_meter(customer: str) -> int:
        return meters.pop(customer, 0)

    @app.every("1h")
    def close_period() -> None:
        task = current()
        children = [task.spawn(customer, empty_meter.message(customer)) for customer in CUSTOMERS]
        booked_sums.append(sum(task.results(children)))

    run_with_paused_customer(app, meters)
    assert sum(booked_sums) == 60


def test_queued_run_makes_its_own_call_after_the_previous_one(app):
    delays, synchronizations = ["90m"], []

    @app.task(partition="acme")
    def synchronize() -> None:
        if delays:
            raise RetryLater(delays.pop())
        synchronizations.append(current().task_id)

    @app.every("1h", overlap="queue")
    def hourly():
        return synchronize.step()

    with Sandbox(app) as sandbox:
        sandbox.run("4h", raise_errors=False)
    assert len(set(synchronizations)) == len(synchronizations) == 4


def test_independent_tasks_with_keys_stop_no_customer_and_repeat_nothing():
    app, charges, is_down = App(queues={"default": QueueConfig(partition_budget="100/h")}), [], True
    invoices = [(customer, number) for customer in ("acme", "crest", "dune") for number in (1, 2)]

    @app.task(
        partition=by_customer,
        key=lambda customer, number: f"{customer}/{number}",
        key_until="finished",
        retry=SLOW_RETRY,
    )
    def charge(customer: str, number: int) -> None:
        if customer == "acme" and is_down:
            raise ConnectionError("the bank is down")
        charges.append((customer, number))
        current().report_cost(100 if customer == "dune" else 0)

    @app.every("10m")
    def collect() -> None:
        invoices.append(("bolt", len(invoices)))
        app.enqueue_many(charge.message(*invoice) for invoice in invoices if invoice not in charges)

    with Sandbox(app) as sandbox:
        app.customer("crest").pause()
        sandbox.run("50m", raise_errors=False)
        assert Counter(customer for customer, _ in charges) == {"bolt": 5, "dune": 1}
        is_down = False
        app.customer("crest").resume()
        sandbox.run("80m")
    assert sorted(charges) == sorted(invoices)
