"""From rows to a handler's arguments: whether they fit its signature, and text cells as what its annotations say.

A cell that is right as text stays text. Another one is read as the parameter's type (``3`` for int, ``true`` for bool,
ISO 8601 for datetime), or else as people spell that type; an empty one then counts as not given. Where a spelling has
two meanings, the user is asked for the option that settles it. Only ``1.234`` in a file with commas between its cells,
or in JSON, is taken for a decimal point.
"""

from __future__ import annotations

import decimal
import inspect
import re
import shlex
import typing
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import date, datetime, time
from typing import Any

import msgspec

from taskmq._handlers.conversion import from_data, lower_first
from taskmq._handlers.unwrap import may_fit
from taskmq._importer.locale_formats import WIDE, Decimal, Order, dates, numbers, truths
from taskmq._importer.reader import RowFault
from taskmq.errors import ConfigError

_NEVER_TEXT = (int, float, bool)
_NUMBERS = (int, float, decimal.Decimal)
_DAY_NUMBER = re.compile(r"[1-9]\d{4}(\.\d+)?", re.ASCII)  # 1927 to 2173; as seconds they would be a day of 1970
_DAY = "A spreadsheet's day number; format its column as dates there, and save it again"
_BARE_DATE = re.compile(r"(19|20)\d\d(0[1-9]|1[0-2])[0-3]\d", re.ASCII)
_BARE = "A date without hyphens, or seconds since 1970"
_SHORTENED = re.compile(r"-?\d\.\d{1,5}E\+[1-9]\d", re.ASCII)  # as Excel saves 12 digits and more
_SHORT = "A spreadsheet has cut off its last digits; format its column as numbers or text there, and save it again"
_DECIMAL = "--decimal point or --decimal comma"
_ORDER = "--dates day-first or --dates month-first"
_EXAMPLES = ("2026-03-04", "2026-03-04T09:30:00", "2026-03-04T09:30:00Z", "1234.50", "12", "true")


