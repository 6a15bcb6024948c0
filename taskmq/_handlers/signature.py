"""A handler's arguments and result on the wire, checked against its signature where they are published.

Python binds names, msgspec encodes, and decoding the encoded value by the annotation is the type check: what a handler
will get is what was tested. So a wrong argument fails at the enqueue, and never in a worker an hour later.

The wire keeps positional arguments as a list and named ones as an object, just as the caller gave them: renaming or
reordering parameters follows the same rules as for any Python function, and no signature is needed to read a task.
"""

from __future__ import annotations

import hashlib
import inspect
import math
import sys
import types
import typing
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import msgspec

from taskmq._handlers.conversion import Converter, base_value, changes, lower_first, parts, schema_of, to_builtins
from taskmq._handlers.conversion import decode_any as _decode_any
from taskmq._handlers.conversion import encode as _encode
from taskmq._handlers.unwrap import may_fit
from taskmq._utils.envelope import EMPTY_ARGS, EMPTY_KWARGS
from taskmq._utils.validation import short
from taskmq.errors import InvalidArgument

_decode_list = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_dict = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode

_ATOMS = frozenset({str, int, bool, type(None)})
_JSON = (str, int, float, bool, type(None), list, tuple, dict)
_EQUAL = (str, int)  # a StrEnum or IntEnum arrives as its value, which is equal to it
_ENCODE_ERRORS = (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError)
_GAP: Any = object()
_ANYTHING = inspect.signature(lambda *args, **kwargs: None)


class Parameter:
    """One parameter of a handler: what may be sent for it, and what comes out on the other side.

    ``decode``  JSON to the annotated type, without a word about where it failed; ``explain`` has the words
    ``atoms``   types whose values need no look: what is sent of them is what arrives
    """

    __slots__ = ("_classes", "_encode", "_named", "_way_out", "_where", "atoms", "decode")

    def __init__(self, name: str, handler: str, annotation: Any) -> None:
        converter = Converter(annotation)
        self._encode, self.decode, self._named = converter.encode, converter.decode, converter.named
        if not converter.typed:
            self._where = f"argument {name!r} of {handler}"
            self._way_out = "annotate the parameter with its type"
            self.atoms: frozenset[Any] = _ATOMS
            self._classes: tuple[type, ...] = ()
        else:
            self._where = f"argument '{name}: {inspect.formatannotation(annotation)}' of {handler}"
            self._way_out = "give what the annotation says"
            self.atoms = frozenset(one for one in _alternatives(annotation) if any(one is atom for atom in _ATOMS))
            self._classes = tuple(set(_named_classes(annotation)))

    def encode(self, value: Any) -> bytes:
        """The value as JSON; raises InvalidArgument when it does not fit the annotation or is not JSON data."""
        try:
            data = self._encode(value)
        except _ENCODE_ERRORS as error:
            raise InvalidArgument(f"{self._where} cannot be sent as JSON: {error}") from error
        if type(value) not in self.atoms:  # else there is nothing that could be wrong with it
            self._check(value, data)
        return data

    def explain(self, data: msgspec.Raw | bytes) -> None:
        """Raise InvalidArgument, with the parameter's name, if this JSON does not fit."""
        try:
            self.decode(data)
        except Exception as error:  # a class may check itself when it is built, and raise what it likes
            raise InvalidArgument(f"{self._where}: {lower_first(error)}") from error

    def _check(self, value: Any, data: bytes) -> None:
        try:
            fault = _fault(value, self._classes)
            if fault is None and self._classes and b"null" in data:
                fault = _not_finite(value)
        except RecursionError:
            fault = "it is nested too deeply"
        if fault is not None:
            raise InvalidArgument(f"{self._where}: {fault}; {self._way_out}")
        self.explain(data)
        fault = self._named.misfit(value, data, plain=_fault(value, ()) is None) if self._named else None
        if fault is not None:
            raise InvalidArgument(f"{self._where}: {fault}")


