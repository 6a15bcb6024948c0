"""Single rules of the reader, on JSON that taskmq did not write, and on the routes of results and checkpoints."""

import sys
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple, NotRequired, Self, TypedDict, Unpack

import msgspec
import pydantic
import pytest

from taskmq import App, Encrypted, EncryptionError, IdempotencyConflict, InvalidArgument, Retry, TaskState, current
from taskmq._handlers.signature import Signature
from taskmq.testing import Sandbox

if TYPE_CHECKING:
    from collections.abc import Sequence
    from decimal import Decimal as Amount
    from sqlite3 import Connection

KEY = "A" * 43 + "="
SECRET = "ada-has-a-cold"
DAY = date(2027, 3, 1)


@dataclass(frozen=True)
class Card:
    number: str


@dataclass
class Bank:
    iban: str


@dataclass
class Ping:
    note: str = ""


@dataclass
class Payment:
    method: Card | Bank
    cents: pydantic.PositiveInt = 1
    tags: list[str] = field(default_factory=list)


class Paid(pydantic.BaseModel):
    kind: Literal["paid"]
    amount: Decimal


class Refunded(pydantic.BaseModel):
    kind: Literal["refunded"]
    amount: Decimal


class Prices(pydantic.BaseModel):
    prices: list[Decimal]


class User(pydantic.BaseModel):
    user_id: int = pydantic.Field(serialization_alias="userId")


class Row(NamedTuple):
    event: Paid
    is_sent: bool = False


class Wrapped(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    the_method: Card | Bank


class Totals(TypedDict, extra_items=date):
    count: int


class Named(TypedDict):
    name: str


class Draft(TypedDict):
    copies: Sequence[str]
    day: date


type Secret = Annotated[str, Encrypted]
type Method = Card | Bank
type Swapped[K, V] = tuple[V, K]
type Event = Annotated[Paid | Refunded, pydantic.Field(discriminator="kind")]
EXACT = Decimal("1.123456789012345670")


def signature_for(annotation):
    def handler(value): ...

    handler.__annotations__ = {"value": annotation}
    return Signature("handler", handler)


def read(annotation, json, method="decode"):
    return getattr(signature_for(annotation), method)(msgspec.Raw(f"[{json}]".encode()), msgspec.Raw(b"{}"))[0][0]


@pytest.mark.parametrize(
    ("annotation", "json", "value"),
    [
        (Method, '{"iban": "DE02", "id": 7}', Bank("DE02")),
        (Card, '{"$Card": {"number": "1"}}', Card("1")),
        (date | datetime, '"2027-03-01"', DAY),
        (list[float] | list[int], "[1]", [1]),
        (Event, f'{{"kind": "refunded", "amount": {EXACT}}}', Refunded(kind="refunded", amount=EXACT)),
        (Row, f'[{{"kind": "paid", "amount": {EXACT}}}]', Row(Paid(kind="paid", amount=EXACT))),
        (Prices, f'{{"prices": ["1",{EXACT}]}}', Prices(prices=[Decimal(1), EXACT])),
        (pydantic.RootModel[list[Decimal]], f"[{EXACT}]", pydantic.RootModel[list[Decimal]]([EXACT])),
        (Payment, '{"method": {"number": "1"}}', Payment(Card("1"))),
        (Wrapped, '{"type": "Wrapped", "theMethod": {"iban": "DE02"}}', Wrapped(Bank("DE02"))),
        (list[User], '[{"userId": 7}, {"user_id": 8}]', [User(user_id=7), User(user_id=8)]),
        (Totals, '{"count": 1, "acme": "2027-03-01"}', {"count": 1, "acme": DAY}),
        (Named | Card, '{"name": "Ada", "password": "x"}', {"name": "Ada"}),
        (Draft, '{"copies": ["a"], "day": "2027-03-01"}', {"copies": ["a"], "day": DAY}),
        (Swapped[int, date], '["2027-03-01", 1]', (DAY, 1)),
        (dict[str, object] | Method, '{"$set": {"a": 1}}', {"$set": {"a": 1}}),
        (pydantic.AwareDatetime, '"2027-03-01T00:00:00Z"', datetime(2027, 3, 1, tzinfo=UTC)),
    ],
)
def test_foreign_json_arrives_as_a_value_of_its_annotation(annotation, json, value):
    arrived = read(annotation, json)
    assert arrived == value
    assert repr(arrived) == repr(value) or annotation is pydantic.AwareDatetime


@pytest.mark.parametrize(
    ("annotation", "json", "error"),
    [
        (Method, "5", "expected `object`, got `int`"),
        (Method, '{"number": "1", "iban": "DE02"}', "several classes of its union, Card and Bank"),
        (Card | Ping, '{"number": 1}', "expected `str`, got `int`"),
        (Ping, '{"$Card": {"number": "1"}}', "another class than 'Card'"),
        (pydantic.PositiveInt, "-500", "greater than 0"),
        (list[Payment], '[{"method": {"number": "1"}, "cents": 0}]', r"greater than 0 - at `\$\[0\].cents`"),
        (Payment, "{}", "missing required field `method`"),
        (Wrapped, '{"theMethod": {"iban": "DE02"}, "x": 1}', "unknown field `x`"),
        (Totals, '{"count": 1, "acme": 3}', "expected `date`, got `int`"),
        (bool, "1", "expected `bool`"),
    ],
)
def test_json_that_matches_no_value_is_rejected(annotation, json, error):
    with pytest.raises(InvalidArgument, match=f"argument 'value: .* of handler: .*{error}"):
        read(annotation, json)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (pydantic.Base64Str, "hello!"),
        (pydantic.Base64Bytes, b"hello!"),
        (pydantic.Json[dict[str, int]], {"count": 1}),
        (Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))], ["a", "b"]),
        (pydantic.InstanceOf[Card], Card("1")),
    ],
)
def test_value_is_not_parsed_a_second_time(annotation, value, app):
    def echo(item: annotation) -> annotation:
        return item

    with Sandbox(app):
        assert app.task(name="echo")(echo).enqueue(value).result() == value


