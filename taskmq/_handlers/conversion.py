"""Values on their way to JSON and back, by what a handler's annotations say.

msgspec does the work. Added to its types are pydantic models, and classes whose text says all of them: paths, IP
addresses, fractions, time zones. Subclasses of str, int, float and bytes and Django's lazy strings are sent as their
base type.

Where msgspec has no decoder for an annotation, because JSON cannot tell the members of a union apart (``UUID | str``,
two dataclasses), JSON data arrives as it is, and any other value travels under the name of its class:
``{"$UUID": "018f…"}``.
"""

from __future__ import annotations

import sys
import types
import typing
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from typing import Any

import msgspec

from taskmq._utils.validation import short

_FROM_TEXT = frozenset({"pathlib", "ipaddress", "fractions", "zoneinfo"})
"""Modules whose classes are built from their own text."""
_SCALARS = frozenset({str, int, float, bool, type(None)})
_BASE_TYPES: dict[type, Callable[[Any], Any]] = {
    str: str.__str__,  # not str(): a subclass may override __str__
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
}
_DATA = _SCALARS | {list, tuple, dict}
_COLLECTIONS: dict[str, Callable[[Iterable[Any]], Any]] = {"$tuple": tuple, "$set": set, "$frozenset": frozenset}


class Converter:
    """One annotation, in both directions.

    ``typed``  it says something · ``named``  what JSON alone cannot say, if that is so
    """

    __slots__ = ("decode", "encode", "named", "typed")

    def __init__(self, annotation: Any) -> None:
        self.typed = annotation is not Any and annotation is not object
        self.named: Named | None = None
        self.encode: Callable[[Any], bytes] = encode
        self.decode: Callable[[msgspec.Raw | bytes], Any] = decode_any
        if self.typed:
            try:
                self.decode = msgspec.json.Decoder(annotation, dec_hook=from_data).decode
            except Exception:  # whatever an annotation's classes raise when they are looked at
                self.named = Named(annotation)
                self.encode, self.decode = self.named.encode, self.named.decode


# ── what msgspec does not know ───────────────────────────────────────────────────────────────────────────────────────


def _to_data(value: Any) -> Any:
    kind: Any = type(value)
    if _is_pydantic(kind):
        return msgspec.Raw(_adapter(kind).dump_json(value, by_alias=True, round_trip=True))
    if _is_from_text(kind) or kind is str:  # msgspec before 0.22 asks about the value of an enum that is a key
        return str(value)
    if (base := base_value(value)) is not value:
        return base
    raise TypeError(f"Object of type {kind.__name__} is not JSON serializable")


def base_value(value: Any) -> Any:
    """Return a lazy string or an instance of a subclass of a basic type as that type, and other values unchanged."""
    django = sys.modules.get("django.utils.functional")
    if django is not None and isinstance(value, django.Promise) and hasattr(value, "_proxy____cast"):
        evaluated = value._proxy____cast()
        value = evaluated if isinstance(evaluated, str) else value
    for base, convert in _BASE_TYPES.items():
        if issubclass(type(value), base) and type(value) is not bool:
            return convert(value)
    return value


def from_data(kind: Any, data: Any) -> Any:
    """An instance of a class that msgspec does not know; what it is not, msgspec refuses."""
    if _is_pydantic(kind):
        try:
            return _adapter(kind).validate_json(encode(data))
        except Exception as error:  # whatever its validators raise
            raise ValueError(_in_one_line(error)) from None
    if isinstance(kind, type) and type(data) in (str, int, float) and issubclass(kind, (str, int, float)):
        base = next(base for base in _BASE_TYPES if issubclass(kind, base))
        return kind(msgspec.convert(data, base))
    return kind(data) if isinstance(data, str) and _is_from_text(kind) else data


encode = msgspec.json.Encoder(enc_hook=_to_data).encode
decode_any = msgspec.json.Decoder().decode


def to_builtins(value: Any) -> Any:
    """What JSON has of a value, but for numbers that it does not have."""
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_to_builtin)


def _to_builtin(value: Any) -> Any:
    return base_value(value) if isinstance(value, float) else decode_any(encode(value))


def changes(value: Any, classes: Collection[type]) -> str | None:
    """Why a pydantic value would arrive as another one, if it would: a secret is sent as stars, for example."""
    kind: Any = type(value)
    if not _is_pydantic(kind) or isinstance(value, msgspec.Struct):
        return None
    if kind not in classes:
        return f"{kind.__name__} would arrive as a class that it is derived from"
    adapter = _adapter(kind)
    try:
        arrived = adapter.validate_json(adapter.dump_json(value, by_alias=True, round_trip=True))
    except Exception as error:  # whatever its validators raise
        return f"this {kind.__name__} does not pass its own checks: {_in_one_line(error)}"
    before, after = adapter.dump_python(value, round_trip=True), adapter.dump_python(arrived, round_trip=True)
    if before == after:
        return None
    fields = [name for name in before if before[name] != after.get(name)] if isinstance(before, dict) else []
    return f"this {kind.__name__} would not arrive as it is" + (f", for its {', '.join(fields)}" if fields else "")


def schema_of(kind: Any) -> Any:
    """The JSON schema of a pydantic class; raises NotImplementedError for others."""
    if not _is_pydantic(kind):
        raise NotImplementedError
    return _adapter(kind).json_schema()


def _is_pydantic(kind: Any) -> bool:
    return hasattr(kind, "__get_pydantic_core_schema__")


