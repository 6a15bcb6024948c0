"""Generate annotations as source code, each with a value, its JSON as another program writes it, and a type check."""

import itertools
import sys
import types
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from typing import NamedTuple
from uuid import UUID

from hypothesis import strategies as st

SECRET = "ada-has-a-cold"
HEADER = """
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID
import msgspec, pydantic
from taskmq import Encrypted
from GENERATED_NAMES import Hidden as Eager
lazy from GENERATED_NAMES import Hidden as Lazy, Amount as LazyAmount
if TYPE_CHECKING:
    from GENERATED_NAMES import Hidden as Checked, Amount as CheckedAmount
MISSING = sentinel("MISSING")
"""
NAMES = """
from decimal import Decimal as Amount
from typing import Annotated
from taskmq import Encrypted
type Hidden = Annotated[str, Encrypted]
"""
_numbers = itertools.count()


class Case(NamedTuple):
    """An annotation, the definitions that it needs, and the source and JSON of a value.

    ``accepts`` checks a value against the annotation, given the module's names, without any code of taskmq.
    """

    annotation: str
    value: str
    json: str
    accepts: Callable[[object, dict], bool]
    definitions: str = ""


def _leaf(annotation, value, json, kind):
    return Case(annotation, value, json, lambda arrived, _: type(arrived) is kind)


AMOUNT = "1.123456789012345678"
READABLE_LEAVES = [
    _leaf("int", "7", "7", int),
    _leaf("float", "1.5", "1.5", float),
    _leaf("bool", "True", "true", bool),
    _leaf("str", "'text'", '"text"', str),
    _leaf("date", "date(2027, 3, 1)", '"2027-03-01"', date),
    _leaf("UUID", "UUID(int=5)", f'"{UUID(int=5)}"', UUID),
    _leaf("Decimal", f"Decimal('{AMOUNT}')", AMOUNT, Decimal),
    _leaf("LazyAmount", f"Decimal('{AMOUNT}')", AMOUNT, Decimal),
    Case("pydantic.PositiveInt", "7", "7", lambda arrived, _: type(arrived) is int and arrived > 0),
]
PLAIN_LEAVES = [*READABLE_LEAVES, _leaf("CheckedAmount", f"Decimal('{AMOUNT}')", AMOUNT, Decimal)]
SECRET_LEAVES = [
    _leaf(name, repr(SECRET), f'"{SECRET}"', str) for name in ("Annotated[str, Encrypted]", "Eager", "Lazy", "Checked")
]

# The annotation, the value, its JSON and the class. "T" stands for the inner annotation, and "V" for its value or JSON.
_COLLECTIONS = [
    ("list[T]", "[V]", "[V]", list),
    ("Sequence[T]", "[V]", "[V]", list),
    ("tuple[T, ...]", "(V,)", "[V]", tuple),
    ("dict[str, T]", "{'k': V}", '{"k": V}', dict),
    ("Mapping[str, T]", "{'k': V}", '{"k": V}', dict),
    ("frozendict[str, T]", "frozendict(k=V)", '{"k": V}', frozendict),
]
# The annotation and its definition, in which "N" is a new name. A value of the inner annotation is one of these.
_SYNONYMS = [
    ("N", "type N = T"),
    ("N[T]", "type N[X] = X"),
    ("N[int, T]", "type N[X, Y] = Annotated[Y, 'note']"),
    ("N", "type N_ = T\nN = NewType('N', N_)"),
    ("Annotated[T, 'note']", ""),
    ("T | MISSING", ""),
]
# The annotation, its definition and a value. The field's name is the class's name in lowercase.
_RECORDS = [
    ("N", "@dataclass\nclass N:\n    n: T", "N(V)"),
    ("N[T]", "@dataclass\nclass N[X]:\n    n: X", "N(V)"),
    ("N", "type N__ = T\n@dataclass\nclass N_[X]:\n    n: X\n@dataclass\nclass N(N_[N__]): ...", "N(V)"),
    ("N", "class N(msgspec.Struct):\n    n: T", "N(V)"),
    ("N", "class N(TypedDict):\n    n: T\n    other: NotRequired[int]", "dict(n=V)"),
    ("N[T]", "class N[X](TypedDict):\n    n: X", "dict(n=V)"),
    ("N", "type N_ = T\nclass N(TypedDict, extra_items=N_): ...", "dict(n=V)"),
]
_MODELS = [
    ("N", "class N(pydantic.BaseModel):\n    n: T", "N(n=V)"),
    ("N", "class N(pydantic.BaseModel):\n    n: T = pydantic.Field(serialization_alias='nOut')", "N(n=V)"),
    ("N[T]", "class N[X](pydantic.BaseModel):\n    n: Annotated[X, 'note']", "N[T](n=V)"),
]


