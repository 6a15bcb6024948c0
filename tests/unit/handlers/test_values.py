"""Any value of a supported type arrives equal and of the same class, or the call raises."""

import os
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskmq import App, IdempotencyConflict, InvalidArgument, Retry, TaskState, current
from taskmq.testing import Sandbox


@dataclass(frozen=True)
class Sale:
    cents: int
    tags: frozenset[str] = frozenset()


@dataclass(frozen=True)
class DiscountedSale(Sale):
    discount: int = 0


class Item(msgspec.Struct):
    sales: list[Sale]


class Patch(pydantic.BaseModel):
    name: str | None = None
    request: UUID = pydantic.Field(default_factory=uuid4)
    discount: int = pydantic.Field(0, exclude=True)
    _note: str = pydantic.PrivateAttr("")


class AdminPatch(Patch):
    role: str = "user"


class Form(pydantic.BaseModel):
    patches: dict[int, Patch] = {}
    _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)


@dataclass
class Request:
    patches: list[Patch] = field(default_factory=list)


def make_patch(kind, values, note):
    patch = kind(**values)
    patch._note = note
    return patch


texts, numbers = st.text("ab é", max_size=3), st.integers(0, 2)
sales = st.builds(Sale, numbers, st.frozensets(texts, max_size=3)) | st.builds(DiscountedSale, numbers)
patches = st.builds(
    make_patch,
    st.sampled_from([Patch, Patch, Patch, AdminPatch]),
    st.fixed_dictionaries({}, optional={"name": st.none() | texts, "discount": st.integers(0, 1)}),
    st.sampled_from(["", "", "", "vip"]),
)
VALUES = [
    (set[str], st.sets(texts, max_size=4)),
    (dict[str, frozenset[date]], st.dictionaries(texts, st.frozensets(st.dates(), max_size=3), max_size=2)),
    (tuple[Decimal, bytes, UUID], st.tuples(st.decimals(-9, 9, places=2), st.binary(max_size=3), st.uuids())),
    (datetime | None, st.none() | st.datetimes(timezones=st.just(UTC))),
    (Sale, sales),
    (set[Sale], st.sets(sales, max_size=2)),
    (Sale | DiscountedSale, sales),
    (Item, st.builds(Item, st.lists(sales, max_size=2))),
    (Patch, patches),
    (Request, st.builds(Request, st.lists(patches, max_size=2))),
    (Form, st.builds(Form, patches=st.dictionaries(numbers, patches, max_size=2))),
]


def describe(value, *, with_unset):
    """Return the classes and the data of a value, without relying on the comparison under test."""

    def of(part):
        return describe(part, with_unset=with_unset)

    if isinstance(value, pydantic.BaseModel):
        set_names = with_unset and set(value.model_dump(exclude_unset=True))
        return type(value), of(dict(value)), getattr(value, "_note", ""), set_names
    if isinstance(value, Sale | Request | Item):
        return type(value), of(msgspec.structs.asdict(value) if isinstance(value, Item) else vars(value))
    if isinstance(value, dict):
        return {key: of(item) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(of(item)) for item in value)
    return (type(value), [of(item) for item in value]) if isinstance(value, list | tuple) else (type(value), value)


def send_through(route, annotation, value):
    """Return the value as it arrives by this route. Raise InvalidArgument if it is rejected."""
    app, arrived = App("memory://"), []

    def produce():
        return value

    def handler(argument=None):
        if route == "checkpoint":
            arrived.append(current().checkpoint("value", produce))
        elif route == "message":
            arrived.append(current().receive("value", type=annotation))
        elif route == "result":
            return value
        else:
            arrived.append(argument)
        return None

    produce.__annotations__ = {"return": annotation}
    handler.__annotations__ = {"return" if route == "result" else "argument": annotation}
    task = app.task(name="handler", retry=Retry(max_attempts=1))(handler)
    with Sandbox(app) as sandbox:
        if route == "step":
            handle = app.start(task.step(argument=value))
        else:
            handle = task.enqueue(value) if route == "argument" else task.enqueue()
        if route == "message":
            handle.send("value", value)
        sandbox.run(raise_errors=False)
        if handle.state() is not TaskState.SUCCEEDED:
            raise InvalidArgument(handle.info().error)
        return handle.result() if route == "result" else arrived[0]


@pytest.mark.parametrize("route", ["argument", "step", "result", "checkpoint", "message"])
def test_value_arrives_unchanged_or_is_rejected(route):
    counts = {"arrived": 0, "rejected": 0}

    @settings(max_examples=80, derandomize=True, database=None, deadline=None)
    @given(st.one_of([st.tuples(st.just(annotation), values) for annotation, values in VALUES]))
    def check(example):
        annotation, value = example
        try:
            arrived = send_through(route, annotation, value)
        except InvalidArgument as error:
            assert "would arrive" in str(error)  # noqa: PT017
            counts["rejected"] += 1
        else:
            with_unset = route in ("argument", "step")
            assert describe(arrived, with_unset=with_unset) == describe(value, with_unset=with_unset)
            counts["arrived"] += 1

    check()
    assert counts["arrived"] > 30
    assert counts["rejected"] > 3


def test_equal_calls_are_duplicates_by_name_and_by_position():
    with App("memory://") as app:
        bill = app.task(name="bill")(lambda sale, labels=None, rate=1: None).using(key="7")
        first = bill.enqueue(7, {"a": 1, "b": 2})
        assert bill.enqueue(labels={"b": 2, "a": 1}, sale=7).id == bill.enqueue(7, {"a": 1, "b": 2}, 1).id == first.id
        for args in ((7, {"a": 1, "b": 3}), (7.0, {"a": 1, "b": 2}), (7, {"a": True, "b": 2})):
            with pytest.raises(IdempotencyConflict):
                bill.enqueue(*args)


PRODUCER = """
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from taskmq import App

@dataclass
class Team:
    names: set[str]

app = App(sys.argv[1])

@app.task(name="invite")
def invite(names: set[str], team: Team | None = None): ...

names = set("abcdefgh")
for key, options, args in (
    ("plain", {}, (names, Team(names))),
    ("outlives", {"key_ttl": "30d"}, (names,)),
    ("moved", {"replace": True, "run_after": datetime(2026, 1, 1, tzinfo=UTC)}, (names, Team(names))),
):
    print(invite.using(key=key, **options).enqueue(*args).id)
"""


def test_calls_with_sets_are_duplicates_in_processes_with_different_hash_seeds(tmp_path):
    command = [sys.executable, "-c", PRODUCER, f"sqlite:///{tmp_path}/tasks.db"]
    first, second = (subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}) for seed in "12")
    assert first == second
    assert len(set(first.split())) == 3