@cache
def _adapter(kind: Any) -> Any:
    from pydantic import TypeAdapter  # who has such a class has pydantic

    return TypeAdapter(kind)


def _in_one_line(error: Exception) -> str:
    """The faults of a pydantic ValidationError, each with its place; of another error what it is."""
    if not hasattr(error, "errors"):
        return f"a validator raised {error!r}"
    faults = [(".".join(map(str, fault["loc"])), fault["msg"]) for fault in error.errors()]
    return "; ".join(f"{place}: {text}" if place else text for place, text in faults)


def lower_first(error: Exception) -> str:
    """What an error says, to go on after a colon."""
    text = str(error)
    return text[:1].lower() + text[1:]


def _is_from_text(kind: Any) -> bool:
    return any(base.__module__.partition(".")[0] in _FROM_TEXT for base in getattr(kind, "__mro__", ()))


# ── what JSON cannot tell apart ──────────────────────────────────────────────────────────────────────────────────────


class Named:
    """An annotation for which msgspec has no decoder: whatever is no JSON data is sent under the name of its class."""

    def __init__(self, annotation: Any) -> None:
        self._names: dict[type, str] = {}
        self._decoders: dict[str, Callable[[bytes], Any]] = {}
        self._members = _members(annotation)
        for kind, part in parts(annotation):
            if kind not in self._names and kind not in _DATA and not typing.is_typeddict(kind):
                name = f"${kind.__name__}"
                self._names[kind] = f"${kind.__module__}.{kind.__qualname__}" if name in self._decoders else name
                self._decoders[self._names[kind]] = _decoder(part)
            elif kind is tuple:
                self._names[kind] = "$tuple"

    def encode(self, value: Any) -> bytes:
        """The value as JSON, with names."""
        return encode(self._name(value))

    def misfit(self, value: Any, data: bytes, *, plain: bool) -> str | None:
        """Why a value does not fit, or would not arrive as it is. ``plain``: it is JSON data."""
        if not plain:
            arrived = self.decode(data)  # its class may not say what is equal, and a set has no order
            return None if arrived == value or self.encode(arrived) == data else f"{short(value)} would arrive changed"
        faults = []
        for decode in self._members:
            try:
                decode(data)
            except Exception as error:  # whatever a class raises that checks itself
                faults.append(lower_first(error))
            else:
                return None
        return "; or ".join(dict.fromkeys(faults)) or None

    def decode(self, data: msgspec.Raw | bytes) -> Any:
        """What was sent."""
        found = decode_any(data)
        return self._build(found) if b'"$' in bytes(data) else found

    def _name(self, value: Any) -> Any:
        kind = type(value)
        if kind is dict:
            for key in value:
                if not isinstance(key, str):
                    raise TypeError(f"the key {short(key)} would arrive as text")
            return {key: self._name(item) for key, item in value.items()}
        if kind is list or (kind is tuple and kind not in self._names):
            return [self._name(item) for item in value]
        name = self._names.get(kind) or next((self._names[one] for one in self._names if isinstance(value, one)), None)
        if kind in _SCALARS or name is None:
            return value
        return {name: [self._name(item) for item in value] if name in _COLLECTIONS else value}

    def _build(self, data: Any) -> Any:
        if type(data) is list:
            return [self._build(item) for item in data]
        if type(data) is not dict:
            return data
        name = next(iter(data), "")
        if len(data) == 1 and name in _COLLECTIONS:
            return _COLLECTIONS[name](map(self._build, data[name]))
        if len(data) == 1 and name in self._decoders:
            return self._decoders[name](encode(data[name]))
        return {key: self._build(item) for key, item in data.items()}


def _members(annotation: Any) -> list[Callable[[bytes], Any]]:
    """The decoders of a union's members; none if it is no union, or msgspec does not know one of them."""
    if typing.get_origin(annotation) is typing.Annotated:
        return _members(typing.get_args(annotation)[0])
    if typing.get_origin(annotation) not in (typing.Union, types.UnionType):
        return []
    try:
        return [msgspec.json.Decoder(one, dec_hook=from_data).decode for one in typing.get_args(annotation)]
    except Exception:
        return []


def _decoder(annotation: Any) -> Callable[[bytes], Any]:
    try:
        return msgspec.json.Decoder(annotation, dec_hook=from_data).decode
    except Exception as error:
        why = f"nothing can read {short(annotation)} back from JSON: {error}".replace("\n", " ")

        def refuse(_: bytes) -> Any:
            raise TypeError(why)

        return refuse


def parts(annotation: Any, seen: dict[int, Any] | None = None) -> Iterator[tuple[type, Any]]:
    """The classes in an annotation, each with the part that speaks of it."""
    seen = {} if seen is None else seen
    if id(annotation) in seen:
        return
    seen[id(annotation)] = annotation
    origin, inside = typing.get_origin(annotation), typing.get_args(annotation)
    if typing.is_typeddict(annotation):
        inside = tuple(typing.get_type_hints(annotation, include_extras=True).values())
    elif origin is typing.Annotated:
        origin, inside = None, inside[:1]
    elif not isinstance(annotation, type):  # a NewType or a type alias stands for another type
        inside += tuple(
            getattr(annotation, name) for name in ("__supertype__", "__value__") if hasattr(annotation, name)
        )
    for kind in (annotation, origin):
        if isinstance(kind, type) and kind is not Any and kind is not types.UnionType:
            yield kind, annotation
    for part in inside:
        yield from parts(part, seen)
