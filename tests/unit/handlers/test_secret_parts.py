"""The search for the TypedDicts that have encrypted parts."""

from typing import Annotated, TypedDict

from pydantic_core import core_schema

from taskmq import Encrypted
from taskmq._handlers import secret_parts
from taskmq._utils import field_types


class Card(TypedDict):
    card_number: Annotated[str, Encrypted]


class Wallet(TypedDict):
    wallet_cards: list[Card]


class Receipt(TypedDict):
    receipt_total: int


def test_classes_that_refer_to_each_other_are_read_once(monkeypatch):
    """FastAPI imports these classes. Reading all of them for each delayed a worker's first ``emit`` by seconds."""
    classes = tuple(kind for kind in dict.__subclasses__() if kind.__module__ == core_schema.__name__)
    read_classes, extra_items_of = [], field_types.extra_items_of
    field_types.clear_caches()
    monkeypatch.setattr(field_types, "extra_items_of", lambda kind: read_classes.append(kind) or extra_items_of(kind))
    assert secret_parts._select_encrypted_typed_dicts(classes) == []
    assert len(classes) > 50
    assert read_classes.count(core_schema.ListSchema) == 1


def test_only_classes_with_a_mark_at_some_depth_are_selected():
    classes = (core_schema.ListSchema, Wallet, dict, Receipt, Card, core_schema.IntSchema)
    assert secret_parts._select_encrypted_typed_dicts(classes) == [Wallet, Card]
    assert secret_parts._select_encrypted_typed_dicts(()) == []