class _Movable:
    """A parameter in a call to which a decorator adds arguments: these may come first, and then it is another one.

    So it takes what fits the parameter, and JSON data.
    """

    def __init__(self, parameter: Parameter) -> None:
        self._parameter = parameter

    def encode(self, value: Any) -> bytes:
        try:
            return self._parameter.encode(value)
        except InvalidArgument as error:
            if _fault(value, ()) is None:
                return _encode(value)
            raise InvalidArgument(f"{error}; if a decorator puts its own arguments first, give it by name") from error

    def decode(self, data: msgspec.Raw | bytes) -> Any:
        try:
            return self._parameter.decode(data)
        except Exception:  # as for explain
            return _decode_any(data)

    def explain(self, data: msgspec.Raw | bytes) -> None:
        """It takes all that encode lets through."""


class Signature:
    """The compiled signature of one handler. All that does not fit raises InvalidArgument with the handler's name.

    ``function`` None: nothing is known about the handler, so any JSON data is accepted.
    """

    def __init__(self, handler: str, function: Callable[..., Any] | None) -> None:
        self._handler = handler
        self._function = function
        self._signature = _signature(function)
        hints = _hints(function) if function is not None else {}
        self._positional: list[Parameter] = []
        self._named: dict[str, Parameter] = {}
        self._rest: Parameter | None = None
        self._rest_named: Parameter | None = None
        for name, parameter in self._signature.parameters.items():
            compiled = Parameter(name, handler, hints.get(name, Any))
            if parameter.kind is parameter.VAR_POSITIONAL:
                self._rest = compiled
            elif parameter.kind is parameter.VAR_KEYWORD:
                self._rest_named = compiled
            if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
                self._positional.append(compiled)
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                self._named[name] = compiled
        self._after = _names_after(self._signature, len(self._positional))
        self._atoms = [parameter.atoms for parameter in self._positional]
        self._complete = next((n for n, (missing, _) in enumerate(self._after) if not missing), sys.maxsize)
        self._decode_all: Callable[[msgspec.Raw], tuple[Any, ...]] | None = None
        self._decode_plain: Callable[[bytes], Any] | None = None
        if self._complete == len(self._positional) and self._rest is None:
            self._make_decoders(hints)
        self._result = Converter(hints.get("return", Any))

    def _make_decoders(self, hints: Mapping[str, Any]) -> None:
        """For calls that give all arguments by position: to decode these in one step, alone or with their envelope."""
        named = [hints.get(name, Any) for name in self._signature.parameters][: len(self._positional)]
        row: Any = tuple[*[Any if hint is object else hint for hint in named]]  # type: ignore[misc]
        together = Converter(row)
        if together.named is None:
            self._decode_all = together.decode
            plain = msgspec.defstruct(
                "Plain", [("args", row) if named else ("args", row, ())], forbid_unknown_fields=True, gc=False
            )
            self._decode_plain = Converter(plain).decode

    @cached_property
    def mark(self) -> str:
        """Six digits that tell it from others: by its parameters, their types, and which of them must be given."""
        hints = {} if self._function is None else _hints(self._function)
        parameters = [
            (name, parameter.kind.name, parameter.default is parameter.empty, _schema(hints.get(name, Any)))
            for name, parameter in self._signature.parameters.items()
        ]
        return hashlib.blake2b(repr(parameters).encode("utf-8", "replace"), digest_size=3).hexdigest()

    def body(self, args: Sequence[Any]) -> bytes | None:
        """The body of a task for a call with these arguments alone; None: only ``encode`` can tell whether they fit."""
        if not self._complete <= len(args) <= len(self._atoms):
            return None
        at = 0
        for value in args:
            if type(value) not in self._atoms[at]:
                return None
            at += 1  # noqa: SIM113  # to make an enumerate or a zip takes longer than the rest
        try:
            return _encode({"args": args}) if args else b"{}"
        except _ENCODE_ERRORS:  # a text may have no UTF-8 form
            return None

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[msgspec.Raw, msgspec.Raw]:
        """The arguments of a call as a JSON array and a JSON object."""
        shown = self._bind(args, kwargs)
        wire_args, wire_kwargs = EMPTY_ARGS, EMPTY_KWARGS
        if args:
            wire_args = msgspec.Raw(b"[%b]" % b",".join([p.encode(value) for p, value in self._pairs(args, shown)]))
        if kwargs:
            wire_kwargs = msgspec.Raw(b"{%b}" % b",".join([self._item(*item) for item in kwargs.items()]))
        return wire_args, wire_kwargs

    def encode_with_gaps(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], gaps: Collection[int | str]
    ) -> tuple[msgspec.Raw, msgspec.Raw]:
        """The same where some arguments, by position or name, have gaps; these are checked once they are filled."""
        shown = self._bind(args, kwargs)
        by_place = [
            _encode_open(self._handler, value) if at in gaps else parameter.encode(value)
            for at, (parameter, value) in enumerate(self._pairs(args, shown))
        ]
        by_name = [
            b"%b:%b" % (_encode(name), _encode_open(self._handler, value)) if name in gaps else self._item(name, value)
            for name, value in kwargs.items()
        ]
        return msgspec.Raw(b"[%b]" % b",".join(by_place)), msgspec.Raw(b"{%b}" % b",".join(by_name))

    def plain_args(self, body: bytes) -> tuple[Any, ...] | None:
        """The arguments in a body that has all of them by position, and nothing else; None: ask ``decode``."""
        # To fail at another field would cost an error, and build the arguments twice.
        if self._decode_plain is None or body[-2:] not in (b"]}", b"{}") or body.find(b'],"') >= 0:
            return None
        try:
            return self._decode_plain(body).args  # type: ignore[no-any-return]
        except Exception:  # the longer way has words for it
            return None

    def decode(self, args: msgspec.Raw, kwargs: msgspec.Raw) -> tuple[list[Any], dict[str, Any]]:
        """What to call the handler with."""
        if self._decode_all is not None and kwargs is EMPTY_KWARGS:
            try:
                return list(self._decode_all(args)), {}
            except Exception:  # one by one there are words for it
                return self._decode_each(args, kwargs)
        return self._decode_each(args, kwargs)

    def _decode_each(self, args: msgspec.Raw, kwargs: msgspec.Raw) -> tuple[list[Any], dict[str, Any]]:
        raw_args, raw_kwargs = self._parts(args, kwargs)
        shown = self._bind(raw_args, raw_kwargs)
        try:
            return (
                [parameter.decode(raw) for parameter, raw in self._pairs(raw_args, shown)],
                {name: self._by_name(name).decode(raw) for name, raw in raw_kwargs.items()} if raw_kwargs else {},
            )
        except Exception:
            for parameter, raw in self._pairs(raw_args, shown):
                parameter.explain(raw)
            for name, raw in raw_kwargs.items():
                self._by_name(name).explain(raw)
            raise

    def named(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments of a call by the names of their parameters, defaults included."""
        self._bind(args, kwargs)
        try:
            bound = self._signature.bind_partial(*args, **kwargs)
        except TypeError:  # only a decorator can tell what the others are
            return dict(kwargs)
        bound.apply_defaults()
        return dict(bound.arguments)

    def by_name(self, args: msgspec.Raw, kwargs: msgspec.Raw, gaps: Collection[int | str] = ()) -> dict[str, Any]:
        """The same of arguments as they are sent, without those that have gaps; ``**kwargs`` are among the others."""
        raw_args, raw_kwargs = self._parts(args, kwargs)
        pairs = enumerate(self._pairs(raw_args, self._bind(raw_args, raw_kwargs)))
        values = [_GAP if at in gaps else parameter.decode(raw) for at, (parameter, raw) in pairs]
        named = {name: _GAP if name in gaps else self._by_name(name).decode(raw) for name, raw in raw_kwargs.items()}
        found = self.named(values, named)
        for name, parameter in self._signature.parameters.items():
            if parameter.kind is parameter.VAR_KEYWORD:
                found |= found.pop(name, {})
            elif parameter.kind is parameter.VAR_POSITIONAL and any(item is _GAP for item in found.get(name, ())):
                del found[name]
        return {name: value for name, value in found.items() if value is not _GAP}

    def _parts(self, args: msgspec.Raw, kwargs: msgspec.Raw) -> tuple[list[msgspec.Raw], dict[str, msgspec.Raw]]:
        try:
            return (
                [] if args is EMPTY_ARGS else _decode_list(args),
                {} if kwargs is EMPTY_KWARGS else _decode_dict(kwargs),
            )
        except msgspec.DecodeError as error:
            raise InvalidArgument(f"the stored arguments of {self._handler} are damaged: {error}") from error

    def encode_result(self, value: Any) -> bytes | None:
        """What the handler returned, as JSON; None for None. An annotation that is not true does not fail the task."""
        if value is None:
            return None
        try:
            data = self._result.encode(value)
        except _ENCODE_ERRORS as error:
            raise InvalidArgument(f"the result of {self._handler} cannot be sent as JSON: {error}") from error
        fault = _not_finite(value) if b"null" in data else None
        if fault is not None:
            raise InvalidArgument(f"the result of {self._handler} cannot be sent as JSON: {fault}")
        return data

    def decode_result(self, value: Any) -> Any:
        """A stored result in the type of the return annotation, or as it is where that does not fit."""
        try:
            return self._result.decode(_encode(value))
        except Exception:  # a class may check itself when it is built, and raise what it likes
            return value

    def _bind(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Refuse what Python would refuse. False: it is right if a decorator of the handler's brings what it lacks.

        The common call is decided by two set comparisons: ``bind`` takes 3 µs.
        """
        if len(args) < len(self._after) or self._rest is not None:
            required, possible = self._after[min(len(args), len(self._positional))]
            if (required <= kwargs.keys() <= possible) if kwargs else not required:
                return True
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            if self._function is not None and may_fit(self._function, args, kwargs):
                return False
            raise InvalidArgument(f"{self._handler}{self._signature} cannot be called so: {error}") from None
        return True

    def _pairs(self, args: Sequence[Any], shown: bool) -> Iterable[tuple[Parameter | _Movable, Any]]:
        parameters: Sequence[Parameter | _Movable] = self._positional
        if len(args) > len(parameters):
            rest = self._rest or Parameter("*args", self._handler, Any)
            parameters = [*parameters, *[rest] * (len(args) - len(parameters))]
        if not shown:
            parameters = [_Movable(parameter) for parameter in parameters]  # type: ignore[arg-type]
        return zip(parameters, args)  # noqa: B905  # the keyword alone costs 0.2 µs

    def _by_name(self, name: str) -> Parameter:
        return self._named.get(name) or self._rest_named or Parameter(name, self._handler, Any)

    def _item(self, name: str, value: Any) -> bytes:
        data = self._by_name(name).encode(value)
        try:
            return b"%b:%b" % (_encode(name), data)
        except UnicodeEncodeError as error:
            raise InvalidArgument(f"the name {name!r} of an argument of {self._handler} is not text: {error}") from None


def _encode_open(handler: str, value: Any) -> bytes:
    try:
        return _encode(value)
    except _ENCODE_ERRORS as error:
        raise InvalidArgument(f"an argument of {handler} cannot be sent as JSON: {error}") from error


# ── compiling ────────────────────────────────────────────────────────────────────────────────────────────────────────


def _signature(function: Callable[..., Any] | None) -> inspect.Signature:
    try:
        return inspect.signature(function) if function is not None else _ANYTHING
    except (TypeError, ValueError):  # some callables in C tell nothing about themselves
        return _ANYTHING


def _hints(function: Callable[..., Any]) -> dict[str, Any]:
    """The annotations that can be resolved; one that cannot (imported for type checkers only) leaves the others."""
    function = _innermost(function)
    scope = getattr(function, "__globals__", {})
    hints: dict[str, Any] = {}
    for name, annotation in getattr(function, "__annotations__", {}).items():
        one = types.SimpleNamespace(__annotations__={name: annotation})
        try:
            hints.update(typing.get_type_hints(one, scope, include_extras=True))
        except Exception:  # evaluating an annotation may raise anything; the parameter is then an unannotated one
            continue
    return hints


def _innermost(function: Callable[..., Any]) -> Callable[..., Any]:
    """The function that has the annotations: without decorators and partials; of an object, what calling it calls."""
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return _innermost(function.func)
    return function if hasattr(function, "__code__") or isinstance(function, type) else type(function).__call__


def _names_after(signature: inspect.Signature, positional: int) -> list[tuple[frozenset[str], frozenset[str]]]:
    """For n positional arguments, n from 0 to all: the names that must still be given, and those that may be."""
    named = [p for p in signature.parameters.values() if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
    by_place, only_named = named[:positional], named[positional:]
    table = []
    for n in range(positional + 1):
        left = by_place[n:] + only_named
        required = frozenset(p.name for p in left if p.default is p.empty)
        table.append((required, frozenset(p.name for p in left if p.kind is not p.POSITIONAL_ONLY)))
    return table


def _schema(annotation: Any) -> str:
    """A type in words, with all that it consists of as far as that can be told."""
    try:
        return repr(msgspec.json.schema(annotation, schema_hook=schema_of))
    except Exception:
        return inspect.formatannotation(annotation)


def _alternatives(annotation: Any) -> tuple[Any, ...]:
    if typing.get_origin(annotation) in (typing.Union, types.UnionType):
        return typing.get_args(annotation)
    return (annotation,)


def _named_classes(annotation: Any) -> Iterator[type]:
    """The classes, other than those of JSON data itself, whose instances an annotation lets through."""
    for kind, part in parts(annotation):
        if not typing.is_typeddict(kind) and not _is_json(kind):
            yield kind
        keys = typing.get_args(part)[:1]
        if keys and keys[0] in (int, float) and not typing.is_typeddict(kind) and issubclass(dict, kind):
            yield keys[0]  # as a key; as a value it is JSON data anyway


def _is_json(candidate: type) -> bool:
    try:
        return any(issubclass(json, candidate) for json in _JSON)
    except TypeError:  # a Protocol that cannot be asked; isinstance could not ask it, either
        return True


# ── checking values ──────────────────────────────────────────────────────────────────────────────────────────────────


def _fault(value: Any, classes: tuple[type, ...]) -> str | None:
    """Why a value would not arrive as it is: msgspec turns many objects into text, and NaN into null."""
    kind = type(value)
    if kind in _ATOMS:
        return None
    if isinstance(value, float):
        return None if math.isfinite(value) else f"{value} is not a JSON number"
    if isinstance(value, _EQUAL):
        return None
    if classes and isinstance(value, classes):
        return changes(value, classes)
    if isinstance(value, (list, tuple)):
        items: Any = value
    elif isinstance(value, dict):
        for key in value:
            if not isinstance(base_value(key), str) and not isinstance(key, classes):
                return f"the key {short(key)} is not text"
        items = value.values()
    elif type(base_value(value)) is str:  # a lazy string
        return None
    else:
        return f"{kind.__name__} would not arrive as one"
    for item in items:
        fault = _fault(item, classes)
        if fault is not None:
            return fault
    return None


def _not_finite(value: Any) -> str | None:
    """The fault of a NaN or Infinity anywhere in a value, dataclasses and Structs included."""
    return _fault(to_builtins(value), ())
