"""Rewrite JSON whose writer spells a value differently from its reader. No number passes through a float."""

from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from decimal import Decimal
from typing import Any, get_args

import msgspec

from taskmq._utils.field_types import (
    extra_items_of,
    fields_by_key,
    is_pydantic_dataclass,
    is_record,
    members_of,
    with_arguments,
)

_decode_exactly = msgspec.json.Decoder(float_hook=msgspec.Raw).decode
_BOOLEANS = frozendict({0: False, 1: True, "f": False, "t": True})


class Shape:
    """The classes that one place in a JSON document may have, and the shapes of the places in it."""

    def __init__(self, *annotations: Any) -> None:
        members = members_of(*annotations)
        while root_models := [member for member in members if getattr(member.origin, "__pydantic_root_model__", False)]:
            roots = members_of(*(fields_by_key(member.origin)["root"][1] for member in root_models))
            members = [member for member in members if member not in root_models] + roots
        self.kinds = {member.origin for member in members} - {type(None)}
        self.field_names = {key: name for kind in self.kinds for key, name in unknown_aliases(kind).items()}
        self._parts = [parts_by_key(member.annotation, member.origin) for member in members]
        self._keys = {key for fields, _ in self._parts for key in fields}
        self._shapes: dict[int | str | None, Shape] = {}

    def at(self, key: int | str) -> Shape:
        """Return the shape of an element or entry."""
        field_key = key if key in self._keys else None
        if field_key not in self._shapes:
            parts = (fields.get(key, item_type) for fields, item_type in self._parts)
            self._shapes[field_key] = Shape(*(part for part in parts if part is not None))
        return self._shapes[field_key]


def parts_by_key(annotation: Any, kind: Any) -> tuple[dict[int | str, Any], Any]:
    """Return the annotations of a member's fields or positions, and that of its other items, or None without any."""
    arguments = get_args(annotation)
    if kind is tuple and annotation is not tuple and ... not in arguments:
        return dict(enumerate(arguments)), None
    if not (is_record(kind) or hasattr(kind, "model_fields")):
        items = [argument for argument in arguments if argument is not ...]
        return {}, (items or [Any])[-1] if kind is Any or _is_structured(kind) else None
    fields = {key: with_arguments(hint, annotation) for key, (_, hint) in fields_by_key(kind).items()}
    for name, field in getattr(kind, "model_fields", {}).items():
        fields |= dict.fromkeys(accepted_keys(name, field), fields[name])
    fields = {key: fields[name] for key, name in dataclass_aliases(kind).items()} | fields
    extra_items = extra_items_of(kind)
    return fields, extra_items and with_arguments(extra_items, annotation)


def accepted_keys(name: str, field: Any) -> list[str]:
    """Return the keys under which pydantic reads a model's field."""
    alias = field.validation_alias or name
    return [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]


def dataclass_aliases(kind: Any) -> dict[int | str, str]:
    """Return the keys under which a pydantic dataclass reads its fields, each with the name of its field."""
    fields = kind.__pydantic_fields__.items() if is_pydantic_dataclass(kind) else ()
    return {key: name for name, field in fields if name in fields_by_key(kind) for key in accepted_keys(name, field)}


def unknown_aliases(kind: Any) -> dict[str, str]:
    """Return the keys that a model writes and does not read, each with the name of its field."""
    fields = kind.model_fields.items() if hasattr(kind, "model_fields") else ()
    written_keys = ((field.serialization_alias or name, name, field) for name, field in fields)
    return {key: name for key, name, field in written_keys if key not in accepted_keys(name, field)}


def respell(data: msgspec.Raw | bytes, shape: Shape, *, is_row: bool = False) -> bytes:
    """Return JSON with each Decimal as a string, and with the names of the fields that have an unknown alias.

    With ``is_row``, convert what databases write instead: 0, 1, "f" and "t" for a boolean, and JSON in a string.
    """
    return msgspec.json.encode(respell_data(_decode_exactly(data), shape, is_row=is_row))


def respell_data(data: Any, shape: Shape, *, is_row: bool) -> Any:
    """Do what ``respell`` does to JSON that is already decoded."""
    kind, kinds = type(data), shape.kinds
    if not kinds or Any in kinds:
        return data
    if kind is list:
        return [respell_data(item, shape.at(index), is_row=is_row) for index, item in enumerate(data)]
    if kind is dict:
        names = {} if is_row else shape.field_names
        return {names.get(key, key): respell_data(item, shape.at(key), is_row=is_row) for key, item in data.items()}
    if not is_row:
        return bytes(data).decode() if kind is msgspec.Raw and Decimal in kinds and float not in kinds else data
    if kind in (int, str) and kinds == {bool}:
        return _BOOLEANS.get(data, data)
    if kind is str and data.lstrip().startswith(("{", "[")) and all(map(_is_structured, kinds)):
        with suppress(msgspec.DecodeError):  # the reader rejects the string
            return respell_data(_decode_exactly(data), shape, is_row=is_row)
    return data


def _is_structured(kind: Any) -> bool:
    """Return whether the JSON of a class is an array or an object."""
    is_collection = isinstance(kind, type) and issubclass(kind, Mapping | Sequence | Set)
    return (is_collection and not issubclass(kind, str | bytes)) or is_record(kind) or hasattr(kind, "model_fields")
