"""Read pydantic's models, and apply its constraints, such as those of ``PositiveInt``, outside a model.

A handler gets the result of exactly one validation, and a reader's ``Mode`` decides where that happens. The annotations
of a parameter or of a plain dataclass's field are applied when the task is read, so every route stores the value as it
was given. A pydantic dataclass validates itself when it is built, so its stored JSON is read without validation. JSON
that no instance has written is validated by the first process that has the handler's code.
"""

import re
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from copy import copy
from decimal import Decimal
from functools import cache, partial
from importlib.util import find_spec
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
lazy from pydantic import TypeAdapter

from taskmq._handlers.respelling import Shape, parts_by_key, respell, unknown_aliases
from taskmq._model.envelope import Envelope
from taskmq._utils.field_types import Member, is_pydantic_dataclass, walk

_CONSTRAINT_MODULES = ("pydantic", "annotated_types")
_PARSERS = frozenset(
    {"BeforeValidator", "EncodedBytes", "EncodedStr", "InstanceOf", "Json", "PlainValidator", "WrapValidator"}
)
"""The metadata that builds a value from other input. Outside a model, the caller passes the value itself."""
_ONLY_STRINGS = r'[\[{](?:"[^"\\]*+"[,:]?+)*+[\]}]'
_ANY_FRACTION = r"(?:^|[:,\[])\s*+-?\d++[.eE]"
_SIMPLE_MODULES = frozenset({"builtins", "datetime", "decimal", "uuid"})


def is_pydantic(kind: Any) -> bool:
    """Return whether pydantic decides how a class or an item of metadata is validated."""
    return hasattr(kind, "__get_pydantic_core_schema__")


@cache
def adapter_for(kind: Any) -> Any:
    """Return the TypeAdapter of a class of pydantic."""
    return TypeAdapter(kind)


def read_model(kind: Any, data: msgspec.Raw | bytes) -> Any:
    """Decode JSON with pydantic. Raise ValueError if it does not match."""
    return _validate(_reader_for(kind), bytes(data))


@cache
def _reader_for(kind: Any) -> Callable[[bytes], Any]:
    """Return a reader that avoids two flaws of pydantic 2.14: a Decimal passes through a float, and aliases differ."""
    validate: Callable[..., Any] = adapter_for(kind).validate_json
    members, shape = list(walk(kind, in_classes=True)), Shape(kind)
    aliases = {key: name for member in members for key, name in unknown_aliases(member.origin).items()}
    if aliases or is_pydantic_dataclass(members[0].origin):  # taskmq writes a dataclass by the names of its fields
        validate = partial(validate, by_name=True)
    decimal_keys = {
        str(key)
        for member in members
        for key, hint in parts_by_key(member.annotation, member.origin)[0].items()
        if _has_decimal(hint, in_classes=False)
    }
    has_new_names = any(key != name for key, name in aliases.items())
    if not (has_new_names or _has_decimal(kind)):
        return validate
    if has_new_names:
        return lambda data: validate(respell(data, shape))
    # taskmq writes a Decimal as a string, so its own JSON needs no change.
    has_simple_keys = all(key != "root" and key.isascii() and key.isidentifier() for key in decimal_keys)
    under_key = rf'"(?:{"|".join(decimal_keys)})"\s*+:\s*+(?!"|null|{_ONLY_STRINGS})'
    find_number = re.compile((under_key if decimal_keys and has_simple_keys else _ANY_FRACTION).encode()).search
    return lambda data: validate(respell(data, shape) if find_number(data) else data)


def _has_decimal(annotation: Any, *, in_classes: bool = True) -> bool:
    return any(member.origin is Decimal for member in walk(annotation, in_classes=in_classes))


def needs_json_text(kind: Any) -> bool:
    """Return whether msgspec 0.23 cannot build a class of pydantic: its hook gets floats, and checks the class."""
    return is_pydantic(kind) and (not hasattr(kind, "model_fields") or _has_decimal(kind))


