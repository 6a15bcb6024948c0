"""Arguments and results that must reach a handler in the form on which it relies."""

import functools
import html
import json
import uuid
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, Field, StringConstraints, field_validator
from pydantic.dataclasses import dataclass

from taskmq import App, Encrypted, current
from taskmq.testing import Sandbox

KEY = "a" * 43 + "="


def test_checkpoint_without_an_annotation_gives_text_that_the_handler_parses(app):
    payments, bookings = [], []

    def pay(reference: str) -> dict:
        payments.append(reference)
        return {"paid_at": datetime(2027, 3, 1, 9, tzinfo=UTC)}

    @app.task
    def sell() -> None:
        reference = current().checkpoint("reference", lambda: uuid.uuid4())  # it has no annotation
        receipt = current().checkpoint("pay", pay, "sale-" + reference)
        bookings.append((f"sale-{uuid.UUID(reference)}", datetime.fromisoformat(receipt["paid_at"]).hour))

    with Sandbox(app) as sandbox:
        sell.enqueue()
        sandbox.run()
    (payment,) = payments
    assert bookings == [(payment, 9)]


def test_dict_from_a_step_can_be_sent_on_as_json(app):
    documents = []

    @app.task
    def load() -> dict:
        return {"total": Decimal("10.50"), "due": date(2027, 3, 1)}

    @app.task
    def export(row: dict) -> None:
        documents.append(json.dumps(row))

    with Sandbox(app) as sandbox:
        app.start(export.step(load.step()))
        sandbox.run()
    assert documents == ['{"total": "10.50", "due": "2027-03-01"}']


def test_night_shift_during_a_change_of_the_clocks_has_its_real_length(app):
    durations, berlin = [], ZoneInfo("Europe/Berlin")

    @app.task
    def pay(start: datetime, end: datetime) -> None:
        durations.append(end - start)

    with Sandbox(app) as sandbox:
        pay.enqueue(datetime(2027, 10, 30, 22, tzinfo=berlin), datetime(2027, 10, 31, 6, tzinfo=berlin))
        sandbox.run()
    assert durations == [timedelta(hours=9)]


def test_validators_of_a_parameter_clean_its_value_once(app):
    comments = []

    @app.task(name="comment")
    def comment(
        address: Annotated[str, StringConstraints(strip_whitespace=True, to_lower=True)],
        text: Annotated[str, AfterValidator(html.escape)],
    ) -> None:
        comments.append((address, text))

    with Sandbox(app) as sandbox:
        for sender in (comment, app.ref("comment")):
            sender.enqueue(" Kim@Shop.example ", "Tom & Co")
        sandbox.run()
    assert comments == [("kim@shop.example", "Tom &amp; Co")] * 2


@dataclass
class Refund:
    sale: int = Field(alias="saleId")
    currency: str = Field(default="EUR", alias="currencyCode")


@dataclass
class Fee:
    amount: int

    @field_validator("amount")
    @classmethod
    def to_cents(cls, euros: int) -> int:
        return 100 * euros


def test_pydantic_dataclass_arrives_as_it_was_built(app):
    arguments = []

    @app.task
    def refund(request: Refund, fee: Fee) -> None:
        arguments.append((request.sale, request.currency, fee.amount))

    with Sandbox(app) as sandbox:
        refund.enqueue(Refund(saleId=7, currencyCode="JPY"), Fee(5))
        sandbox.run()
    assert arguments == [(7, "JPY", 500)]


def logged(function):
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def test_decorators_that_hide_no_secret_work():
    app, texts = App(encryption_keys=[KEY]), []

    def write_letter(diagnosis: Annotated[str, Encrypted]) -> None:
        texts.append(diagnosis)

    def look_up(**patient) -> None:  # it calls a function with a secret, but is no decorator
        write_letter("a cold")

    remind = app.task(name="remind")(logged(lambda patient: texts.append(patient)))
    letter = app.task(name="letter")(functools.wraps(write_letter)(logged(write_letter)))
    with Sandbox(app) as sandbox:
        remind.enqueue("ada")
        letter.enqueue("a rare disease")
        app.task(look_up).enqueue(name="grace")
        sandbox.run()
    assert texts == ["ada", "a rare disease", "a cold"]
    assert b"a rare disease" not in letter.message("a rare disease").body
