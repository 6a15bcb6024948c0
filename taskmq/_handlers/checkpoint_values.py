"""The stored form of checkpoints, cursors, sleeps and messages, and their conversion to and from Python values."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

import msgspec

from taskmq._handlers.conversion import Converter, decode_any
from taskmq._handlers.signature import encode_value, return_annotation
from taskmq._utils.envelope import decode_value
from taskmq._utils.validation import check_text, short
from taskmq.errors import InvalidArgument, PayloadTooLarge
from taskmq.policy.checkpoints import MAX_NAME_BYTES, MAX_VALUE_BYTES, MESSAGE, awaited_key
from taskmq.state import UNKNOWN, Checkpoint, TaskInfo, TaskState

STEP, CURSOR, SLEEP, RECEIVE = "step:", "cursor:", "sleep:", "receive:"
"""The key prefixes that only the handler writes. ``receive:`` has the timeout, and ``message:`` the outcome."""
OWN_PREFIXES = (STEP, CURSOR, SLEEP, RECEIVE)

UNTYPED = Converter(Any)
_MAX_ENTRY_OVERHEAD = 100


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One stored value.

    * ``position``: The order in which the handler first wrote its entries.
    * ``until``: The end of a sleep or of the wait for a message, by the store's clock.
    """

    value: msgspec.Raw = msgspec.Raw(b"null")
    position: int = 0
    until: int | None = None
    timed_out: bool = False

    def text(self) -> str:
        """Return the entry as JSON."""
        return msgspec.json.encode(self).decode()


parse_entry = msgspec.json.Decoder(Entry).decode


def key_of(prefix: str, what: str, name: str) -> str:
    """Return the store's key for a name. Raise InvalidArgument for an invalid name."""
    return prefix + check_text(f"the name of a {what}", name, MAX_NAME_BYTES)


def check_stored_key(key: str, prefixes: tuple[str, ...]) -> None:
    """Raise InvalidArgument unless a client's key is one of these prefixes followed by a valid name."""
    if not key.startswith(prefixes):
        raise InvalidArgument(f"{short(key)} does not begin with one of {', '.join(prefixes)}")
    check_text("the name", key.partition(":")[2], MAX_NAME_BYTES)


def check_entry(text: str) -> Entry:
    """Return a client's entry, or raise InvalidArgument if it is too large or could not be read back."""
    if len(text.encode()) > MAX_VALUE_BYTES + _MAX_ENTRY_OVERHEAD:
        raise InvalidArgument(f"a value is larger than {MAX_VALUE_BYTES:,} bytes")
    try:
        entry = parse_entry(text)
        decode_any(entry.value)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidArgument(f"a value is not a valid entry: {error}") from None
    if not 0 <= (entry.until or 0) < UNKNOWN:
        raise InvalidArgument(f"until {entry.until} is not a valid time")
    return entry


def encode(what: str, value: Any, converter: Converter = UNTYPED) -> msgspec.Raw:
    """Encode a value as JSON. Raise InvalidArgument if that is impossible or the value is too large."""
    data = encode_value(converter, value, f"{what} cannot be stored as JSON")
    if len(data) > MAX_VALUE_BYTES:
        raise PayloadTooLarge(
            f"{what} is {len(data):,} bytes, and the limit is {MAX_VALUE_BYTES:,}: "
            "store the data elsewhere and use a reference to it",
            size=len(data),
            limit=MAX_VALUE_BYTES,
        )
    return msgspec.Raw(data)


def decode(data: msgspec.Raw, converter: Converter) -> Any:
    """Convert a stored value to the converter's type, or to JSON data if it does not match that type."""
    try:
        return converter.decode(data)
    except Exception:  # a class that validates itself may raise anything
        return decode_value(data)


def same_value(first: msgspec.Raw, second: msgspec.Raw) -> bool:
    """Return whether two JSON documents are equal apart from the order of their keys."""
    canonical = partial(msgspec.json.encode, order="sorted")
    return first == second or canonical(decode_any(first)) == canonical(decode_any(second))


def converter_for(annotation: Any) -> Converter:
    """Return the converter for a type."""
    try:
        return _cached_converter(annotation)
    except TypeError:  # an annotation can contain unhashable metadata
        return Converter(annotation)


_cached_converter = lru_cache(512)(Converter)


def result_converter(function: Callable[..., Any]) -> Converter:
    """Return the converter for a function's return annotation."""
    return converter_for(return_annotation(function))


def describe(info: TaskInfo, values: Mapping[str, str]) -> list[Checkpoint]:
    """Return a task's stored values in the order in which it reached them, then the messages it has not asked for."""
    entries: dict[str, Entry] = {}
    for key, text in values.items():
        with suppress(msgspec.DecodeError):  # one damaged value must not hide the others
            if key.startswith((*OWN_PREFIXES, MESSAGE)):
                entries[key] = parse_entry(text)
    is_waiting = info.state in (TaskState.RETRYING, TaskState.SCHEDULED)
    awaited = awaited_key(values, info.epoch) if is_waiting else None
    found = []
    for key, entry in sorted(entries.items(), key=lambda item: (not item[1].position, item[1].position, item[0])):
        prefix, _, name = key.partition(":")
        kind: Any = "checkpoint" if key.startswith(STEP) else prefix
        outcome, waits = entry, key == awaited
        if key.startswith(RECEIVE):
            waits = awaited == MESSAGE + name
            if MESSAGE + name in entries:
                kind, outcome = "message", entries[MESSAGE + name]
        elif key.startswith(MESSAGE) and RECEIVE + name in entries:
            continue
        kind = "timeout" if outcome.timed_out else kind
        found.append(
            Checkpoint(name=name, kind=kind, value=decode_value(outcome.value), until=entry.until, waiting=waits)
        )
    return found