class Cells:
    """The parameters of one handler, as rows meet them. ``open``: it takes arguments of any name."""

    def __init__(
        self, name: str, function: Callable[..., Any], mark: Decimal | None = None, order: Order | None = None
    ) -> None:
        self._decimal = mark
        self._order = order
        self._name = name
        self._function = function
        self._signature = inspect.signature(function)
        self._types = _annotations(function)
        self.open = any(p.kind is p.VAR_KEYWORD for p in self._signature.parameters.values())

    @property
    def parameters(self) -> Collection[str]:
        """The names of the handler's parameters."""
        return self._signature.parameters.keys()

    def type_of(self, name: str) -> str:
        """The type of a parameter as the code says it; empty where it says nothing."""
        return inspect.formatannotation(self._types[name]) if name in self._types else ""

    def accepts(self, name: str) -> bool:
        """Whether the handler has a parameter of this name."""
        return self.open or name in self._signature.parameters

    def check(self, names: Collection[str], where: str) -> None:
        """Raise ConfigError, before anything is published, when the columns of ``where`` do not fit the handler."""
        try:
            self._signature.bind(**dict.fromkeys(names))
        except TypeError as error:
            if may_fit(self._function, (), dict.fromkeys(names)):
                return
            raise ConfigError(
                f"the columns of {where} do not fit {self._name}{self._signature}: {error}; {self._choice(names)}"
            ) from error

    def fit_among(self, names: Collection[str]) -> bool:
        """Whether some of these columns are all that the handler needs."""
        known = [name for name in names if self.accepts(name)]
        try:
            self._signature.bind(**dict.fromkeys(known))
        except TypeError:
            return False
        return bool(known)

    def _choice(self, names: Collection[str]) -> str:
        """How to leave out what the handler does not take, ready to be pasted if that is all that is wrong."""
        if not self.fit_among(names):
            return "choose columns with --column-arg COLUMN or COLUMN=PARAMETER"
        known = filter(self.accepts, names)
        return f"publish the others with {shlex.join(word for name in known for word in ('--column-arg', name))}"

    def convert(self, line: int, cells: dict[str, str], point: bool = True) -> dict[str, Any]:
        """The cells as their parameters' types; raises RowFault. ``point``: the file's numbers have a decimal point."""
        arguments: dict[str, Any] = {}
        for name, cell in cells.items():
            annotation = self._types.get(name, str)
            if annotation is str:
                arguments[name] = cell
                continue
            try:
                value = self._read(cell, annotation, point)
            except _TwoMeanings as question:
                raise RowFault(line, f"{name} is {cell!r}: {question}") from None
            except msgspec.ValidationError as error:
                if cell.strip():
                    told = f"{name} is {cell!r}: {lower_first(error)}{_example(annotation)}"
                    raise RowFault(line, told) from error
                value = self._empty(line, name, annotation)
            if value is not inspect.Parameter.empty:
                arguments[name] = value
        return arguments

    def _read(self, cell: str, annotation: Any, point: bool) -> Any:
        try:
            value = _typed(cell, annotation)
        except msgspec.ValidationError:
            if (narrow := cell.translate(WIDE)) != cell:
                return self._read(narrow, annotation, point)
            found = self._respelled(cell, annotation)
            if found is None and _DAY_NUMBER.fullmatch(cell) and _is_day(annotation):
                raise msgspec.ValidationError(_DAY) from None
            if found is None:
                raise
            return found
        if isinstance(value, datetime) and _DAY_NUMBER.fullmatch(cell):
            raise msgspec.ValidationError(_DAY)
        if isinstance(value, datetime) and _BARE_DATE.fullmatch(cell):
            raise msgspec.ValidationError(_BARE)
        if "E" in cell and isinstance(value, int) and _SHORTENED.fullmatch(cell):
            raise msgspec.ValidationError(_SHORT)
        if (self._decimal or not point) and isinstance(value, _NUMBERS) and not isinstance(value, bool):
            return _one(numbers(cell, self._decimal), annotation, _DECIMAL) or value
        return value

    def _respelled(self, cell: str, annotation: Any) -> Any:
        """The value of a cell as people spell it, or None; raises _TwoMeanings."""
        moments = dates(cell, self._order)
        for spelled, option in (
            (truths(cell), ""),
            ([moment.isoformat() for moment in moments], _ORDER),
            ([moment.date().isoformat() for moment in moments if moment.time() == time()], _ORDER),
            (numbers(cell, self._decimal), _DECIMAL),
        ):
            found = _one(spelled, annotation, option)
            if found is not None and not (option == _DECIMAL and isinstance(found, datetime)):
                return found
        return None

    def mend(self, line: int, values: dict[str, Any]) -> dict[str, Any]:
        """The values of a JSON object, a text or ``3.0`` for another type read like a cell; raises RowFault."""
        texts = {
            name: str(value) for name, value in values.items() if _may_be_other(value) and not self._fits(name, value)
        }
        if not texts:
            return values
        read = self.convert(line, texts)
        return {name: read.get(name, value) for name, value in values.items() if name in read or name not in texts}

    def _fits(self, name: str, value: Any) -> bool:
        try:
            found = msgspec.convert(value, self._types.get(name, Any), dec_hook=from_data)
        except msgspec.ValidationError:
            return False
        except TypeError:
            return True
        return not (self._decimal and isinstance(found, decimal.Decimal))  # 1.234 may be a thousand

    def _empty(self, line: int, name: str, annotation: Any) -> Any:
        parameter = self._signature.parameters.get(name)
        if parameter is not None and parameter.default is not parameter.empty:
            return inspect.Parameter.empty
        try:
            return msgspec.convert(None, annotation)
        except msgspec.ValidationError as error:
            raise RowFault(line, f"{name} is empty, and {self._name} needs it") from error


def _may_be_other(value: Any) -> bool:
    return isinstance(value, str) or (isinstance(value, float) and value.is_integer())


class _TwoMeanings(Exception):
    """A cell that can mean two values, and the option that says which."""


def _one(spelled: list[str], annotation: Any, option: str) -> Any:
    """The one value of these spellings; None if none is of the type."""
    values = []
    for text in spelled:
        with suppress(msgspec.ValidationError):
            values.append(_typed(text, annotation))
    if values and len(spelled) > 1:
        raise _TwoMeanings(f"{' or '.join(spelled)}? say {option}")
    return values[0] if values else None


def _example(annotation: Any) -> str:
    for text in _EXAMPLES:
        with suppress(msgspec.ValidationError, TypeError):
            msgspec.convert(text, annotation, strict=False)
            return f"; right is, for example, {text}"
    return ""


def _is_day(annotation: Any) -> bool:
    with suppress(msgspec.ValidationError):
        return isinstance(_typed("2026-03-04", annotation), date)
    return False


def _typed(cell: str, annotation: Any) -> Any:
    try:
        try:
            return msgspec.convert(cell, annotation, strict=annotation not in _NEVER_TEXT, dec_hook=from_data)
        except msgspec.ValidationError:
            if annotation in _NEVER_TEXT:
                raise
            return msgspec.convert(cell, annotation, strict=False, dec_hook=from_data)
    except TypeError:  # a type that msgspec does not know: the publish says what it thinks of text
        return cell


def _annotations(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        return typing.get_type_hints(inspect.unwrap(function), include_extras=True)
    except Exception:  # an annotation that cannot be resolved here: everything stays text, as in the file
        return {}
