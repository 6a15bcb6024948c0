"""Request bodies as types; the OpenAPI document is made from them. ``submissions.py`` checks what a type cannot say."""

from __future__ import annotations

import re
from functools import cache
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from taskmq._protocol import strict_json
from taskmq._protocol.codes import MAX_BATCH
from taskmq.policy.schedule import MOST, Misfire, Overlap
from taskmq.queue import MAX_WEIGHT
from taskmq.server.database.queue_settings import Count, QueueSettings, StartRate
from taskmq.server.errors import ApiError, invalid, too_large
from taskmq.server.permissions import SCOPES

_ID = r"^[0-9a-f]{32}$(?!\n)"
_PATTERN = r"^[A-Za-z0-9_.:/{}-]{1,%d}$(?!\n)"
_NAMES = r"^[A-Za-z0-9_.:/{}*-]{1,128}$(?!\n)"
_TRACE = r"^[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}$(?!\n)"
_SCOPE = rf"^({'|'.join(SCOPES)})$(?!\n)"
_LETTERS = "characters of A-Z a-z 0-9 _ . : / { } -"
FORMS = {
    _ID: "an id of 32 hex digits",
    _PATTERN % 128: f"1 to 128 {_LETTERS}",
    _PATTERN % 64: f"1 to 64 {_LETTERS}",
    _NAMES: f"1 to 128 {_LETTERS} and *",
    _TRACE: "a traceparent as W3C defines it",
    _SCOPE: f"one of {', '.join(SCOPES)}",
}
"""Patterns of text, in words."""

Id = Annotated[str, Meta(pattern=_ID)]
Name = Annotated[str, Meta(pattern=_PATTERN % 128)]
NamePattern = Annotated[str, Meta(pattern=_NAMES)]
Version = Annotated[str, Meta(pattern=_PATTERN % 64)]
Text255 = Annotated[str, Meta(min_length=1, max_length=255)]
Text512 = Annotated[str, Meta(min_length=1, max_length=512)]
Time = Annotated[str, Meta(min_length=20, max_length=32, extra_json_schema={"format": "date-time"})]
FreeJson = Annotated[Any, Meta(extra_json_schema={"description": "any JSON value"})]
TraceParent = Annotated[str, Meta(pattern=_TRACE)]
_ITEMS = {"maxItems": MAX_BATCH, "items": {"$ref": "#/components/schemas/BatchItem"}}
TEN_YEARS_MS = 315_360_000_000
DAY_MS = 86_400_000
Later = Annotated[int, Meta(ge=0, le=TEN_YEARS_MS)]
Positive = Annotated[int, Meta(ge=1, le=TEN_YEARS_MS)]
Keep = Annotated[int, Meta(ge=0, le=31_536_000_000)]


class Nothing(msgspec.Struct, forbid_unknown_fields=True):
    """A body without fields; it may be left out."""


class RetryPolicy(msgspec.Struct, forbid_unknown_fields=True):
    """How long to wait before the next attempt."""

    backoff: Literal["fixed", "linear", "exponential"] = "exponential"
    base_ms: Annotated[int, Meta(ge=0, le=DAY_MS)] = 1000
    cap_ms: Annotated[int, Meta(ge=0, le=DAY_MS)] = 300_000
    jitter: bool = True