def _fill(template, inner, name="", value=""):
    words = {"T": inner.annotation, "V": value, "N": name, "N_": f"{name}_", "N__": f"{name}__", "n": name.lower()}
    pieces = ("".join(group) for _, group in itertools.groupby(template, lambda char: char.isalpha() or char == "_"))
    return "".join(words.get(piece, piece) for piece in pieces)


def _collection(inner, form):
    annotation, value, json, kind = form

    def accepts(arrived, names):
        items = arrived.values() if isinstance(arrived, dict | frozendict) else arrived
        return type(arrived) is kind and all(inner.accepts(item, names) for item in items)

    parts = _fill(annotation, inner), _fill(value, inner, value=inner.value), _fill(json, inner, value=inner.json)
    return Case(*parts, accepts, inner.definitions)


def _synonym(inner, form):
    annotation, definition = (_fill(text, inner, name) for name in [f"C{next(_numbers)}"] for text in form)
    return inner._replace(annotation=annotation, definitions=f"{inner.definitions}\n{definition}")


def _record(inner, form):
    name = f"C{next(_numbers)}"
    annotation, definition, value = (_fill(text, inner, name, inner.value) for text in form)

    def accepts(arrived, names):
        if "TypedDict" not in form[1]:
            return isinstance(arrived, names[name]) and inner.accepts(getattr(arrived, name.lower()), names)
        has_keys = type(arrived) is dict and ("extra_items" in form[1] or name.lower() in arrived)
        return has_keys and all(inner.accepts(item, names) for key, item in arrived.items() if key != "other")

    return Case(annotation, value, f'{{"{name.lower()}": {inner.json}}}', accepts, f"{inner.definitions}\n{definition}")


def _union(chosen, other, is_first):
    members = (chosen, other) if is_first else (other, chosen)
    return chosen._replace(
        annotation=" | ".join(member.annotation for member in members),
        accepts=lambda arrived, names: chosen.accepts(arrived, names) or other.accepts(arrived, names),
        definitions=f"{chosen.definitions}\n{other.definitions}",
    )


def cases(leaves, depth=3, others=PLAIN_LEAVES):
    """Return a strategy for cases whose value contains that of one of the ``leaves``. Unions add ``others``."""
    leaf = st.sampled_from(leaves)
    if depth == 0:
        return leaf
    inner, other = cases(leaves, depth - 1, others), cases(others, min(depth - 1, 1), others)
    readable_leaf = st.sampled_from([case for case in leaves if "Checked" not in case.annotation])
    return st.one_of(
        leaf,
        st.builds(_collection, inner, st.sampled_from(_COLLECTIONS)),
        st.builds(_synonym, inner, st.sampled_from(_SYNONYMS)),
        st.builds(_record, inner, st.sampled_from(_RECORDS)),
        st.builds(_record, readable_leaf, st.sampled_from(_MODELS)),
        st.builds(_union, inner, other, st.booleans()),
    )


def load(case, folder):
    """Return the names of a module with the case's ``handler(argument)``, ``produce()`` and ``VALUE``."""
    functions = (
        f"def handler(argument: {case.annotation}): ...\n"
        f"def produce() -> {case.annotation}: return VALUE\n"
        f"type Message = {case.annotation}\n"
        f"VALUE = {case.value}\n"
    )
    source = f"{HEADER}{case.definitions}\n{functions}".replace("GENERATED_NAMES", "generated_names")
    module = sys.modules["generated_module"] = types.ModuleType("generated_module")
    module.__file__ = str(path := folder / f"generated_{next(_numbers)}.py")
    path.write_text(source)
    exec(compile(source, path, "exec"), vars(module))
    return vars(module)