@pytest.mark.parametrize(
    ("annotation", "json", "value"),
    [
        (bool | None, "1", True),
        (dict[str, bool], '{"a": 0, "b": "t"}', {"a": False, "b": True}),
        (int | bool, "1", 1),
        (Method, r'"{\"iban\": \"DE02\"}"', Bank("DE02")),
        (list[int] | str, '"[1]"', "[1]"),
        (Row, f'[{{"kind": "paid", "amount": {EXACT}}}, 1]', Row(Paid(kind="paid", amount=EXACT), True)),
    ],
)
def test_row_may_have_the_spellings_of_a_database(annotation, json, value):
    assert repr(read(annotation, json, "decode_row")) == repr(value)


def test_unpacked_annotations_apply_to_each_argument():
    class Options(TypedDict):
        note: str
        day: NotRequired[date]

    def handler(*args: *tuple[int, date], **kwargs: Unpack[Options]): ...

    signature = Signature("handler", handler)
    args, kwargs = signature.encode((1, DAY), {"day": DAY})
    assert bytes(kwargs) == b'{"day":{"$date":"2027-03-01"}}'  # as version 2.0 reads it
    assert signature.decode(args, kwargs) == ([1, DAY], {"day": DAY})
    foreign_json = msgspec.Raw(b'{"note": "2027-03-01", "day": "2027-03-01"}')
    assert signature.decode(args, foreign_json)[1] == {"note": "2027-03-01", "day": DAY}
    with pytest.raises(InvalidArgument, match="argument 'day"):
        signature.encode((), {"day": "soon"})


def test_annotations_that_are_no_types_take_json_data():
    def handler[**P, *Ts](first: any, second: [int], third: tuple[*Ts], *args: P.args, **kwargs: P.kwargs): ...

    signature, call = Signature("handler", handler), ([1, [2], (3, 4), 5], {"name": "six"})
    assert signature.decode(*signature.encode(*call)) == call


@pytest.fixture
def app():
    return App("memory://", retry=Retry(max_attempts=1))


def test_bound_of_a_type_variable_is_its_type(app):
    @app.task
    def pay[T: Card](card: T) -> T:
        return card

    with Sandbox(app):
        assert pay.enqueue(Card("1")).result() == Card("1")


def test_checkpoint_of_a_method_that_returns_self_has_its_class(app):
    @dataclass
    class Charge:
        day: date

        @classmethod
        def create(cls, day: date) -> Self:
            return cls(day)

        def split(self) -> list[Self] | None:
            return [self, self]

    class Deposit(Charge): ...

    results = []

    @app.task
    def pay() -> None:
        task = current()
        results.append(task.checkpoint("create", partial(Deposit.create, DAY)))
        results.append(task.checkpoint("split", Charge(DAY).split))
        results.append(task.checkpoint("model", Prices.model_validate, {"prices": ["1.10"]}))

    with Sandbox(app):
        pay.enqueue().result()
    assert results == [Deposit(DAY), [Charge(DAY)] * 2, Prices(prices=[Decimal("1.10")])]