def constraints_of(member: Member) -> list[Any]:
    """Return the metadata that pydantic would apply to a value. A discriminator belongs to the whole union."""
    return [
        item
        for item in member.metadata
        if (type(item).__module__.startswith(_CONSTRAINT_MODULES) or is_pydantic(item))
        and type(item).__name__ not in _PARSERS
        and getattr(item, "discriminator", None) is None
        and member.annotation is not type(None)
    ]


def validator_for(member: Member) -> Callable[[Any], Any] | None:
    """Return a function that applies a member's constraints to a decoded value, or None if it has none."""
    constraints = constraints_of(member)
    if not constraints or find_spec("pydantic") is None:  # annotated-types alone checks nothing
        return None
    # The value already has its type, so pydantic needs to know only that of a scalar or collection.
    kind = member.origin if member.origin.__module__ in _SIMPLE_MODULES else Any
    adapter = _constrained_adapter(kind, constraints)
    if adapter is None:
        parts = (part for constraint in constraints for part in _parts_of(constraint))
        adapter = _constrained_adapter(kind, [part for part in parts if _constrained_adapter(kind, [part])])
    assert adapter is not None
    return partial(_validate, adapter.validate_python)


def _constrained_adapter(kind: Any, constraints: list[Any]) -> Any:
    """Return the TypeAdapter of a type with these constraints, or None if one needs a model, as ``union_mode`` does."""
    constrained_type: Any = Annotated[kind, *constraints] if constraints else kind
    try:
        return TypeAdapter(constrained_type)
    except RuntimeError as error:  # pydantic 2.14 has no class for this error
        if not str(error).startswith("Unable to apply constraint"):
            raise
        return None


def _parts_of(constraint: Any) -> Iterator[Any]:
    """Yield the single constraints that a ``Field(…)`` combines, or any other metadata unchanged."""
    if type(constraint).__name__ == "FieldInfo":
        for item in constraint.metadata:
            yield from _parts_of(item)
    elif type(constraint).__name__ == "_PydanticGeneralMetadata":
        for name, value in vars(constraint).items():
            part = copy(constraint)
            part.__dict__ = {name: value}
            yield part
    else:
        yield constraint


def _validate(validate: Callable[[Any], Any], value: Any) -> Any:
    """Call a validator. Raise its error as a ValueError of one line, with the location of each problem."""
    try:
        return validate(value)
    except Exception as error:  # validators may raise anything
        if not hasattr(error, "errors"):
            raise ValueError(f"a validator raised {error!r}") from None
        problems = [(".".join(map(str, detail["loc"])), detail["msg"]) for detail in error.errors()]
        raise ValueError("; ".join(f"{path}: {text}" if path else text for path, text in problems)) from None


class Mode(NamedTuple):
    """What a decoder does with pydantic's annotations, and whether a pydantic dataclass validates its JSON."""

    annotations: Literal["apply", "check", "ignore"]
    validates_dataclasses: bool


STORED = Mode("apply", validates_dataclasses=False)
"""For JSON that taskmq has written from a value."""
FOREIGN = Mode("apply", validates_dataclasses=True)
"""For the stored JSON of a sender without the handler's code."""
INPUT = Mode("check", validates_dataclasses=True)
"""For a row, a file or a form, whose values then become the arguments of a call."""
ROUND_TRIP = Mode("check", validates_dataclasses=False)
"""For checking that a value will arrive as it was passed."""
BUILT = Mode("ignore", validates_dataclasses=False)
"""For the fields of a pydantic dataclass that has been validated already."""

reading_mode = ContextVar("taskmq.reading_mode", default=STORED)


def mode_of_arguments(envelope: Envelope) -> Mode:
    """Return the mode for a stored call. A step's result is an instance, also in a call that was sent by name."""
    return STORED if envelope.by_name is None or envelope.places else FOREIGN
