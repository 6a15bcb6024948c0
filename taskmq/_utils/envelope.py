"""The wire form of a task: one JSON document, the Envelope, which stores carry without looking inside.

JSON, because other languages, ``task show`` and a database's own shell can read it; never pickle. Arguments and
results are encoded by msgspec: datetime, UUID, Decimal, bytes and dataclasses become text or objects, and come back
as what the handler's annotations say.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec

from taskmq.errors import InvalidArgument

EMPTY_ARGS = msgspec.Raw(b"[]")
EMPTY_KWARGS = msgspec.Raw(b"{}")


class RetryWire(msgspec.Struct, frozen=True, omit_defaults=True):
    """The numbers of a retry policy that was given at the enqueue. Durations in seconds."""

    backoff: str = "exponential"
    base: float = 1.0
    cap: float = 300.0
    jitter: bool = True


class Tick(msgspec.Struct, frozen=True, omit_defaults=True):
    """The tick that a task of a schedule stands for: ``at``, by a version that thinks in ``zone``.

    ``start``: when it may start, and its durations begin, if that is not ``at``.
    """

    schedule: str
    version: int
    at: int
    zone: str = "UTC"
    start: int | None = None


class Place(msgspec.Struct, frozen=True, array_like=True):
    """Where results of steps belong in a value that was sent before they were known.

    ``path``   through lists and objects; of arguments it begins with a position or a name
    ``steps``  a step's number: its result. Or a list, first, last, first, last …: a list of the results of all these
    """

    path: list[int | str]
    steps: int | list[int]

    def numbers(self) -> list[int]:
        """The steps whose results are wanted, in order."""
        steps = self.steps
        if isinstance(steps, int):
            return [steps]
        return [n for first, last in zip(steps[::2], steps[1::2], strict=True) for n in range(first, last + 1)]


class Returned(msgspec.Struct, frozen=True, omit_defaults=True):
    """A value that steps of a workflow make: what a handler returned, or what a workflow was started for.

    ``replays``   how often its task had been replayed when it last began to wait for them
    ``optional``  the positions in ``places`` whose steps need not succeed
    ``unblocked`` the first and last of the steps that its task unblocked at its last turn
    """

    workflow: str
    value: msgspec.Raw = msgspec.Raw(b"null")
    places: list[Place] = []
    replays: int = 0
    optional: list[int] = []
    unblocked: tuple[int, int] | None = None

    def required(self) -> list[int]:
        """Return the steps that must succeed, in order."""
        optional = set(self.optional)
        return sorted({n for at, place in enumerate(self.places) if at not in optional for n in place.numbers()})


class Misfit(msgspec.Struct, frozen=True):
    """A worker's handler does not take the arguments; another version of it may.

    ``until``  when the task stops waiting for a worker with such a version, by the store's clock
    ``epoch``  of the delivery that showed it: once the task has been claimed again, this is the past
    """

    worker: str
    error: str
    until: int
    epoch: int


class Envelope(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a handler is called with. Fields that are not known here are dropped, so newer writers are understood."""

    args: msgspec.Raw = EMPTY_ARGS
    kwargs: msgspec.Raw = EMPTY_KWARGS
    timeout: int | None = None
    """Microseconds for one attempt."""
    retry: RetryWire | None = None
    headers: dict[str, str] = {}
    tags: list[str] = []
    tick: Tick | None = None
    places: list[Place] = []
    """Of a step: where in the arguments results of others belong."""
    returned: Returned | None = None
    """What its steps will make of it; then the handler is not called any more."""
    misfit: Misfit | None = None
    optional: tuple[int, ...] = ()
    """The positions in ``places`` whose steps need not succeed."""
    guards: tuple[str, ...] = ()
    """Of a step: the ids of the enclosing tasks that have a deadline. The step does not start once one has expired."""

    @property
    def needs_store(self) -> bool:
        """Whether a worker must read other tasks before it can run this one."""
        return bool(self.places or self.guards) or self.returned is not None


DAMAGED = "its stored arguments are damaged"
_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Envelope)


def encode(envelope: Envelope) -> bytes:
    """The envelope as UTF-8 JSON."""
    return _encoder.encode(envelope)


def decode(body: bytes | str) -> Envelope:
    """The envelope of a stored body; raises InvalidArgument when the body is not one."""
    try:
        return _decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"the stored task is damaged: {error}") from error


def decode_value(text: str | bytes | msgspec.Raw) -> Any:
    """Any JSON, with every digit: msgspec counts the sign of an integer among the 4,300 digits that it takes."""
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError:
        return json.loads(bytes(text) if isinstance(text, msgspec.Raw) else text)