def test_number_is_no_key_where_it_would_arrive_as_a_string():
    signature = signature_for(dict[int | str, str])
    with pytest.raises(InvalidArgument, match="the key 1 is not a string"):
        signature.encode(({1: "a"},), {})
    assert signature.decode(*signature.encode(({"1": "a"},), {})) == ([{"1": "a"}], {})
    signature = signature_for(dict[int, str])
    assert signature.decode(*signature.encode(({1: "a"},), {})) == ([{1: "a"}], {})


def test_status_shows_a_union_without_its_tag(app):
    @app.task
    def choose() -> Method:
        return Bank("DE02")

    with Sandbox(app) as sandbox:
        task, workflow = choose.enqueue(), app.start({"method": choose.step()})
        sandbox.run()
        assert task.status().result == task.info().result == app.get(task.id).result == {"iban": "DE02"}
        assert task.result() == Bank("DE02")
        assert workflow.status().result == app.handle(workflow.id).status().result == {"method": {"iban": "DE02"}}


def test_steps_may_be_in_a_frozendict_but_not_in_an_object(app):
    @app.task
    def today() -> date:
        return DAY

    @app.task
    def year_of(days: frozendict[str, date]) -> int:
        return days["a"].year

    with Sandbox(app):
        assert repr(app.start(frozendict(a=today.step())).result()) == repr(frozendict(a=DAY))
        assert app.start(year_of.step(frozendict(a=today.step()))).result() == 2027
        with pytest.raises(InvalidArgument, match="put steps into lists or dicts"):
            app.start([today.step(), Card(today.step())])


def test_checkpoint_that_contradicts_its_annotation_is_kept_for_a_retry(app):
    calls = []

    def charge() -> int:
        calls.append("charge")
        return "receipt"

    def corrected_charge() -> str: ...

    functions = [charge]

    @app.task
    def buy() -> str:
        return current().checkpoint("charge", functions[-1])

    with Sandbox(app) as sandbox:
        handle = buy.enqueue()
        sandbox.run(raise_errors=False)
        assert "checkpoint 'charge' does not match its function's return type" in handle.info().error
        functions.append(corrected_charge)
        handle.retry()
        assert (handle.result(), calls) == ("receipt", ["charge"])


def test_parent_fails_if_a_result_contradicts_its_annotation(app):
    @app.task
    def count() -> int:
        return "three"

    @app.task
    def total() -> int:
        child = current().spawn("count", count.message())
        try:
            return current().result(child)
        except InvalidArgument:
            return 0

    with Sandbox(app) as sandbox:
        handle = total.enqueue()
        sandbox.run(raise_errors=False)
        assert handle.state() is TaskState.FAILED
        assert "child 'count': the result of" in handle.info().error


@pytest.mark.parametrize("keys", [[], [KEY]])
def test_unreadable_annotation_takes_only_json_data(keys):
    app = App("memory://", encryption_keys=keys)

    @app.task
    def price() -> Decimal:
        return Decimal(10)

    @app.task
    def triple(amount: Amount) -> Amount:
        return Decimal(amount) * 3

    with Sandbox(app) as sandbox:
        for call in (lambda: triple.enqueue(Decimal(10)), lambda: triple.step(price.step())):
            with pytest.raises(InvalidArgument, match=r"argument 'amount'.*`lazy import`"):
                call()
        assert not list(app.tasks())
        handle = triple.enqueue(10)
        sandbox.run(raise_errors=False)
        assert "`lazy import`" in handle.info().error


@pytest.mark.parametrize("keys", [[], [KEY]])
def test_decorator_may_supply_an_argument_of_an_unreadable_type(keys):
    app = App("memory://", encryption_keys=keys)

    def save(connection: Connection, name: str) -> int:
        return len(name)

    task = app.task(wraps(save)(lambda *args, **kwargs: save(None, *args, **kwargs)))
    with Sandbox(app):
        assert task.enqueue(SECRET).result() == task.enqueue(name=SECRET).result() == len(SECRET)


