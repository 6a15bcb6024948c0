"""What is known of a task: its state, and TaskInfo, the record that users see."""

from __future__ import annotations

from datetime import UTC, datetime
from enum import StrEnum
from typing import Any

import msgspec

from taskmq._utils.envelope import Misfit, Place, Returned, Tick
from taskmq.queue import Limit

UNKNOWN = 8_000_000_000_000_000
"""The due date of what waits for steps of a workflow: nobody knows when they end, and this is in the year 2223.

A delay, expiry or deadline that counts from then is added to it."""


class TaskState(StrEnum):
    """Where a task is in its life (model.md §2). A terminal state never changes, except by an operator's replay.

    ``TaskState("failed")`` is one, too: in whatever case it is written.
    """

    SCHEDULED = "SCHEDULED"
    QUEUED = "QUEUED"
    RUNNING = "RUNNING"
    RETRYING = "RETRYING"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"
    EXPIRED = "EXPIRED"
    WAITING = "WAITING"

    @classmethod
    def _missing_(cls, value: object) -> TaskState | None:
        return cls.__members__.get(value.upper()) if isinstance(value, str) else None

    @property
    def terminal(self) -> bool:
        """Whether a task in this state has ended."""
        return self in _TERMINAL


_TERMINAL = frozenset({TaskState.SUCCEEDED, TaskState.FAILED, TaskState.CANCELLED, TaskState.EXPIRED})


def state_in_wait(available_at: int, retry_at: int | None, now: int) -> TaskState:
    """What a task that waits is called: that depends on the time alone, not on when somebody looked."""
    if retry_at is not None and retry_at > now:
        return TaskState.WAITING if retry_at >= UNKNOWN else TaskState.RETRYING
    if available_at > now:
        return TaskState.WAITING if available_at >= UNKNOWN else TaskState.SCHEDULED
    return TaskState.QUEUED


class Attempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One execution that ended without success. Times are microseconds since the epoch."""

    attempt: int
    epoch: int
    ended_at: int
    outcome: str
    """``retry``, ``dead`` or ``lease expired``; behind a server also ``defer``"""
    error: str | None = None
    traceback: str | None = None
    worker: str | None = None
    started_at: int | None = None
    again_at: int | None = None
    """End of the delay before the next one; None: there is no delay, or no next one."""
    digest: str | None = None
    """Of the settle that ended it, where it may be repeated (transport/server_store.py)."""


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far a running task says it is: ``done`` of ``total`` (None: unknown), and a note of up to 256 characters."""

    done: float
    total: float | None = None
    note: str | None = None


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """What FastAPI routes can return, and pydantic models contain, as it is."""

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: Any, _handler: Any) -> Any:
        from pydantic_core import core_schema  # who calls this has it

        def build(data: Any) -> Any:
            try:
                return msgspec.convert(data, cls)
            except msgspec.ValidationError as error:
                raise ValueError(str(error)) from error

        return core_schema.no_info_plain_validator_function(
            build,
            ref=f"{cls.__module__}.{cls.__qualname__}",
            serialization=core_schema.plain_serializer_function_ser_schema(
                lambda record: msgspec.json.decode(msgspec.json.encode(record)), when_used="json"
            ),
        )

    @classmethod
    def __get_pydantic_json_schema__(cls, _schema: Any, _handler: Any) -> Any:
        properties = {field.encode_name: _schema_of(field.type) for field in msgspec.structs.fields(cls)}
        return {"title": cls.__name__, "type": "object", "properties": properties, "required": list(properties)}


def _schema_of(kind: Any) -> Any:
    try:
        (schema,), parts = msgspec.json.schema_components([kind], ref_template="{name}")
    except TypeError:  # msgspec cannot describe a default that is encoded already
        return {}
    return _inline(schema, parts)


def _inline(schema: Any, parts: dict[str, Any]) -> Any:
    """A schema with what it refers to inside it."""
    if isinstance(schema, list):
        return [_inline(one, parts) for one in schema]
    if not isinstance(schema, dict):
        return schema
    if "$ref" in schema:
        return _inline(parts[schema["$ref"]], parts)
    return {name: _inline(one, parts) for name, one in schema.items()}


class TaskInfo(Record, frozen=True, kw_only=True):
    """A task as it stands in the store. Times are microseconds since the epoch; ``when()`` turns one into a datetime.

    ``attempt``    executions that were started
    ``epoch``      claims; the fencing token
    ``reason``     why it is dead: ``failed``, ``max_attempts``, ``poison``, ``arguments``, or the handler's own
    ``result``     what the handler returned, decoded from JSON
    ``started_at`` start of the execution that runs, or that ended it; ``worker`` who ran it
    ``attempts``   the executions that failed, oldest first (long histories keep the first and the last ones)
    ``progress``   what the execution that runs, or that ended it, last said of itself
    ``parked``     a claim found its limit's key full: it stands aside until a slot is free
    ``timeout``    bound of one attempt in microseconds, if it was published with one
    ``places``     of a step: where in its arguments, which have None there, results of other steps belong
    ``returned``   the steps that its handler returned, or that it is the root of; their results make its own
    """

    id: str
    queue: str
    handler: str
    state: TaskState
    priority: int
    seq: int
    attempt: int
    max_attempts: int
    epoch: int
    version: str = ""
    partition: str | None = None
    key: str | None = None
    limit: Limit | None = None
    parked: bool = False
    args: list[Any] = msgspec.field(default_factory=list)
    kwargs: dict[str, Any] = msgspec.field(default_factory=dict)
    headers: dict[str, str] = msgspec.field(default_factory=dict)
    tags: list[str] = msgspec.field(default_factory=list)
    timeout: int | None = None
    result: Any = None
    reason: str | None = None
    error: str | None = None
    traceback: str | None = None
    attempts: list[Attempt] = msgspec.field(default_factory=list)
    created_at: int = 0
    available_at: int = 0
    dispatch_at: int = 0
    started_at: int | None = None
    finished_at: int | None = None
    lease_until: int | None = None
    delete_at: int | None = None
    worker: str | None = None
    cancel_requested: bool = False
    replays: int = 0
    progress: Progress | None = None
    tick: Tick | None = None
    """Of a schedule's task: the tick that it stands for."""
    started: bool = True
    """Of one that runs: whether it is known to be started; a server's reservation is not."""
    places: list[Place] = []
    returned: Returned | None = None
    misfit: Misfit | None = None
    """Why the last worker that could not call its handler with these arguments has left it to others."""
    damaged: bool = False
    """Its stored body cannot be read in full, so ``args`` and ``kwargs`` may be missing."""

    @staticmethod
    def when(us: int | None) -> datetime | None:
        """A stored time as an aware UTC datetime."""
        return None if us is None else datetime.fromtimestamp(us / 1e6, tz=UTC)
