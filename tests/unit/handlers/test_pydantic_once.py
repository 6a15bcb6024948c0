"""Pydantic validates each value exactly once, by every route, and the handler gets its result."""

import dataclasses
import enum
import html
import json
from contextlib import closing
from decimal import Decimal
from typing import Annotated

import pytest
from pydantic import AfterValidator, Field, StringConstraints, field_validator
from pydantic.dataclasses import dataclass

from taskmq import App, InvalidArgument, RetryLater, current
from taskmq.cli.importer.coercion import Cells
from taskmq.testing import Sandbox
from tests.support.inbox import Sender

type Escaped = Annotated[str, AfterValidator(html.escape)]


@dataclasses.dataclass
class Note:
    text: Escaped


@dataclass
class Fee:
    amount: int = Field(gt=0, alias="amountDue")
    label: Escaped = "fee"
    rate: Decimal = Field(default=Decimal(0), alias="taxRate")
    tags: list[str] = Field(default_factory=list)

    @field_validator("amount")
    @classmethod
    def to_cents(cls, euros: int) -> int:
        return 100 * euros


FEE = {"amountDue": 5, "label": "A & B", "taxRate": "0.19"}
ARGUMENTS = {"text": "Tom & Co", "note": {"text": "<b>"}, "fee": FEE}


@pytest.mark.parametrize("route", ["instances", "dicts", "name", "row", "cells", "json file", "form", "step"])
def test_every_route_gives_the_same_values(route, tmp_path):
    calls = []
    with closing(Sender("sqlite", tmp_path)) as sender, App(sender.url, inbox=sender.name) as app:

        @app.task(name="post")
        def post(text: Escaped, note: Note, fee: Fee) -> None:
            calls.append((text, note.text, fee.amount, fee.label, fee.rate, fee.tags))

        @app.task
        def compute_fee() -> Fee:
            return Fee(**FEE)

        cells = Cells("post", post.function)
        texts = {name: value if name == "text" else json.dumps(value) for name, value in ARGUMENTS.items()}
        routes = {
            "instances": lambda: post.enqueue("Tom & Co", Note("<b>"), Fee(**FEE)),
            "dicts": lambda: post.enqueue(**ARGUMENTS),
            "name": lambda: app.ref("post").enqueue(**ARGUMENTS),
            "row": lambda: sender.insert("post", ARGUMENTS),
            "cells": lambda: post.enqueue(**cells.convert(1, texts)),
            "json file": lambda: post.enqueue(**cells.fix_row(1, ARGUMENTS)),
            "form": lambda: post.enqueue(**{name: post.signature.parse(name, text) for name, text in texts.items()}),
            "step": lambda: app.start(app.ref("post").step("Tom & Co", {"text": "<b>"}, compute_fee.step())),
        }
        with Sandbox(app, inbox=True) as sandbox:
            routes[route]()
            sandbox.run()
            (task,) = app.tasks(handler="post")
    assert calls == [("Tom &amp; Co", "&lt;b&gt;", 500, "A &amp; B", Decimal("0.19"), [])]
    assert "Tom & Co" in [*task.args, *task.kwargs.values()]


@pytest.mark.parametrize("data", [{"amountDue": -5}, {"label": "no amount"}])
def test_json_that_pydantic_rejects_does_not_reach_the_handler(app, data):
    fees = []

    @app.task(name="bill")
    def bill(fee: Fee) -> None:
        fees.append(fee)

    with Sandbox(app) as sandbox:
        with pytest.raises(InvalidArgument, match="amountDue"):
            bill.enqueue(data)
        handle = app.ref("bill").enqueue(data)
        sandbox.run("2h", raise_errors=False)
        assert (fees, handle.info().reason) == ([], "arguments")


def test_new_arguments_of_a_task_by_name_are_not_validated_again(app):
    amounts = []

    @app.task(name="bill")
    def bill(fee: Fee) -> None:
        amounts.append(fee.amount)
        if current().attempt == 1:
            raise RetryLater(1, args=[fee])

    with Sandbox(app) as sandbox:
        app.ref("bill").enqueue(FEE)
        sandbox.run("1m", raise_errors=False)
    assert amounts == [500, 500]


def test_stored_instance_gets_the_default_of_a_new_field(app):
    @app.task
    def bill(fee: Fee) -> None: ...

    (fee,), _ = bill.signature.decode(*app.ref("bill")._get_signature().encode([{"amount": 500}], {}))
    assert (fee.amount, fee.tags, fee.rate) == (500, [], 0)


class Plan(enum.Enum):
    PRO = "pro"


@dataclasses.dataclass
class Invitation:
    address: Annotated[str, StringConstraints(to_lower=True, max_length=20)]


def test_only_a_broken_constraint_rejects_a_call(app):
    @app.task
    def invite(
        plan: Annotated[Plan, Field(strict=True)],
        record: Annotated[int | str, Field(union_mode="left_to_right")],
        seats: Annotated[int | None, Field(union_mode="left_to_right", gt=0)],
        invitation: Invitation,
    ) -> Invitation:
        assert (plan, record, invitation.address) == (Plan.PRO, 7, "kim@shop.example")
        return Invitation("Ada@shop.example")

    with Sandbox(app):
        assert invite.enqueue(Plan.PRO, 7, 1, Invitation("Kim@shop.example")).result().address == "ada@shop.example"
        for seats, address in ((0, "kim@shop.example"), (1, "k" * 21)):
            with pytest.raises(InvalidArgument, match=r"greater than 0|at most 20"):
                invite.enqueue(Plan.PRO, 7, seats, Invitation(address))