def test_item_of_a_batch_keeps_the_mark_of_an_alias():
    type Diagnoses = list[Annotated[str, Encrypted]]
    app = App("memory://", encryption_keys=[KEY])

    @app.batch(size=2)
    def index(diagnoses: Diagnoses) -> Diagnoses:
        return diagnoses

    with Sandbox(app):
        handle = index.enqueue(SECRET)
        assert handle.result() == SECRET
        assert SECRET not in repr(handle.info())


SHOP = """
lazy from lazy_vault import fetch_token
lazy import lazy_carrier
from taskmq import App, current

def sync():
    return len(current().checkpoint("token", lambda: fetch_token()))

def fulfil():
    try:
        current().checkpoint("book", lambda: lazy_carrier.book())
    except lazy_carrier.NoCapacity:
        action = "post"
    except Exception:
        action = "refund"
    current().receive("delivered")
    return action
"""
MODULES = {
    "lazy_shop": SHOP,
    "lazy_vault": f"from {__name__} import SECRET, Secret\ndef fetch_token() -> Secret: return SECRET",
    "lazy_carrier": "from lazy_errors import NoCapacity\ndef book(): raise NoCapacity",
    "lazy_errors": "class NoCapacity(Exception): ...",
}


@pytest.fixture
def import_shop(tmp_path, monkeypatch):
    """Return a function that imports the shop as a new process would."""

    def forget():
        for name in MODULES:
            sys.modules.pop(name, None)

    for name, source in MODULES.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda: forget() or import_module("lazy_shop")
    forget()


def test_lambda_with_a_lazily_imported_secret_is_encrypted_or_refused(import_shop):
    app, app_without_key = App("memory://", encryption_keys=[KEY]), App("memory://")
    with Sandbox(app):
        handle = app.task(import_shop().sync).enqueue()
        assert handle.result() == len(SECRET)
        assert SECRET not in repr(handle.checkpoints())
    with Sandbox(app_without_key) as sandbox:
        handle = app_without_key.task(import_shop().sync).enqueue()
        with pytest.raises(EncryptionError):
            sandbox.run()
        assert SECRET not in repr(handle.checkpoints())


def test_replay_raises_the_class_that_a_lazily_imported_package_exports(app, import_shop):
    shops = [import_shop()]
    fulfil = app.task(name="fulfil")(lambda: shops[-1].fulfil())
    with Sandbox(app) as sandbox:
        handle = fulfil.enqueue()
        sandbox.run()
        shops.append(import_shop())
        handle.send("delivered", True)
        assert handle.result() == "post"


def test_external_id_compares_values_and_not_their_json():
    @dataclass
    class Payout:
        invoices: frozenset[str]
        note: Annotated[str, Encrypted] = field(default="", compare=False)

    with App("memory://", encryption_keys=[KEY]) as app:

        @app.task(name="pay")
        def pay(payout: Payout) -> None: ...

        pay_once = pay.using(external_id="event-7")
        first = pay_once.enqueue({"invoices": ["a", "b"]})
        assert pay_once.enqueue(payout={"invoices": ["b", "a"], "note": ""}).id == first.id
        assert pay_once.enqueue(Payout(frozenset("ab"), "other")).id != first.id


@pytest.mark.parametrize("options", [{}, {"key_ttl": "30d", "retention": 0}], ids=["record", "only the key"])
def test_key_matches_a_call_that_was_stored_as_plaintext(tmp_path, options):
    def mail(copies: Sequence[str]) -> None: ...

    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url) as old_app, App(url, encryption_keys=[KEY]) as new_app:
        old_mail, new_mail = old_app.task(mail), new_app.task(mail)
        first = old_mail.using(key="7", **options).enqueue(["ada"])
        workflow = old_app.start(old_mail.step(["ada"]), key="8")
        with old_app.worker() as worker:
            worker.drain(20)
        assert new_mail.using(key="7", **options).enqueue(["ada"]).id == first.id
        assert new_app.start(new_mail.step(["ada"]), key="8").id == workflow.id
        with pytest.raises(IdempotencyConflict):
            new_mail.using(key="7", **options).enqueue(["bob"])
        with pytest.raises(IdempotencyConflict):
            new_app.start(new_mail.step(["bob"]), key="8")


def test_handler_that_returns_none_may_have_a_result_from_complete():
    def credit() -> None: ...

    assert Signature("credit", credit).decode_result("booked") == "booked"