class TaskFields(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """What a task is, whoever makes it and whenever."""

    queue_id: Id | UnsetType = UNSET
    queue: Name | UnsetType = UNSET
    handler: Name
    handler_version: Version = "v1"
    payload_version: Version = "v1"
    payload: FreeJson = None
    priority: Annotated[int, Meta(ge=0, le=9)] = 0
    expires_ms: Positive | UnsetType = UNSET
    deadline_ms: Positive | UnsetType = UNSET
    timeout_ms: Annotated[int, Meta(ge=1, le=604_800_000)] | UnsetType = UNSET
    max_attempts: Annotated[int, Meta(ge=1, le=1000)] = 3
    retry: RetryPolicy = msgspec.field(default_factory=RetryPolicy)
    partition: Text255 | UnsetType = UNSET
    partition_weight: Annotated[int, Meta(ge=1, le=MAX_WEIGHT)] = 1
    resource_key: Text255 | UnsetType = UNSET
    resource_max_running: Count | UnsetType = UNSET
    resource_rate: StartRate | UnsetType = UNSET
    retention_ms: Keep = 604_800_000
    traceparent: TraceParent | UnsetType = UNSET


class Submit(TaskFields, forbid_unknown_fields=True, kw_only=True):
    """A task to be accepted."""

    available_at: Time | UnsetType = UNSET
    delay_ms: Later | UnsetType = UNSET
    expires_at: Time | UnsetType = UNSET
    deadline: Time | UnsetType = UNSET
    key_ttl_ms: Keep | UnsetType = UNSET
    key_until: Literal["retention", "finished"] = "retention"


class BatchItem(Submit, forbid_unknown_fields=True, kw_only=True):
    """An item of a batch brings its own key."""

    idempotency_key: Text512


class Batch(msgspec.Struct, forbid_unknown_fields=True):
    """Items to be accepted together; each has its own answer."""

    items: Annotated[list[Any], Meta(min_length=1, extra_json_schema=_ITEMS)]


class Cancel(msgspec.Struct, forbid_unknown_fields=True):
    """Why, in at most 256 bytes."""

    reason: Annotated[str, Meta(max_length=256)] = ""


class Replay(msgspec.Struct, forbid_unknown_fields=True):
    """``expected_replay_count``: do it only once, however often it is asked for."""

    expected_replay_count: Annotated[int, Meta(ge=0, le=2**31 - 1)] | UnsetType = UNSET
    available_at: Time | UnsetType = UNSET


class ReplayMany(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Failed tasks of one queue."""

    queue_id: Id | UnsetType = UNSET
    queue: Name | UnsetType = UNSET
    state: Literal["FAILED"]
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100


class NewQueue(QueueSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A queue to be made."""

    name: Name


class ChangeRate(msgspec.Struct, forbid_unknown_fields=True):
    """A merge patch inside of one; the rate that comes of it must be whole."""

    count: Count | UnsetType | None = UNSET
    period_ms: Annotated[int, Meta(ge=1000, le=86_400_000)] | UnsetType | None = UNSET
    burst: Count | UnsetType | None = UNSET
    window: bool | UnsetType | None = UNSET


class ChangeQueue(msgspec.Struct, forbid_unknown_fields=True):
    """A merge patch: what is named is changed, null brings the default back."""

    order: Literal["aging", "strict"] | UnsetType | None = UNSET
    aging_step_ms: Annotated[int, Meta(ge=1000, le=3_600_000)] | UnsetType | None = UNSET
    weight: Count | UnsetType | None = UNSET
    paused: bool | UnsetType | None = UNSET
    max_running: Count | UnsetType | None = UNSET
    max_queued: Count | UnsetType | None = UNSET
    start_rate: ChangeRate | UnsetType | None = UNSET
    on_dead: Literal["continue", "hold"] | UnsetType | None = UNSET
    lease_ms: Annotated[int, Meta(ge=5000, le=3_600_000)] | UnsetType | None = UNSET


class Purge(msgspec.Struct, forbid_unknown_fields=True):
    """Which waiting tasks to cancel."""

    states: Annotated[list[Literal["QUEUED", "SCHEDULED", "RETRYING"]], Meta(min_length=1, max_length=3)]


class PartitionAction(msgspec.Struct, forbid_unknown_fields=True):
    """What to do with a partition."""

    partition: Text255
    action: Literal["pause", "resume", "release", "skip_head", "purge"]


# ── schedules ──


class ScheduledTask(TaskFields, forbid_unknown_fields=True, kw_only=True):
    """The task of each tick. ``expires_ms`` and ``deadline_ms`` count from the moment it may start."""


class CronTrigger(msgspec.Struct, forbid_unknown_fields=True, tag="cron"):
    """Five fields, in a zone of the IANA."""

    expression: Annotated[str, Meta(min_length=1, max_length=256)]
    timezone: Annotated[str, Meta(min_length=1, max_length=64)] = "UTC"


class IntervalTrigger(msgspec.Struct, forbid_unknown_fields=True, tag="interval"):
    """Every so often, counted from the epoch or from ``anchor_at``."""

    every_ms: Annotated[int, Meta(ge=1000, le=31_536_000_000)]
    anchor_at: Time | UnsetType = UNSET


class OnceTrigger(msgspec.Struct, forbid_unknown_fields=True, tag="once"):
    """One moment."""

    at: Time


Trigger = CronTrigger | IntervalTrigger | OnceTrigger


class MisfireRule(msgspec.Struct, forbid_unknown_fields=True):
    """What is made up of ticks that nobody decided in time; ``max`` is for ``all``, ``grace_ms`` for ``skip``."""

    policy: Misfire = "once"
    max: Annotated[int, Meta(ge=1, le=MOST)] = MOST
    grace_ms: Annotated[int, Meta(ge=0, le=DAY_MS)] = 60_000


class ScheduleDefinition(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """What a version of a schedule says."""

    task: ScheduledTask
    trigger: Trigger
    misfire: MisfireRule = msgspec.field(default_factory=MisfireRule)
    overlap: Overlap = "skip"
    jitter_ms: Annotated[int, Meta(ge=0, le=3_600_000)] = 0
    start_at: Time | UnsetType = UNSET
    end_at: Time | UnsetType = UNSET


class NewSchedule(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A schedule to be made."""

    name: Name
    paused: bool = False
    definition: ScheduleDefinition


class NewVersion(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Another version of a schedule."""

    definition: ScheduleDefinition


class Preview(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """When would this fire?"""

    trigger: Trigger
    count: Annotated[int, Meta(ge=1, le=100)] = 10
    after: Time | UnsetType = UNSET


class RunSchedule(msgspec.Struct, forbid_unknown_fields=True):
    """``at``: make up this past tick, once."""

    at: Time | UnsetType = UNSET


# ── workflows ──


class StepFields(TaskFields, forbid_unknown_fields=True, kw_only=True):
    """A step's task. An object ``{"$result": "name"}`` in its payload stands for what that earlier step returns.

    ``{"$optional_result": "name"}`` is the same, but null if that step does not succeed. Its times count from its turn.
    """

    delay_ms: Later | UnsetType = UNSET


Names = Annotated[list[Name], Meta(max_length=MAX_BATCH)]


class After(msgspec.Struct, forbid_unknown_fields=True):
    """Earlier steps that it waits for beside those whose results it takes."""

    succeeded: Names = []
    ended: Names = []
    failed: Names = []


class WorkflowStep(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A task that runs when those that it waits for have ended."""

    name: Name
    task: StepFields
    after: After | UnsetType = UNSET


class NewWorkflow(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Steps in an order in which each comes after those that it waits for; ``value``: whose result is the whole's."""

    steps: Annotated[list[WorkflowStep], Meta(min_length=1, max_length=MAX_BATCH)]
    value: Name


# ── tokens ──

ScopeName = Annotated[str, Meta(pattern=_SCOPE)]


class TokenScope(msgspec.Struct, forbid_unknown_fields=True):
    """What a token may do: in all queues, or in those of these ids."""

    scope: ScopeName
    queues: Literal["*"] | Annotated[list[Id], Meta(min_length=1, max_length=1000)] = "*"


TokenScopes = Annotated[list[TokenScope], Meta(min_length=1, max_length=100)]


class NewToken(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A token with no more rights than the caller's, which ends no later."""

    name: Name
    scopes: TokenScopes
    expires_at: Time | UnsetType = UNSET
    environment_id: Id | UnsetType = UNSET


class NarrowToken(msgspec.Struct, forbid_unknown_fields=True):
    """What is left of its rights."""

    scopes: TokenScopes


class RotateToken(msgspec.Struct, forbid_unknown_fields=True):
    """``overlap_ms``: how long the old one still opens."""

    overlap_ms: Later = 0
    expires_at: Time | UnsetType = UNSET


class NewNamespace(msgspec.Struct, forbid_unknown_fields=True):
    """A namespace of the caller's application."""

    namespace: Name


class NewEnvironment(msgspec.Struct, forbid_unknown_fields=True):
    """An environment of the caller's application; its namespace is made with it where it is missing."""

    namespace: Name
    environment: Name


# ── reading them ──

_AT = " - at `$"
_UNKNOWN = re.compile(r"Object (?:contains unknown|missing required) field `(.*)`\Z", re.DOTALL)
_FORM = re.compile(r"Expected `str` matching regex (.*)\Z", re.DOTALL)
_WORDS = {repr(pattern): words for pattern, words in FORMS.items()}

_SKIPPED = msgspec.Raw()
_BoundedList = msgspec.defstruct(
    "_BoundedList", [(f"item{n}", msgspec.Raw, _SKIPPED) for n in range(MAX_BATCH)], array_like=True,
    forbid_unknown_fields=True,
)  # fmt: skip
"""An array that fails at its first excess item, whereas ``max_length`` is checked after all items are decoded."""
_BATCH_SCANNERS = {
    field: msgspec.json.Decoder(msgspec.defstruct("_Batch", [(field, _BoundedList, None)])).decode
    for field in ("items", "steps", "messages", "ended")
}


def check_batch_length(data: bytes, kind: Any) -> None:
    """Reject a body of this type with too many items before decoding it. Other errors are left to the decoder."""
    (field,) = _BATCH_SCANNERS.keys() & kind.__struct_fields__
    try:
        _BATCH_SCANNERS[field](data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if "at most length" in str(error) and field == "items":
            raise too_large("batch items", MAX_BATCH, field) from None
        if "at most length" in str(error):
            raise invalid(f"more than {MAX_BATCH:,} items: split the request", field) from None


def decode_body(data: bytes | None, kind: type[Any] | None) -> tuple[dict[str, Any], Any]:
    """The fields as they were sent, and the body of its type; raises ApiError."""
    if kind is None:
        return {}, None
    value = {} if data is None else strict_json.loads(data)
    return value, convert(value, kind)


def decode_typed(data: bytes | None, kind: Any) -> Any:
    """A body that a program of ours has made from this type; raises ApiError."""
    try:
        return _decoder(kind).decode(data or b"")
    except msgspec.ValidationError as error:
        raise _located(error) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise invalid(str(error)[:300]) from None


@cache
def _decoder(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind)


def convert(value: Any, kind: type[Any]) -> Any:
    """A decoded value as a type; raises ApiError that names the place."""
    try:
        return msgspec.convert(value, kind, strict=True)
    except msgspec.ValidationError as error:
        raise _located(error) from None


def _located(error: msgspec.ValidationError) -> ApiError:
    """Convert a validation error to a 400 that names the field."""
    what, found, path = str(error).replace(" - at `key` in `$", _AT).rpartition(_AT)
    what, path = (what, path[:-1].lstrip(".")[:200]) if found else (path, "")
    named, form = _UNKNOWN.match(what), _FORM.match(what)
    if form:
        what = f"not {_WORDS.get(form[1], form[1])}"
    place = f"{path}.{named[1][:60]}".lstrip(".") if named else path
    return invalid(what[:300], place or None)
