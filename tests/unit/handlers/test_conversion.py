"""Conversion of types that msgspec does not support or that JSON cannot distinguish."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, IPv6Network
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, Optional, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_validator,
)

from taskmq import InvalidArgument
from taskmq._handlers.signature import Signature

SOME_ID = UUID("018f3b1e-7c00-7000-8000-000000000001")


class Line(BaseModel):
    price: Decimal = Field(gt=0)
    on: date | None = None


class Order(BaseModel):
    model_config = ConfigDict(extra="forbid", populate_by_name=True)

    id: UUID
    lines: list[Line] = Field(default=[], alias="orderLines")
    site: HttpUrl | None = None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def total(self) -> Decimal:
        return sum((line.price for line in self.lines), Decimal(0))


class Tags(RootModel[set[str]]):
    pass


class Login(BaseModel):
    name: str
    password: SecretStr


class Upper(BaseModel):
    text: str

    @field_validator("text")
    @classmethod
    def louder(cls, text: str) -> str:
        return text + "!"


class Listed(BaseModel):
    sku: str

    @field_validator("sku")
    @classmethod
    def known(cls, sku: str) -> str:
        return {"tea": sku}[sku]


@dataclass
class Parcel:
    line: Line
    to: Path


@dataclass
class Letter:
    to: UUID | str


class Whom(TypedDict):
    id: UUID | str


class Item(msgspec.Struct):
    sku: str
    at: datetime | None = None


LINE = Line(price=Decimal("2.50"), on=date(2026, 2, 28))
ORDER = Order(id=SOME_ID, orderLines=[LINE], site=HttpUrl("https://example.org/x"))


def handler_of(annotation: Any) -> Signature:
    def handler(x: Any) -> Any: ...

    handler.__annotations__ = {"x": annotation, "return": annotation}
    return Signature("m.f", handler)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Line, LINE),
        (Order, ORDER),
        (list[Order], [ORDER, ORDER]),
        (dict[str, Line], {"a": LINE}),
        (Optional[Line], LINE),  # noqa: UP045  # as people write it
        (Line | None, None),
        (Line | Order, ORDER),
        (list[Line | Item | str], ["a", LINE, Item("b", datetime(2026, 3, 1, tzinfo=UTC))]),
        (Tags, Tags({"a", "b"})),
        (HttpUrl, HttpUrl("https://example.org/")),
        (Parcel, Parcel(LINE, Path("/tmp/x"))),
        (Path, Path("/tmp/x")),
        (PurePosixPath | None, PurePosixPath("x")),
        (Fraction, Fraction(1, 3)),
        (IPv4Address, IPv4Address("10.0.0.1")),
        (list[IPv6Network], [IPv6Network("::/64")]),
        (ZoneInfo, ZoneInfo("Europe/Berlin")),
        (UUID | str, SOME_ID),
        (UUID | str, str(SOME_ID)),
        (str | Path, Path("/tmp/x")),
        (str | Path, "/tmp/x"),
        (date | datetime, date(2026, 3, 1)),
        (date | datetime, datetime(2026, 3, 1, tzinfo=UTC)),
        (dict[str, set[int] | bytes], {"a": {1, 2}, "b": b"\xff"}),
        (bytes | str | None, None),
        (Annotated[Line | Order, Field(description="either")], LINE),
        (Sequence[Line | str], [LINE, "a"]),
        (tuple[UUID | str, int], (SOME_ID, 1)),
        (set[UUID | str], {SOME_ID, "a"}),
        (Whom, {"id": SOME_ID}),
    ],
)
def test_values_round_trip_with_their_types(annotation: Any, value: Any) -> None:
    signature = handler_of(annotation)
    (arrived,), _ = signature.decode(*signature.encode((value,), {}))
    result = signature.encode_result(value)
    back = None if result is None else signature.decode_result(msgspec.json.decode(result))
    assert (arrived, type(arrived), back, type(back)) == (value, type(value), value, type(value))


@pytest.mark.parametrize(
    ("annotation", "value", "why"),
    [
        (Line, {"price": "-1"}, "price: Input should be greater than 0"),
        (list[Order], [{"id": 5}], r"id: UUID input should be .*\$\[0\]"),
        (Line, ORDER, "Order would not keep its type; pass a value of the declared type"),
        (Line, 5, "input should be an object"),
        (Login, Login(name="a", password=SecretStr("b")), "Login.password would arrive changed"),
        (Upper, Upper(text="a"), "Upper.text would arrive changed"),
        (Line, Line.model_construct(price=Decimal(-1)), "price: Input"),
        (Listed, {"sku": "none"}, r"a validator raised KeyError\('none'\)"),
        (
            Listed,
            Listed.model_construct(sku="none"),
            r"a validator raised KeyError\('none'\)",
        ),
        (UUID | str, 5, "expected `uuid`, got `int`; or expected `str`, got `int`"),
        (Line | Item, {"sku": 5}, r"price: Field required; or expected `str`, got `int` - at `\$.sku`"),
        (UUID | str, Decimal(1), "Decimal would not keep its type; pass a value of the declared type"),
        (BaseModel, LINE, "Line would arrive as BaseModel"),
        (dict[UUID | str, int], {SOME_ID: 1}, "the key UUID.* would arrive as a string"),
        (Letter, Letter(SOME_ID), "Letter.* UUID would arrive as str"),
    ],
    ids=str,
)
def test_mismatch_error_names_invalid_part(annotation: Any, value: Any, why: str) -> None:
    with pytest.raises(InvalidArgument, match=why) as caught:
        handler_of(annotation).encode((value,), {})
    assert "\n" not in str(caught.value)
    assert "annotate" not in str(caught.value)


def test_changed_model_changes_signature() -> None:
    with_tax = create_model("Line", __module__=__name__, price=Decimal, on=date, tax=int)
    assert inspect.formatannotation(with_tax) == inspect.formatannotation(Line)
    assert len({handler_of(kind).mark for kind in (Line, with_tax, list[Line], list[with_tax])}) == 4
    assert handler_of(Line).mark == handler_of(Line).mark


def test_subclasses_of_basic_types_are_sent_as_their_base_type() -> None:

    class Count(int): ...

    class Ratio(float): ...

    class Markup(str):
        __slots__ = ()

        def __str__(self) -> str:
            return "overridden"

    def handler(text, anything):  # type: ignore[no-untyped-def]
        return None

    handler.__annotations__ = {"text": Markup}
    signature = Signature("handler", handler)
    wire = signature.encode([Markup("<b>"), {Markup("k"): [Count(1), Ratio(0.5)]}], {})
    (text, anything), _ = signature.decode(*wire)
    assert (type(text), text, anything) == (Markup, "<b>", {"k": [1, 0.5]})
    with pytest.raises(InvalidArgument, match="nan is not a JSON number"):
        signature.encode([Markup(""), Ratio("nan")], {})
